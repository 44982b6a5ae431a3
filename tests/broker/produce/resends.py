"""Sends identifiable messages to real brokers, and counts the stored copies."""

from typing import Any

from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.offsets import GetMaxOffset
from dledger_py.remoting.commands.send import SendMessage
from tests.broker.running_brokers import send


def text(number: int, more: dict[str, str]) -> str:
    properties = {"UNIQ_KEY": f"0A0B0C{number:04}", "WAIT": "true"} | more
    return "".join(f"{key}\x01{value}\x02" for key, value in properties.items())


async def send_one(
    client: Connection, number: int, *, queue_id: int = 0, **more: str
) -> SendMessage | Any:
    """Send a message and return the response header, which has its location."""
    properties = text(number, more)
    reply = await send(client, "orders", b"body", queue_id=queue_id, properties=properties)
    return reply.header


async def count_stored(client: Connection) -> int:
    """Count the leader's messages. A pull would be served by a follower, which may lag."""
    found = 0
    for queue_id in (0, 1):
        found += (await client.call(GetMaxOffset(topic="orders", queue_id=queue_id))).header.offset
    return found
