"""FastAPI or Starlette: a worker and its client for the application's lifespan.

uvicorn fastapi_app:app
curl -X POST localhost:8000/orders/o-1
curl localhost:8000/invoices
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException, Request

from dledger_py.client import ClientError
from dledger_py.worker import Worker

worker = Worker()
invoices: set[str] = set()  # A stand-in for a database. A set ignores duplicate deliveries.


@worker.handler("WebOrders", group="billing")
async def bill(order: str) -> None:
    invoices.add(order)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    async with worker.running() as running:
        yield {"mq": running.client}  # At shutdown, the handlers finish their messages.


app = FastAPI(lifespan=lifespan)


@app.post("/orders/{order}", status_code=202)
async def place_order(order: str, request: Request) -> dict[str, str]:
    try:
        receipt = await request.state.mq.send("WebOrders", order)
    except ClientError as error:
        raise HTTPException(503, "the order is not confirmed; try again") from error
    return {"id": receipt.message_id}


@app.get("/invoices")
async def list_invoices() -> list[str]:
    return sorted(invoices)
