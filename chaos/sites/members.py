"""Clients that bypass the routes, to write to the old site and to read each member's own log."""

from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from itertools import count, cycle
from typing import Final

import trio
from attrs import define, field

from chaos.checkers.history import Acknowledged, Sent
from chaos.load import TOPIC
from chaos.recorder import Recorder, now_ns
from chaos.sites.cluster import BROKER_NAME, TwoSites
from chaos.sites.fork import STRANDED
from chaos.sites.network import MAIN
from dledger_py.admin.requests.requester import ask
from dledger_py.client import ClientError, connect
from dledger_py.client.transport.addresses import parse_address
from dledger_py.client.transport.connection import Connection, open_connection
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, PullMessage
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import Record, decode_records

SEND_INTERVAL_S: Final = 0.1
PULL_TIMEOUT_S: Final = 10.0
PULL_CODES: Final = (0, ResponseCode.PULL_NOT_FOUND, ResponseCode.PULL_RETRY_IMMEDIATELY)

Contents = Mapping[tuple[str, int, int], tuple[str, int]]
"""The body and the store time at each topic, queue id and offset."""


@define(eq=False)
class StrandedProducer:
    """A producer at the main site, which reaches its members whatever else has failed."""

    sites: TwoSites
    recorder: Recorder
    acknowledged_s: float = field(default=0.0, init=False)
    """The Trio time of the last acknowledgement."""
    _numbers: Iterator[int] = field(factory=count, init=False)
    _running: trio.CancelScope = field(factory=trio.CancelScope, init=False)

    async def run(self) -> None:
        """Send to each of the old members in turn, until `stop` is called."""
        with self._running:
            for node in cycle(self.sites.nodes(MAIN)):
                await self._send(node)
                await trio.sleep(SEND_INTERVAL_S)

    def stop(self) -> None:
        self._running.cancel()

    async def accepting(self, nodes: Collection[str]) -> list[str]:
        """Send to these members at the same time, and return those that acknowledge the send."""
        accepted = []

        async def send(node: str, queue_id: int) -> None:
            if await self._send(node, queue_id):
                accepted.append(node)

        async with trio.open_nursery() as nursery:
            for queue_id, node in enumerate(nodes, 1):  # Each queue has one send in flight.
                nursery.start_soon(send, node, queue_id)
        return sorted(accepted)

    async def _send(self, node: str, queue_id: int = 0) -> bool:
        number, sites = next(self._numbers), self.sites
        value, properties = f"{STRANDED}-{number:06d}", {props.UNIQ_KEY: f"{number:032X}"}
        request = SendMessage(
            producer_group=STRANDED,
            topic=TOPIC,
            queue_id=queue_id,
            properties=props.encode(properties),
        )
        self.recorder.add(Sent(at_ns=now_ns(), producer=STRANDED, value=value))
        try:
            reply = await ask(sites.admin(), sites.local_address(node), request, value.encode())
        except ClientError:
            return False
        self.acknowledged_s = trio.current_time()
        self.recorder.add(
            Acknowledged(
                at_ns=now_ns(),
                producer=STRANDED,
                value=value,
                broker=BROKER_NAME,
                queue_id=queue_id,
                offset=reply.header.queue_offset,
            )
        )
        return True


async def compare(sites: TwoSites, topics: Sequence[str]) -> tuple[Contents, list[str]]:
    """Return the leader's messages, and a finding for each member that has different ones."""
    await sites.wait_replicated()
    async with connect(sites.namesrv_address) as client:
        queues = [(t, queue.queue_id) for t in topics for queue in await client.queues(t)]
    contents = {}
    for node in sites.running(sites.members):
        async with open_connection(*parse_address(sites.address(node))) as connection:
            contents[node] = {
                (topic, queue_id, record.queue_offset): (
                    record.body.decode(),
                    record.store_timestamp_ms,
                )
                for topic, queue_id in queues
                async for record in _read(connection, topic, queue_id)
            }
    expected = contents[(await sites.leader()).node]
    return expected, [
        f"disagreement: {node} and the leader differ in {len(differing)} messages, first at "
        f"(topic, queue, offset) {min(differing)}"
        for node, actual in contents.items()
        if (differing := {location for location, _ in expected.items() ^ actual.items()})
    ]


async def _read(connection: Connection, topic: str, queue_id: int) -> AsyncIterator[Record]:
    offset = 0
    while True:
        request = PullMessage(
            consumer_group="chaos-inspection",
            topic=topic,
            queue_id=queue_id,
            queue_offset=offset,
            max_msg_nums=1024,
            sys_flag=CARRIES_SUBSCRIPTION,
            subscription="*",
        )
        reply = await connection.call(request, timeout_s=PULL_TIMEOUT_S, accept=PULL_CODES)
        for record in decode_records(reply.body):
            yield record
        if reply.header.next_begin_offset <= offset:
            return
        offset = reply.header.next_begin_offset
