"""Lite topics: each chat session has its own ordered queue, which moves between gateways.

    python examples/lite_topics.py [host:port]

A gateway subscribes to the sessions of the users who are connected to it. The consumer group is
exclusive, so when a user reconnects to another gateway, that gateway takes the session over and
continues after the last acknowledged message.

The argument is the name server's address. The default is 127.0.0.1:9876.
"""

import os
import sys
import uuid

import anyio

from dledger_py.admin import Admin
from dledger_py.client import LiteConsumer, connect

PARENT = "ChatSessions"
GROUP = "chat-gateways"


async def receive(gateway: str, messages: LiteConsumer) -> bytes:
    message = await anext(messages)
    async with message.ack_on_success():
        print(f"{gateway} forwards {message.body.decode()!r} to {message.lite_topic}")
    return message.body


async def main(address: str) -> None:
    admin = Admin(address)
    await admin.update_topic(PARENT, lite=True, attributes="+lite.topic.expiration=60")
    attributes = f"+lite.bind.topic={PARENT},+lite.sub.model=Exclusive"
    await admin.update_consumer_group(GROUP, attributes=attributes)

    run = uuid.uuid4().hex[:6]
    alice, bob = f"alice-{run}", f"bob-{run}"
    with anyio.fail_after(60):
        async with (
            connect(address) as mq,
            connect(address) as other_mq,
            mq.lite_consumer(GROUP, PARENT, names=[alice, bob]) as east,
            other_mq.lite_consumer(GROUP, PARENT) as west,
        ):
            await mq.send(PARENT, b"hello", lite_topic=alice)  # This creates the lite topic.
            assert await receive("east", east) == b"hello"

            await west.subscribe(alice)  # Alice reconnects to the other gateway.
            await mq.send(PARENT, b"welcome back", lite_topic=alice)
            await mq.send(PARENT, b"good morning", lite_topic=bob)
            assert await receive("west", west) == b"welcome back"
            assert await receive("east", east) == b"good morning"
            print(f"east has {sorted(east.subscriptions)}, west has {sorted(west.subscriptions)}")
    print("done: each message reached the gateway that had its session")


if __name__ == "__main__":
    namesrv = sys.argv[1] if len(sys.argv) > 1 else os.environ.get("NAMESRV_ADDR", "127.0.0.1:9876")
    anyio.run(main, namesrv, backend="trio")
