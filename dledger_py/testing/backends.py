"""Reads the messages of the cluster under test, either in this process or over the network."""

import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime

import trio
from attrs import field, frozen

from dledger_py.admin import Admin, groups
from dledger_py.admin.messages.topic_reader import read_range
from dledger_py.broker.state import names
from dledger_py.client import Client, Message, Queue, Receipt, connect
from dledger_py.client.arguments import checked_group
from dledger_py.client.errors import NoRoute
from dledger_py.client.messages import as_datetime, checked_topic
from dledger_py.embedded import Cluster, Options, open_cluster
from dledger_py.embedded.group import TIMEOUT_S
from dledger_py.embedded.journal import is_readable_by, retry_topics
from dledger_py.embedded.logs import diverted_logs
from dledger_py.embedded.progress import ConsumerProgress
from dledger_py.remoting.commands.attribute_names import LITE_PARENT, MESSAGE_TYPE
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import parse_offset_message_id
from dledger_py.tasks.table.tables import is_sending
from dledger_py.values.cluster_urls import ClusterUrl


@frozen(kw_only=True)
class ClusterSnapshot:
    """A snapshot of a cluster's messages. Copies are identified by their `offset_message_id`."""

    copies: list[Message]
    started_at: datetime
    now: datetime
    passed: dict[str, set[str]] = field(factory=dict)
    """The copies that each consumer group has acknowledged or sent back."""
    deleted: set[str] = field(factory=set)
    remarks: dict[str, list[str]] = field(factory=dict)
    missed: list[str] = field(factory=list)
    """Descriptions of the expected client reactions that timed out."""


class Backend(ABC):
    """Access to the cluster under test. The methods run in the fixture's thread."""

    poll_s: float

    def __init__(
        self, address: str | ClusterUrl, grpc_address: str | None, cluster: Cluster | None
    ) -> None:
        self.address = address
        self.grpc_address = grpc_address
        self.cluster = cluster
        self.started_at = as_datetime(time.time_ns() // 1_000_000)

    @abstractmethod
    async def read(self, topic: str | None, group: str | None) -> ClusterSnapshot:
        """Return a snapshot that covers at least *topic* and the progress of *group*.

        If *topic* is None, the snapshot covers at least the dead letters.
        """

    async def create_topic(
        self,
        topic: str,
        *,
        queues: int = 4,
        type: str | None = None,
        attributes: Mapping[str, object] | None = None,
    ) -> None:
        """Create or update *topic*, with *queues* read and write queues.

        *type* sets the topic's `message.type` attribute, such as FIFO, PRIORITY or LITE. A PRIORITY
        topic has one priority level per queue. *attributes* sets other attributes, as in
        `{"lite.topic.expiration": 15}`.
        """
        if self.cluster is not None:
            await self.cluster.wait_leader()
        changes = _attribute_changes({MESSAGE_TYPE: type, **(attributes or {})})
        await Admin(self.address, TIMEOUT_S).update_topic(
            topic,
            read_queues=queues,
            write_queues=queues,
            attributes=",".join(map("=".join, changes.items())),
            force=True,  # The test has asked for exactly this topic.
        )

    async def create_group(
        self,
        group: str,
        *,
        lite_parent: str | None = None,
        attributes: Mapping[str, object] | None = None,
    ) -> None:
        """Create or update the consumer group *group*.

        *lite_parent* binds the group to a LITE topic, which `Client.lite_consumer` requires.
        *attributes* sets other attributes, as in `{"lite.sub.model": "Exclusive"}`.
        """
        if self.cluster is not None:
            await self.cluster.wait_leader()
        parent = None if lite_parent is None else checked_topic(lite_parent)
        changes = _attribute_changes({LITE_PARENT: parent, **(attributes or {})})
        admin = Admin(self.address, TIMEOUT_S)
        await groups.update(admin, checked_group(group), {"attributes": changes}, force=True)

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
        """Simulate a producer that dies mid-transaction, and return the half message's receipt.

        The broker then checks the transaction with the clients of *producer_group*. The other
        arguments are the same as for `Client.send`.
        """
        checked_group(producer_group)
        half_properties = {props.TRANSACTION_PREPARED: "true", props.PRODUCER_GROUP: producer_group}
        async with connect(self.address, timeout_s=TIMEOUT_S) as mq:
            half_properties = {**(properties or {}), **half_properties}
            return await mq.send(topic, body, tag=tag, keys=keys, properties=half_properties)


def _attribute_changes(attributes: Mapping[str, object]) -> dict[str, str]:
    """Convert attributes to the form that brokers expect, omitting those that are None."""
    return {
        f"+{name}": str(value).lower() if isinstance(value, bool) else str(value)
        for name, value in attributes.items()
        if value is not None
    }


class EmbeddedBackend(Backend):
    """Reads the state of an embedded cluster's leader directly."""

    poll_s = 0.002
    cluster: Cluster

    async def read(self, topic: str | None, group: str | None) -> ClusterSnapshot:
        await wait_jobs_sent()
        clock = self.cluster.clock
        broker = (await clock.wait_arrived()).context
        copies = list(clock.journal.copies)
        snapshot = ClusterSnapshot(
            copies=copies,
            started_at=self.started_at,
            now=clock.now(),
            deleted={
                copy.offset_message_id
                for copy in copies
                if not clock.journal.is_stored(broker, copy)
            },
            missed=sorted(reaction.text for reaction in clock.missed),
        )
        known_groups = {*broker.state.offsets.groups(), *clock.watch.subscriptions}
        known_groups |= {connected.name for connected in broker.client_table.consumer_groups()}
        for name in [group] if group else sorted(known_groups):
            _add_progress(snapshot, ConsumerProgress(name, broker, clock.watch, clock.journal))
        for copy in copies:
            if copy.queue.topic == names.HALF_TOPIC:
                offset_id = copy.offset_message_id
                half = broker.state.transactions.get(parse_offset_message_id(offset_id)[2])
                snapshot.remarks[offset_id] = [f"open after {half.checks} checks"] if half else []
        return snapshot


def _add_progress(snapshot: ClusterSnapshot, progress: ConsumerProgress) -> None:
    group = progress.group
    passed_ids = snapshot.passed[group] = set()
    for copy in snapshot.copies:
        is_subscribed = progress.subscription_for(copy) is not None
        if (
            not is_subscribed
            and is_readable_by(group, copy)
            and copy.topic in progress.subscriptions
        ):
            remark = f"{group} subscribes to {progress.subscriptions[copy.topic].sub_string!r} only"
        elif progress.has_passed(copy):
            passed_ids.add(copy.offset_message_id)
            continue
        elif progress.in_flight(copy) is not None:
            remark = f"popped by {group} and still invisible"
        elif progress.lacks_subscriber(copy):
            remark = f"no client of {group} subscribes to its lite topic"
        elif is_subscribed:
            remark = f"not acknowledged by {group}"
        else:
            continue
        snapshot.remarks.setdefault(copy.offset_message_id, []).append(remark)


class ExternalBackend(Backend):
    """Reads an external cluster as a client, ignoring messages from before the test."""

    poll_s = 0.1

    def __init__(self, address: str | ClusterUrl, grpc_address: str | None, client: Client) -> None:
        super().__init__(address, grpc_address, None)
        self._client = client
        self._admin = Admin(address, TIMEOUT_S)

    async def read(self, topic: str | None, group: str | None) -> ClusterSnapshot:
        existing_topics = await self._admin.topic_list()
        topics = [topic] if topic else list(filter(names.is_dead_letter_topic, existing_topics))
        offsets = {}
        if topic and group:
            topics += retry_topics(group, topic)
            # Read the offsets first, because a consumer sends a message back for retry before it
            # commits a later offset.
            for name in set(topics).intersection(existing_topics):
                for queue in await self._client.queues(name):
                    offsets[queue] = await self._client.committed_offset(
                        group, name, queue.queue_id, broker=queue.broker
                    )
            topics += [names.SCHEDULE_TOPIC, names.TIMER_TOPIC, names.dead_letter_topic_name(group)]
            existing_topics = await self._admin.topic_list()
        copies = []
        for name in set(topics).intersection(existing_topics):
            with suppress(NoRoute):
                copies += await self._stored_in(name)
        copies.sort(key=lambda copy: (copy.stored_at, copy.offset_message_id))
        passed_ids = {
            copy.offset_message_id
            for copy in copies
            if copy.queue_offset < (offsets.get(copy.queue) or 0)
        }
        return ClusterSnapshot(
            copies=copies,
            started_at=self.started_at,
            now=datetime.now(UTC),
            passed={group: passed_ids} if group else {},
        )

    async def _stored_in(self, topic: str) -> list[Message]:
        messages = []
        for state in await self._admin.topic_status(topic):
            if state.max_offset > state.min_offset:
                queue = Queue(topic, state.broker_name, state.queue_id)
                first = await self._client.search_offset(
                    topic, queue.queue_id, self.started_at, broker=queue.broker
                )
                message_range = read_range(self._client, queue, first, state.max_offset)
                messages += [
                    message
                    async for message in message_range
                    if message.stored_at >= self.started_at
                ]
        return messages


async def wait_jobs_sent() -> None:
    """Wait until the jobs that this process has committed to a table of tasks have been sent."""
    while is_sending():  # noqa: ASYNC110
        await trio.sleep(0.001)


@asynccontextmanager
async def open_embedded(options: Options) -> AsyncIterator[Backend]:
    with diverted_logs():  # Redirect logs even if the program under test configures structlog.
        async with open_cluster(options) as cluster:
            cluster.clock.holds.append(wait_jobs_sent)
            yield EmbeddedBackend(cluster.address, cluster.grpc_address, cluster)


@asynccontextmanager
async def open_external(
    address: str | ClusterUrl, grpc_address: str | None
) -> AsyncIterator[Backend]:
    """Connect to an external cluster. The environment provides what *address* omits."""
    async with connect(address, timeout_s=TIMEOUT_S) as client:
        # Ensure that messages from the previous test have earlier timestamps.
        await trio.sleep(0.001)
        yield ExternalBackend(address, grpc_address, client)
