"""Simulated producers and consumers of message groups and lite topics.

The clients send plain requests to a random member, so followers forward most of them. A message's
number is its position in the log. `chaos.checkers.sequences` checks the recorded events.

See also: `lite_checks` compresses the time limits of lite topics, and records what is deleted.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random
from typing import NamedTuple

import trio
from attrs import asdict, define

from chaos.checkers.history import AckConfirmed, Enqueued, Event, Leased, Returned
from chaos.checkers.sequences import (
    EXCLUSIVE_GROUP,
    GROUP_TOPICS,
    KEYED_GROUP,
    KEYED_TOPIC,
    LITE_TOPIC,
    SHARED_GROUP,
)
from chaos.sim.nodes.clients import Clients
from chaos.sim.nodes.lite_checks import EXPIRATION_S, LiteChecks
from chaos.sim.nodes.pop_clients import ACCEPTED_CODES
from chaos.workloads.sequences import LITE_GROUPS
from dledger_py.client import ClientError
from dledger_py.client.transport.connection import Connection, Reply
from dledger_py.remoting.commands.attribute_names import LITE_EXPIRATION, MESSAGE_TYPE
from dledger_py.remoting.commands.capabilities import GetFeatureLevel
from dledger_py.remoting.commands.groups import CreateGroup
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.lite import (
    ChangeLiteSubscriptions,
    PopLiteMessage,
    SubscriptionAction,
    SubscriptionChange,
    SubscriptionChanges,
)
from dledger_py.remoting.commands.pop import (
    ANY_QUEUE,
    IN_ORDER,
    AckMessage,
    ChangeInvisibleTime,
    Handle,
    Origin,
    PopMessage,
    PopReply,
)
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record, decode_records

QUEUES = 2
MESSAGE_GROUPS = ("key0", "key1", "key2", "key3", "key4")
BUSY_NAMES = ("busy0", "busy0", "busy0", "busy0", "busy1")
"""The lite topics that receive messages all the time. The first gets enough to need marks."""
STUCK_NAMES = ("stuck0", "stuck1")
"""The lite topics whose messages always fail. Each one is re-created just as it expires."""
LITE_NAMES = tuple(sorted({*BUSY_NAMES, *STUCK_NAMES}))

SEND_INTERVAL_S = 0.15
INVISIBLE_MS = 2_000
POLL_MS = 500
RENEWAL_INTERVAL_S = 1.0
TAKEOVER_PROBABILITY = 0.5  # For each renewal in the exclusive consumer group.
LOST_RESPONSE_PROBABILITY = 0.05
STALL_PROBABILITY = 0.02
STALL_S = 4.0  # This exceeds both the invisible time and the lifetime of a subscription.
FAILURE_PROBABILITY = 0.15
REDELIVERY_DELAYS_MS = (0, 100, 400)


@define(eq=False)
class SequenceClients:
    """All producers and consumers of sequences. Each client machine runs one of each consumer."""

    machines: list[Clients]
    members: tuple[str, ...]
    random: Random
    lite_checks: LiteChecks

    @property
    def is_stopped(self) -> bool:
        """Whether producers have stopped. Consumers then acknowledge everything."""
        return self.machines[0].stopped

    async def run(self) -> None:
        """Create the topics and consumer groups, and run the clients until cancelled."""
        first, second = self.machines
        await self._keep_trying(first, self._set_up)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_trying, first, self._produce_keyed)
            nursery.start_soon(self._keep_trying, second, self._produce_busy)
            nursery.start_soon(self._keep_trying, second, self._produce_stuck)
            for machine in self.machines:
                for group in (KEYED_GROUP, SHARED_GROUP, EXCLUSIVE_GROUP):
                    consumer = _Consumer(self, group, f"{group}@{machine.machine.name}")
                    nursery.start_soon(self._keep_trying, machine, consumer.consume)

    def record(self, event: Event) -> None:
        self.machines[0].recorder.add(event)
        self.machines[0].event_log.add("seq", str(event))

    async def _keep_trying(
        self, clients: Clients, work: Callable[[Connection], Awaitable[None]]
    ) -> None:
        await clients.keep_trying(work, self.members, self.random)

    async def _set_up(self, connection: Connection) -> None:
        lite_attributes = f"+{MESSAGE_TYPE}=LITE,+{LITE_EXPIRATION}={EXPIRATION_S}"
        for topic, attributes in ((KEYED_TOPIC, ""), (LITE_TOPIC, lite_attributes)):
            await connection.call(
                CreateTopic(
                    topic=topic,
                    read_queue_nums=QUEUES,
                    write_queue_nums=QUEUES,
                    perm=6,
                    attributes=attributes,
                )
            )
        for config in LITE_GROUPS:
            await connection.call(CreateGroup(), encode_body(config))

    async def _produce_keyed(self, connection: Connection) -> None:
        while not self.is_stopped:
            await self._send(connection, KEYED_TOPIC, self.random.choice(MESSAGE_GROUPS))
            await trio.sleep(self.random.expovariate(1 / SEND_INTERVAL_S))

    async def _produce_busy(self, connection: Connection) -> None:
        while not self.is_stopped:
            await self._send(connection, LITE_TOPIC, self.random.choice(BUSY_NAMES))
            await trio.sleep(self.random.expovariate(1 / SEND_INTERVAL_S))

    async def _produce_stuck(self, connection: Connection) -> None:
        """Send when the leader decides to delete a lite topic, to race with the deletion."""
        while not self.is_stopped:
            await connection.call(GetFeatureLevel())  # Fail early if the connection is broken.
            async with trio.open_nursery() as nursery:
                for name in STUCK_NAMES:
                    nursery.start_soon(self._try_to_send, connection, name)
            await self.lite_checks.wait_expiring()

    async def _try_to_send(self, connection: Connection, name: str) -> None:
        with suppress(ClientError):
            await self._send(connection, LITE_TOPIC, name)

    async def _send(self, connection: Connection, topic: str, key: str) -> None:
        name = props.SHARDING_KEY if topic == KEYED_TOPIC else props.LITE_TOPIC
        request = SendMessage(
            producer_group="sim-sequences",
            topic=topic,
            queue_id=int(key[-1]) % QUEUES,
            properties=props.encode({name: key}),
        )
        reply = await connection.call(request, key.encode())
        sent = Enqueued(topic=topic, key=key, number=_position(reply.header.msg_id))
        self.lite_checks.stored(sent, reply.header.queue_id, reply.header.queue_offset)
        self.record(sent)


class _Delivery(NamedTuple):
    key: str
    number: int
    sent_key: str
    handle: Handle


@define(eq=False)
class _Consumer:
    """A consumer that acknowledges most messages. Sometimes it fails one, or stalls."""

    clients: SequenceClients
    group: str
    name: str
    _attempts: int = 0
    _is_repeating: bool = False
    """Whether the previous pop got no response, so that the next pop reuses its attempt id."""
    _renew_at_s: float = 0.0

    async def consume(self, connection: Connection) -> None:
        random = self.clients.random
        while True:
            if self.group != KEYED_GROUP and trio.current_time() >= self._renew_at_s:
                await self._renew(connection)
            began_ms = _now_ms()
            self._attempts += not self._is_repeating
            self._is_repeating = True
            reply = await connection.call(self._pop_request(), accept=ACCEPTED_CODES)
            if random.random() < LOST_RESPONSE_PROBABILITY:
                continue
            self._is_repeating = False
            sequences = self._record_leases(reply, began_ms)
            if sequences and not self.clients.is_stopped and random.random() < STALL_PROBABILITY:
                await trio.sleep(STALL_S)
            for deliveries in sequences:
                await self._handle(connection, deliveries, began_ms + INVISIBLE_MS)

    async def _renew(self, connection: Connection) -> None:
        random = self.clients.random
        changes = [(SubscriptionAction.COMPLETE_ADD, LITE_NAMES)]
        if self.group == EXCLUSIVE_GROUP and random.random() < TAKEOVER_PROBABILITY:
            changes.append((SubscriptionAction.PARTIAL_ADD, (random.choice(LITE_NAMES),)))
        body = SubscriptionChanges(
            subscription_set=tuple(
                SubscriptionChange(
                    action=action,
                    client_id=self.name,
                    group=self.group,
                    topic=LITE_TOPIC,
                    lite_topic_set=names,
                )
                for action, names in changes
            )
        )
        await connection.call(ChangeLiteSubscriptions(), encode_body(body))
        self._renew_at_s = trio.current_time() + RENEWAL_INTERVAL_S

    def _pop_request(self) -> PopMessage | PopLiteMessage:
        random, attempt_id = self.clients.random, f"{self.name}/{self._attempts}"
        count, one_queue = random.choice((1, 4, 16)), random.random() < 0.3
        if self.group == KEYED_GROUP:
            return PopMessage(
                consumer_group=self.group,
                topic=KEYED_TOPIC,
                queue_id=ANY_QUEUE,
                max_msg_nums=count,
                invisible_time=INVISIBLE_MS,
                poll_time=POLL_MS,
                order=True,
                by_message_group=True,
                attempt_id=attempt_id,
                one_queue=one_queue,
            )
        return PopLiteMessage(
            client_id=self.name,
            consumer_group=self.group,
            topic=LITE_TOPIC,
            max_msg_num=count,
            invisible_time=INVISIBLE_MS,
            poll_time=POLL_MS,
            attempt_id=attempt_id,
            one_queue=one_queue,
        )

    def _record_leases(self, reply: Reply[PopReply], began_ms: int) -> list[list[_Delivery]]:
        """Record a response, and return its messages grouped by sequence."""
        by_key: dict[str, list[_Delivery]] = {}
        for record in decode_records(reply.body):
            delivery = _delivery_of(record, reply.header)
            by_key.setdefault(delivery.key, []).append(delivery)
        for key, deliveries in by_key.items():
            self.clients.record(
                Leased(
                    group=self.group,
                    consumer=self.name,
                    key=key,
                    numbers=tuple(delivery.number for delivery in deliveries),
                    sent_keys=tuple(delivery.sent_key for delivery in deliveries),
                    began_ms=began_ms,
                    popped_ms=reply.header.pop_time,
                    until_ms=reply.header.pop_time + INVISIBLE_MS,
                )
            )
        return list(by_key.values())

    async def _handle(
        self, connection: Connection, deliveries: list[_Delivery], deadline_ms: int
    ) -> None:
        """Acknowledge the messages of one sequence until one fails, and return the others."""
        clients, succeeds = self.clients, True
        for key, number, _sent_key, handle in deliveries:
            fails = key in STUCK_NAMES or clients.random.random() < FAILURE_PROBABILITY
            succeeds = succeeds and (clients.is_stopped or not fails)
            clients.record(
                Returned(
                    group=self.group,
                    consumer=self.name,
                    key=key,
                    number=number,
                    acknowledged=succeeds,
                )
            )
            ack = AckMessage(
                consumer_group=self.group,
                topic=GROUP_TOPICS[self.group],
                queue_id=handle.queue_id,
                extra_info=handle.encode(),
                offset=handle.offset,
                lite_topic=None if self.group == KEYED_GROUP else key,
            )
            if not succeeds:
                delay_ms = clients.random.choice(REDELIVERY_DELAYS_MS)
                await connection.call(ChangeInvisibleTime(**asdict(ack), invisible_time=delay_ms))
                continue
            await connection.call(ack)
            if (at_ms := _now_ms()) < deadline_ms:
                clients.record(AckConfirmed(group=self.group, key=key, number=number, at_ms=at_ms))


def _delivery_of(record: Record, reply: PopReply) -> _Delivery:
    lite_queue = record.property(props.MULTI_DISPATCH)
    handle = Handle(
        first_offset=0,
        pop_ms=reply.pop_time,
        invisible_ms=reply.invisible_time,
        revive_qid=IN_ORDER,
        origin=Origin.TOPIC,
        broker_name="sim",
        queue_id=0 if lite_queue else record.queue_id,
        offset=int(record.property(props.MULTI_QUEUE_OFFSET) or record.queue_offset),
    )
    key = lite_queue.rpartition("$")[2] if lite_queue else record.property(props.SHARDING_KEY)
    number = _position(record.offset_message_id)
    return _Delivery(key or "", number, bytes(record.body).decode(), handle)


def _position(message_id: str) -> int:
    """Return the log position in an offset message id."""
    return int(message_id[-16:], 16)


def _now_ms() -> int:
    return int(trio.current_time() * 1000)
