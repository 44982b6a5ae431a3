"""Request-reply: send a request to a service through a topic, and wait for its reply.

    python examples/request_reply.py [host:port]

Two consumers reply to a client's requests, and one request receives no reply. The argument is the
name server's address. The default is 127.0.0.1:9876.
"""

import os
import sys
import uuid

import anyio
from anyio.abc import TaskStatus

from dledger_py.client import Client, NoReply, connect

TOPIC = "PriceQuestions"
PRICES = {"apple": "0.40", "pear": "0.55"}


async def serve(
    address: str, group: str, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED
) -> None:
    async with connect(address) as mq, mq.consumer(group, {TOPIC: group}, from_="first") as inbox:
        task_status.started()
        async for request in inbox:
            async with request.ack_on_success():
                price = PRICES.get(request.body.decode())
                if price is not None:
                    await request.reply(price.encode())


async def request_price(mq: Client, group: str, product: str, replies: dict[str, str]) -> None:
    reply = await mq.request(TOPIC, product.encode(), tag=group, timeout_s=30)
    replies[product] = reply.body.decode()
    print(f"{product}: {replies[product]}")


async def main(address: str) -> None:
    group = f"prices-{uuid.uuid4().hex[:6]}"
    replies: dict[str, str] = {}
    async with connect(address) as mq, anyio.create_task_group() as services:
        await services.start(serve, address, group)
        await services.start(serve, address, group)
        async with anyio.create_task_group() as requests:
            for product in PRICES:
                requests.start_soon(request_price, mq, group, product, replies)
        try:
            await mq.request(TOPIC, b"moon", tag=group, timeout_s=1)
        except NoReply as error:
            print(f"moon: {error}")
        services.cancel_scope.cancel()
    assert replies == PRICES, replies
    print("done: each request received the matching reply")


if __name__ == "__main__":
    namesrv = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876")
    anyio.run(main, namesrv, backend="trio")
