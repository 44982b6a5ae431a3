"""Simulated clients of topics with retention rules, and of messages that outlive their segments.

The clients send plain requests to a random member, and read from random offsets throughout the
run. `archive_history` checks what they read. They also check invariant W20: a delayed message is
delivered once, a half message can be committed, and a popped message that is not acknowledged is
redelivered, even if the log has been trimmed in the meantime.
"""

from collections import Counter, deque
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from random import Random

import trio
from attrs import define, evolve, field

from chaos.sim.nodes.archive_churn import Churn
from chaos.sim.nodes.archive_history import (
    BUSY,
    COMPACTED,
    CONSUMER_GROUPS,
    FOREVER,
    KEPT_QUEUES,
    POPPED,
    QUEUE_COUNTS,
    RELEASED,
    RULES,
    UNTIL_CONSUMED,
    ArchiveHistory,
    Queue,
    SentMessage,
)
from chaos.sim.nodes.clients import RETRY_DELAY_S, Clients, value_of
from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.pop_clients import ACCEPTED_CODES
from dledger_py.client import ClientError, ResponseError
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.offsets import (
    GetMaxOffset,
    QueryConsumerOffset,
    UpdateConsumerOffset,
)
from dledger_py.remoting.commands.pop import ANY_QUEUE, PopMessage
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, PullMessage
from dledger_py.remoting.commands.send import SendMessage, SendReply
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.commands.transactions import COMMIT, NOT_PENDING, EndTransaction
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import (
    TRANSACTION_PREPARED,
    Record,
    decode_records,
    parse_offset_message_id,
)

PRODUCER_GROUP = "sim-archive"
READER_GROUP = "sim-readers"
POP_GROUP = "sim-holders"

SEND_INTERVAL_S = 0.1
PENDING_INTERVAL_S = 1.0
READ_INTERVAL_S = 0.3
BUSY_BODY_BYTES = 4000
PENDING_S = (1.0, 9.0)
"""How long a message stays pending. The log holds about three seconds of traffic."""
CONSUMER_LAGS = dict(zip(CONSUMER_GROUPS, (0, 12), strict=True))
"""The number of messages that each consumer group leaves unconsumed."""
LIVE_KEYS = 4
"""The number of keys that are being overwritten. Older keys never change again."""

PULL_CODES = (
    ResponseCode.SUCCESS,
    ResponseCode.PULL_NOT_FOUND,
    ResponseCode.PULL_RETRY_IMMEDIATELY,
    ResponseCode.PULL_OFFSET_MOVED,
)


@define(eq=False)
class ArchiveClients:
    """All producers and consumers of an archive run. They run in the process of `clients`."""

    clients: Clients
    members: tuple[str, ...]
    random: Random
    fail: Callable[[Violation], None]
    churn: Churn
    keeps_unfinished: bool = False
    """Whether the brokers' setting keeps the messages of `UNTIL_CONSUMED`, instead of a rule."""
    history: ArchiveHistory = field(factory=ArchiveHistory)
    popped: dict[str, None] = field(factory=dict)
    """The messages that have been popped from `POPPED`. They are never acknowledged."""
    compacted_away: int = 0
    """The number of acknowledged messages of `COMPACTED` that the last complete read lacked."""
    ruined: bytes = b""
    """The contents of the chunks that were damaged on all members."""
    _released: list[str] = field(factory=list)
    """The acknowledged delayed and half messages."""
    _open: deque[tuple[float, EndTransaction]] = field(factory=deque)
    _count: int = 0

    async def run(self) -> None:
        """Create the topics, and run the clients until cancelled."""
        await self._keep_trying(self._set_up)
        async with trio.open_nursery() as nursery:
            for work in (self._produce, self._produce_pending, self._commit_halves, self._pop):
                nursery.start_soon(self._keep_trying, work)
            nursery.start_soon(self._keep_trying, self._subscribe_late)
            for work in (self._consume, self.churn.replace_topics, self.churn.give_rules):
                nursery.start_soon(self._keep_trying, work)
            for name in self.members:
                nursery.start_soon(self._keep_trying, partial(self._read_at_random, name), name)

    async def _keep_trying(
        self, work: Callable[[Connection], Awaitable[None]], name: str | None = None
    ) -> None:
        """Run `work` on a connection to this member or a random one, until it has no error."""
        await self.clients.keep_trying(work, [name] if name else self.members, self.random)

    async def _continues(self, mean_s: float) -> bool:
        await trio.sleep(self.random.expovariate(1 / mean_s))
        return not self.clients.stopped

    async def _set_up(self, connection: Connection) -> None:
        for topic, queues in QUEUE_COUNTS.items():
            has_rule = topic in RULES and not (topic == UNTIL_CONSUMED and self.keeps_unfinished)
            attributes = RULES[topic].attributes() if has_rule else {}
            await connection.call(
                CreateTopic(
                    topic=topic,
                    read_queue_nums=queues,
                    write_queue_nums=queues,
                    perm=6,
                    attributes=",".join(f"+{name}={value}" for name, value in attributes.items()),
                )
            )
        for group in CONSUMER_GROUPS:
            await _pull(connection, group, (UNTIL_CONSUMED, 0), 0)
            await self._commit_offset(connection, group, 0)

    # ---- producers

    def _next_value(self, topic: str) -> str:
        self._count += 1
        return f"{topic}-{self._count:06d}"

    async def _produce(self, connection: Connection) -> None:
        topics = (FOREVER, FOREVER, UNTIL_CONSUMED, COMPACTED, COMPACTED, POPPED, BUSY, BUSY, BUSY)
        while await self._continues(SEND_INTERVAL_S):
            topic = self.random.choice(topics)
            number = self._count // 30 + self.random.randrange(LIVE_KEYS)
            queue = (topic, number % QUEUE_COUNTS[topic])
            key = f"key{number}" if topic == COMPACTED else ""
            message = SentMessage(self._next_value(topic), key)
            self.history.sending(message)
            reply = await self._send(connection, queue, message.value, {props.KEYS: key})
            self.history.acknowledged(queue, reply.queue_offset, message)

    async def _produce_pending(self, connection: Connection) -> None:
        while await self._continues(PENDING_INTERVAL_S):
            value, pending_s = self._next_value(RELEASED), self.random.uniform(*PENDING_S)
            properties = self.random.choice(
                (
                    {props.DELAY: "2"},  # 5 s
                    {props.TIMER_DELAY_MS: str(int(pending_s * 1000))},
                    {props.TRANSACTION_PREPARED: "true", props.PRODUCER_GROUP: PRODUCER_GROUP},
                )
            )
            reply = await self._send(connection, (RELEASED, 0), value, properties)
            self._released.append(value)
            if props.TRANSACTION_PREPARED in properties:
                commit = EndTransaction(
                    producer_group=PRODUCER_GROUP,
                    tran_state_table_offset=reply.queue_offset,
                    commit_log_offset=parse_offset_message_id(reply.msg_id)[2],
                    commit_or_rollback=COMMIT,
                    topic=RELEASED,
                )
                self._open.append((trio.current_time() + pending_s, commit))

    async def _send(
        self, connection: Connection, queue: Queue, value: str, properties: Mapping[str, str]
    ) -> SendReply:
        topic, queue_id = queue
        properties = {name: text for name, text in properties.items() if text}
        request = SendMessage(
            producer_group=PRODUCER_GROUP,
            topic=topic,
            queue_id=queue_id,
            sys_flag=TRANSACTION_PREPARED if props.TRANSACTION_PREPARED in properties else 0,
            properties=props.encode({**properties, props.UNIQ_KEY: value}),
        )
        size = BUSY_BODY_BYTES if topic == BUSY else self.random.choice((40, 40, 600))
        reply = (await connection.call(request, value.encode().ljust(size, b"."))).header
        self.clients.event_log.add(PRODUCER_GROUP, f"sent {value} {queue_id}/{reply.queue_offset}")
        return reply

    async def _commit_halves(self, connection: Connection) -> None:
        """Commit each half message. One that is not pending was committed by an earlier attempt."""
        while True:
            await trio.sleep(RETRY_DELAY_S)
            while self._open and self._open[0][0] <= trio.current_time():
                try:
                    await connection.call(self._open[0][1])
                except ClientError as error:
                    if NOT_PENDING not in str(error):
                        raise
                self._open.popleft()

    # ---- consumers

    async def _pop(self, connection: Connection) -> None:
        request = PopMessage(
            consumer_group=POP_GROUP,
            topic=POPPED,
            queue_id=ANY_QUEUE,
            max_msg_nums=1,
            invisible_time=0,
            poll_time=0,
        )
        # The consumer is slow, so some of its pops race with the trimming of their messages.
        while await self._continues(2 * PENDING_INTERVAL_S):
            invisible_ms = int(self.random.uniform(*PENDING_S) * 1000)
            reply = await connection.call(
                evolve(request, invisible_time=invisible_ms), accept=ACCEPTED_CODES
            )
            for record in decode_records(reply.body):
                self.popped[value := value_of(record.body)] = None
                self.clients.event_log.add(POP_GROUP, f"popped {value} for {invisible_ms} ms")

    async def _consume(self, connection: Connection) -> None:
        while await self._continues(PENDING_INTERVAL_S):
            for group, lag in CONSUMER_LAGS.items():
                offset = self.history.end((UNTIL_CONSUMED, 0)) - lag
                if offset > self.history.consumed[group]:
                    await self._commit_offset(connection, group, offset)

    async def _subscribe_late(self, connection: Connection) -> None:
        """Check W18 for new groups: none starts after a message that followed its subscription."""
        while await self._continues(2 * PENDING_INTERVAL_S):
            group = self._next_value("sim-late")
            await connection.call(CreateGroup(), encode_body(GroupConfig(group_name=group)))
            await _start_offset(connection, group)
            end_query = GetMaxOffset(topic=FOREVER, queue_id=0)
            end = (await connection.call(end_query)).header.offset
            await trio.sleep(PENDING_INTERVAL_S)
            later_end = (await connection.call(end_query)).header.offset
            await _pull(connection, group, (FOREVER, 0), later_end)
            start = await _start_offset(connection, group) or 0
            if self.history.has_acknowledged((FOREVER, 0), range(end, start)):
                self.fail(Violation(f"W18: {group} subscribed before {end} but starts at {start}"))

    async def _commit_offset(self, connection: Connection, group: str, offset: int) -> None:
        self.history.consumed[group] = offset
        await connection.call(
            UpdateConsumerOffset(
                consumer_group=group, topic=UNTIL_CONSUMED, queue_id=0, commit_offset=offset
            )
        )

    async def _read_at_random(self, name: str, connection: Connection) -> None:
        while await self._continues(READ_INTERVAL_S * len(self.members)):
            queue = self.random.choice(KEPT_QUEUES)
            offset = self.random.choice(self.history.offsets_to_read(queue))
            try:
                await self._read(name, connection, queue, offset)
            except Violation as violation:
                self.fail(violation)

    async def _read(
        self, name: str, connection: Connection, queue: Queue, offset: int
    ) -> tuple[list[Record], int]:
        """Pull once and check the response. Return the records and the next offset."""
        group = CONSUMER_GROUPS[-1] if queue[0] == UNTIL_CONSUMED else READER_GROUP
        records, next_offset = await _pull(connection, group, queue, offset)
        self.history.check_read(name, queue, range(offset, next_offset), records)
        return records, next_offset

    # ---- the final checks

    async def read_everything(self, name: str) -> list[str]:
        """Read and check all kept messages on one member. Return the missing pending messages.

        **Raises** Violation if a message is lost.
        """
        records: dict[Queue, list[Record]] = {queue: [] for queue in KEPT_QUEUES}
        offsets = dict.fromkeys(KEPT_QUEUES, 0)
        violations: list[Violation] = []

        async def read_all(connection: Connection) -> None:
            try:
                for queue in KEPT_QUEUES:
                    while True:
                        found, end = await self._read(name, connection, queue, offsets[queue])
                        if end <= offsets[queue]:
                            break
                        records[queue] += found
                        offsets[queue] = end
            except Violation as violation:
                violations.append(violation)

        await self._keep_trying(read_all, name)
        if violations:
            raise violations[0]
        self.compacted_away = 0
        for queue in KEPT_QUEUES:
            if offsets[queue] < self.history.end(queue):
                raise Violation(f"W18: {queue} ends at offset {offsets[queue]} on {name}")
            if queue[0] == COMPACTED:
                self.history.check_keys(name, queue, records[queue])
                self.compacted_away += self.history.count_missing(queue, records[queue])
        released = Counter(value_of(record.body) for record in records[RELEASED, 0])
        for value, count in released.items():
            if count > 1:
                raise Violation(f"W20: {value} was released {count} times")
        missing = (value for value in self._released if value not in released)
        return [value for value in missing if value.encode() not in self.ruined]


async def _start_offset(connection: Connection, group: str) -> int | None:
    request = QueryConsumerOffset(consumer_group=group, topic=FOREVER, queue_id=0)
    try:
        return (await connection.call(request)).header.offset
    except ResponseError as error:
        if error.code != ResponseCode.QUERY_NOT_FOUND:
            raise
        return None


async def _pull(
    connection: Connection, group: str, queue: Queue, offset: int
) -> tuple[list[Record], int]:
    request = PullMessage(
        consumer_group=group,
        topic=queue[0],
        queue_id=queue[1],
        queue_offset=offset,
        max_msg_nums=16,
        sys_flag=CARRIES_SUBSCRIPTION,
        subscription="*",
    )
    reply = await connection.call(request, accept=PULL_CODES)
    return list(decode_records(reply.body)), reply.header.next_begin_offset
