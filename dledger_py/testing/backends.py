"""The cluster under a test, and how its messages are read: in this process, or over the network."""

import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime

import trio
from attrs import field, frozen

from dledger_py.admin import Admin
from dledger_py.admin.topic_reader import read_range
from dledger_py.broker.state import names
from dledger_py.client import Client, Message, Queue, Receipt, connect
from dledger_py.client.errors import NoRoute
from dledger_py.client.messages import as_datetime
from dledger_py.client.subscriptions import checked_group
from dledger_py.embedded import Cluster, Options, open_cluster
from dledger_py.embedded.group import TIMEOUT_S
from dledger_py.embedded.journal import is_for, is_kept, retry_topics
from dledger_py.embedded.logs import diverted_logs
from dledger_py.embedded.progress import ConsumerProgress
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import parse_offset_message_id


@frozen(kw_only=True)
class Stored:
    """What a cluster has at one moment. Sets and keys are `offset_message_id`s."""

    copies: list[Message]
    began: datetime
    now: datetime
    passed: dict[str, set[str]] = field(factory=dict)
    """By group: copies that it has acknowledged or sent back."""
    deleted: set[str] = field(factory=set)
    remarks: dict[str, list[str]] = field(factory=dict)
    missed: list[str] = field(factory=list)
    """What the clock has given up waiting for."""


class Backend(ABC):
    """Its methods run in the fixture's thread."""

    poll_s: float

    def __init__(self, address: str, grpc_address: str | None, cluster: Cluster | None) -> None:
        self.address = address
        self.grpc_address = grpc_address
        self.cluster = cluster
        self.began = as_datetime(time.time_ns() // 1_000_000)

    @abstractmethod
    async def read(self, topic: str | None, group: str | None) -> Stored:
        """At least the topic's messages and what the group did with them; without a topic, the dead
        letters."""

    async def create_topic(self, topic: str, *, queues: int = 4, type: str | None = None) -> None:
        """Create or change a topic. `type` is its message.type: FIFO, DELAY, TRANSACTION."""
        if self.cluster is not None:
            await self.cluster.wait_leader()
        attributes = f"+message.type={type}" if type else ""
        await Admin(self.address, TIMEOUT_S).update_topic(
            topic, read_queues=queues, write_queues=queues, attributes=attributes
        )

    async def abandon_transaction(
        self,
        topic: str,
        body: bytes,
        *,
        producer_group: str,
        tag: str | None = None,
        keys: Iterable[str] = (),
        properties: Mapping[str, str] | None = None,
    ) -> Receipt:
        """Store a half message, as a producer does that dies in its transaction."""
        checked_group(producer_group)
        half = {props.TRANSACTION_PREPARED: "true", props.PRODUCER_GROUP: producer_group}
        async with connect(self.address, timeout_s=TIMEOUT_S) as mq:
            half = {**(properties or {}), **half}
            return await mq.send(topic, body, tag=tag, keys=keys, properties=half)


class EmbeddedBackend(Backend):
    """Reads the leader's state."""

    poll_s = 0.002
    cluster: Cluster

    async def read(self, topic: str | None, group: str | None) -> Stored:
        clock = self.cluster.clock
        broker = (await clock.wait_arrived()).context
        copies = list(clock.journal.copies)
        stored = Stored(
            copies=copies,
            began=self.began,
            now=clock.now(),
            deleted={each.offset_message_id for each in copies if not is_kept(broker, each)},
            missed=sorted(each.text for each in clock.missed),
        )
        groups = {*broker.state.offsets.groups(), *clock.watch.subscriptions}
        groups |= {each.name for each in broker.client_table.consumer_groups()}
        for name in [group] if group else sorted(groups):
            _add_progress(stored, ConsumerProgress(name, broker, clock.watch))
        for copy in copies:
            if copy.queue.topic == names.HALF_TOPIC:
                place = copy.offset_message_id
                half = broker.state.transactions.get(parse_offset_message_id(place)[2])
                stored.remarks[place] = [f"open after {half.checks} checks"] if half else []
        return stored


def _add_progress(stored: Stored, progress: ConsumerProgress) -> None:
    group = progress.group
    passed = stored.passed[group] = set()
    for copy in stored.copies:
        wanted = progress.subscription_for(copy) is not None
        if not wanted and is_for(group, copy) and copy.topic in progress.subscriptions:
            remark = f"{group} subscribes to {progress.subscriptions[copy.topic].sub_string!r} only"
        elif progress.has_passed(copy):
            passed.add(copy.offset_message_id)
            continue
        elif progress.in_flight(copy) is not None:
            remark = f"popped by {group}, and invisible"
        elif wanted:
            remark = f"not acknowledged by {group}"
        else:
            continue
        stored.remarks.setdefault(copy.offset_message_id, []).append(remark)


class ExternalBackend(Backend):
    """Reads as a client, and only what was stored since the test began."""

    poll_s = 0.1

    def __init__(self, address: str, grpc_address: str | None, client: Client) -> None:
        super().__init__(address, grpc_address, None)
        self._client = client
        self._admin = Admin(address, TIMEOUT_S)

    async def read(self, topic: str | None, group: str | None) -> Stored:
        existing = await self._admin.topic_list()
        topics = [topic] if topic else list(filter(names.is_dead_letter_topic, existing))
        offsets = {}
        if topic and group:
            topics += retry_topics(group, topic)
            # Offsets first: a message is sent back before the offset passes it.
            for name in set(topics).intersection(existing):
                for queue in await self._client.queues(name):
                    offsets[queue] = await self._client.committed_offset(
                        group, name, queue.queue_id, broker=queue.broker
                    )
            topics += [names.SCHEDULE_TOPIC, names.TIMER_TOPIC, names.dead_letter_topic_name(group)]
            existing = await self._admin.topic_list()
        copies = []
        for name in set(topics).intersection(existing):
            with suppress(NoRoute):
                copies += await self._stored_in(name)
        copies.sort(key=lambda each: (each.stored_at, each.offset_message_id))
        passed = {
            c.offset_message_id for c in copies if c.queue_offset < (offsets.get(c.queue) or 0)
        }
        return Stored(
            copies=copies,
            began=self.began,
            now=datetime.now(UTC),
            passed={group: passed} if group else {},
        )

    async def _stored_in(self, topic: str) -> list[Message]:
        found = []
        for state in await self._admin.topic_status(topic):
            if state.max_offset > state.min_offset:
                queue = Queue(topic, state.broker_name, state.queue_id)
                first = await self._client.search_offset(
                    topic, queue.queue_id, self.began, broker=queue.broker
                )
                reading = read_range(self._client, queue, first, state.max_offset)
                found += [each async for each in reading if each.stored_at >= self.began]
        return found


@asynccontextmanager
async def open_embedded(options: Options) -> AsyncIterator[Backend]:
    with diverted_logs():  # also from the structlog of the program under test
        async with open_cluster(options) as cluster:
            yield EmbeddedBackend(cluster.address, cluster.grpc_address, cluster)


@asynccontextmanager
async def open_external(address: str, grpc_address: str | None) -> AsyncIterator[Backend]:
    """Credentials and TLS come from the client's environment variables."""
    async with connect(address, timeout_s=TIMEOUT_S) as client:
        await trio.sleep(0.001)  # the last test's messages are of an earlier millisecond
        yield ExternalBackend(address, grpc_address, client)
