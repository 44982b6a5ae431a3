"""Replays a topic in several ways, and counts what a broker downloads from its bucket meanwhile.

See also: `archive` runs these replays as its load `downloads`.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

import trio
from attrs import define, frozen

from dledger_py.client import Client, Sql
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, PullMessage
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire import properties
from dledger_py.remoting.wire.codes import ResponseCode

MESSAGES: Final = 49_152
SENDS_IN_FLIGHT: Final = 128
GROUPS: Final = 4
RARE_EVERY: Final = 64  # The gaps between these messages are too long to be read with them.
REQUEST_TIMEOUT_S: Final = 600.0


@define(eq=False)
class CountingRelay:
    """Forwards plain HTTP to a port on loopback, and counts the downloads."""

    target_port: int
    requests: int = 0
    received_bytes: int = 0
    """The size of the responses, including their headers."""

    async def serve(self, client: trio.SocketStream) -> None:
        with suppress(OSError):
            async with (
                client,
                await trio.open_tcp_stream("127.0.0.1", self.target_port) as server,
                trio.open_nursery() as nursery,
            ):
                nursery.start_soon(self._forward, client, server, False, nursery.cancel_scope)
                nursery.start_soon(self._forward, server, client, True, nursery.cancel_scope)

    async def _forward(
        self,
        source: trio.SocketStream,
        target: trio.SocketStream,
        is_response: bool,
        scope: trio.CancelScope,
    ) -> None:
        with suppress(trio.BrokenResourceError):
            while data := await source.receive_some(1 << 20):
                if is_response:
                    self.received_bytes += len(data)
                elif data.startswith(b"GET "):
                    self.requests += 1
                await target.send_all(data)
        scope.cancel()


@frozen(kw_only=True)
class Replay:
    """A topic whose queues have the same number of messages, and the means to read it."""

    client: Client
    connection: Connection
    topic: str
    queues: int

    async def fill(self, body: bytes) -> None:
        """Send to the queues in turn, so that every chunk has a part of each queue."""
        numbers = iter(range(MESSAGES))

        async def send() -> None:
            for number in numbers:
                offset, queue_id = divmod(number, self.queues)
                values = {
                    properties.TAGS: "common" if offset % RARE_EVERY else "rare",
                    properties.KEYS: f"key-{number}",
                    properties.SHARDING_KEY: str(number),
                }
                request = SendMessage(
                    producer_group="bench",
                    topic=self.topic,
                    queue_id=queue_id,
                    default_topic="TBW102",
                    properties=properties.encode(values),
                )
                await self.connection.call(request, body, timeout_s=REQUEST_TIMEOUT_S)

        async with trio.open_nursery() as nursery:
            for _ in range(SENDS_IN_FLIGHT):
                nursery.start_soon(send)

    async def pull(self, *, groups: int = 1, is_apart: bool = False, **selection: Any) -> None:
        """Pull all queues concurrently. Groups that are apart each read a different part."""
        length = MESSAGES // self.queues
        part = length // groups if is_apart else length
        async with trio.open_nursery() as nursery:
            for queue_id in range(self.queues):
                for group in range(groups):
                    first = group * part % length
                    offsets = range(first, first + part)
                    nursery.start_soon(self._pull, f"pull-{group}", queue_id, offsets, selection)

    async def pop(self, group: str, selection: Sql | str = "*", **options: Any) -> None:
        """Pop and acknowledge every message."""
        left = MESSAGES
        async with self.client.pop_consumer(
            group, {self.topic: selection}, concurrency=256, invisible_s=300, **options
        ) as messages:
            async for message in messages:
                message.ack()
                if not (left := left - 1):
                    break

    async def _pull(
        self, group: str, queue_id: int, offsets: range, selection: Mapping[str, Any]
    ) -> None:
        offset = offsets.start
        while offset < offsets.stop:
            request = PullMessage(
                consumer_group=group,
                topic=self.topic,
                queue_id=queue_id,
                queue_offset=offset,
                max_msg_nums=min(32, offsets.stop - offset),
                sys_flag=CARRIES_SUBSCRIPTION,
                **{"subscription": "*", **selection},
            )
            accepted = ResponseCode.SUCCESS, ResponseCode.PULL_RETRY_IMMEDIATELY
            reply = await self.connection.call(
                request, timeout_s=REQUEST_TIMEOUT_S, accept=accepted
            )
            offset = reply.header.next_begin_offset


_EVERYTHING: Final = "TAGS IS NOT NULL"  # The broker has to read every record to evaluate this.

REPLAYS: Final[Mapping[str, Callable[[Replay], Awaitable[None]]]] = {
    "pull": Replay.pull,
    "four groups together": partial(Replay.pull, groups=GROUPS),
    "four groups apart": partial(Replay.pull, groups=GROUPS, is_apart=True),
    "pull with a tag": partial(Replay.pull, subscription="rare"),
    "pull with SQL": partial(Replay.pull, subscription=_EVERYTHING, expression_type="SQL92"),
    "pop": partial(Replay.pop, group="pop"),
    "pop by message group": partial(
        Replay.pop, group="keyed", ordered=True, order_by="message_group"
    ),
    "pop with SQL": partial(Replay.pop, group="pop-sql", selection=Sql(_EVERYTHING)),
}
