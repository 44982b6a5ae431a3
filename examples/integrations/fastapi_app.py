"""FastAPI or Starlette: one client and one consumer for the application's lifespan.

uvicorn fastapi_app:app
curl -X POST localhost:8000/orders/o-1
curl localhost:8000/invoices
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
from fastapi import FastAPI, HTTPException, Request

from dledger_py.client import ClientError, Consumer, connect

invoices: set[str] = set()  # A stand-in for a database. A set ignores duplicate deliveries.


async def bill(orders: Consumer) -> None:
    async for message in orders:
        async with message.ack_on_success():
            invoices.add(message.body.decode())


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    async with (
        connect(os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876")) as mq,
        mq.consumer("billing", "WebOrders", from_="first") as orders,
        anyio.create_task_group() as tasks,
    ):
        tasks.start_soon(bill, orders)
        yield {"mq": mq}
        orders.stop()  # Finish the current message. The offsets are committed on exit.


app = FastAPI(lifespan=lifespan)


@app.post("/orders/{order}", status_code=202)
async def place_order(order: str, request: Request) -> dict[str, str]:
    try:
        receipt = await request.state.mq.send("WebOrders", order.encode())
    except ClientError as error:
        raise HTTPException(503, "the order is not confirmed; try again") from error
    return {"id": receipt.message_id}


@app.get("/invoices")
async def list_invoices() -> list[str]:
    return sorted(invoices)
