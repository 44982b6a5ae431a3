"""Sends the messages of an export file that the promoted site still wants.

Invariants: Nothing is sent unless the whole file is valid. A topic's messages are skipped unless
all its broker groups have responded. A message is sent only after the previous one was
acknowledged, so the order is kept and one line number describes the progress.

The stored messages are the only record of a resend, so it can be repeated from any machine, but
every run reads what the topics have stored since the promotion. A broker group that does not
respond causes a skip, because the operator can send messages later but cannot take them back. A
trimmed log does not, because a duplicate does less harm than a loss. A topic without consumer
groups is not skipped as a broadcast, because a permanent record may have none either.

See also: `resend_plan` records what to do with each line.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AsyncExitStack, closing, suppress
from itertools import groupby, islice
from pathlib import Path
from typing import Any, Final

import anyio
import msgspec
from attrs import define, field
from msgspec.structs import replace

from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.missing_groups import GroupsMissing, partial_results
from dledger_py.admin.requests.requester import (
    Requester,
    connect_to,
    decoding_from,
    preferred_address,
)
from dledger_py.admin.sites import celery_messages
from dledger_py.admin.sites.export_files import (
    ExportEnd,
    InvalidExport,
    encode_line,
    lock_export,
    read_export,
)
from dledger_py.admin.sites.resend_plan import (
    ALREADY_STORED,
    REPEATED,
    UNDECIDED,
    ResendPlan,
    SkippedMessage,
    Step,
    TopicSummary,
)
from dledger_py.client.errors import ClientError, NoRoute, ResponseError
from dledger_py.client.produce import queue_choice
from dledger_py.client.transport.connection import Connection, Reply
from dledger_py.client.transport.route_tables import (
    DEFAULT_TOPIC,
    DEFAULT_TOPIC_QUEUES,
    TopicRoute,
    parse_route,
)
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.routes import BrokerData
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.site_exports import ExportedMessage
from dledger_py.remoting.commands.site_resends import (
    NO_TOPIC,
    OBSTACLES,
    CheckLostMessages,
    CheckResult,
    Decision,
    FingerprintPage,
    FingerprintQuery,
    ListFingerprints,
    SendIfUnchanged,
    message_digest,
)
from dledger_py.remoting.commands.transactions import COMMIT, EndTransaction
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import RequestCode, ResponseCode
from dledger_py.remoting.wire.message import parse_offset_message_id
from dledger_py.remoting.wire.schema import Header, Request
from dledger_py.retries import Retries
from dledger_py.runtime.progress import SILENT, ProgressReporter

PRODUCER_GROUP: Final = "dledger-site-resend"
ALL_TOPICS: Final = "*"
NO_OPEN_QUEUE: Final = "no open broker group has a queue for it"

SEND_TIMEOUT_S: Final = 30.0
RETRIES_MAX: Final = 40
RETRY_PAUSE_S: Final = 0.25
"""The retries outlast an election, and the wait for a quota."""

CHECK_MESSAGES_MAX: Final = 128  # Even the largest properties then fit in a frame.
QUERY_TOPICS_MAX: Final = 1000

CLOCK_SKEW_MS: Final = 300_000
"""The search for copies starts this long before the oldest message was created."""

_TEMPORARY_CODES: Final = (
    ResponseCode.SYSTEM_BUSY,
    ResponseCode.SERVICE_NOT_AVAILABLE,
    ResponseCode.FLOW_CONTROL,
)


@define(eq=False)
class _Groups:
    """Keeps one connection to each broker group."""

    admin: Requester
    routes: Mapping[str, BrokerData]
    stack: AsyncExitStack
    _connections: dict[str, Connection] = field(factory=dict, init=False)
    _topic_routes: dict[str, TopicRoute] = field(factory=dict, init=False)

    async def topic_route(self, topic: str) -> TopicRoute:
        if topic not in self._topic_routes:
            body = encode_body(await self.admin.topic_route(topic))
            self._topic_routes[topic] = parse_route(topic, body)
        return self._topic_routes[topic]

    async def connection(self, name: str) -> Connection:
        if name not in self.routes:
            raise UnknownName(f"broker group {name!r} is not registered")
        if name not in self._connections:
            opening = connect_to(self.admin, preferred_address(self.routes[name]))
            self._connections[name] = await self.stack.enter_async_context(opening)
        return self._connections[name]

    async def call[HeaderT: Header | None](
        self, name: str, request: Request[HeaderT], body: bytes = b"", code: int | None = None
    ) -> Reply[HeaderT]:
        connection = await self.connection(name)
        retries = Retries(
            ResponseError,
            when=lambda error: error.code in _TEMPORARY_CODES,
            retries_max=RETRIES_MAX,
            pause_s=RETRY_PAUSE_S,
        )
        return await retries.run(
            lambda: connection.call(request, body, timeout_s=SEND_TIMEOUT_S, code=code)
        )

    async def query[T](self, name: str, request: Request[None], body: object, kind: type[T]) -> T:
        reply = await self.call(name, request, msgspec.msgpack.encode(body))
        with decoding_from(preferred_address(self.routes[name])):
            return msgspec.msgpack.decode(reply.body, type=kind)


@define(eq=False, kw_only=True)
class Resender:
    """Sends one file. Its fields show how far it got, even after an error."""

    path: Path
    from_line: int = 1
    with_undecided: bool = False
    forced_topics: frozenset[str] = frozenset()
    """The topics whose messages are sent unless they are already stored, or `ALL_TOPICS`."""
    dry_run: bool = False
    on_skipped: Callable[[SkippedMessage], None] = lambda _message: None
    on_planned: Callable[[list[TopicSummary]], None] = lambda _topics: None
    """Called before anything is sent."""
    topics: list[TopicSummary] | None = field(default=None, init=False)
    sent: int = field(default=0, init=False)
    failures: dict[str, str] = field(factory=dict, init=False)
    """The error of each broker group that could not be checked."""
    missing: list[str] = field(factory=list, init=False)
    """Describes what the export lacks."""
    next_line: int | None = field(default=None, init=False)
    """The line at which to continue, or None before the first send and after the last one."""
    _plan: ResendPlan = field(init=False)
    _groups: _Groups = field(init=False)
    _queue_counts: dict[tuple[str, str], int] = field(factory=dict, init=False)
    _removed: set[str] = field(factory=set, init=False)
    """The broker groups that have been removed from the cluster."""
    _revoked_tasks: set[str] = field(factory=set, init=False)
    _oldest_ms: int = field(default=2**63 - 1, init=False)
    _fork_positions: dict[str, int] = field(factory=dict, init=False)
    _seen_positions: dict[tuple[str, str], int] = field(factory=dict, init=False)
    """The position up to which each broker group's messages of a topic have been compared."""

    @property
    def skipped_undecided(self) -> int:
        """The number of undecided transactions that are not sent."""
        return sum(topic.skipped.get(UNDECIDED, 0) for topic in self.topics or ())

    def is_obstructed(self, topic: TopicSummary) -> bool:
        """Check whether a topic has skipped messages that a later run should send."""
        reasons = {*OBSTACLES, NO_OPEN_QUEUE, *map(_unchecked, self.failures)}
        return not reasons.isdisjoint(topic.skipped)

    async def run(self, admin: Requester, progress: ProgressReporter = SILENT) -> None:
        """Check the file, and send its messages. **Raises** ClientError at the first failure."""
        async with AsyncExitStack() as stack:
            self._plan = plan = stack.enter_context(closing(ResendPlan(self.from_line)))
            if not self.dry_run:
                stack.enter_context(lock_export(self.path))
            total = self._read_file()
            for number, message in self._messages() if self._revoked_tasks else ():
                if celery_messages.task_id(message) in self._revoked_tasks:
                    plan.skip_line(number, "the task was revoked")
            info = await admin.cluster_routes()
            self._groups = _Groups(admin, info.broker_addr_table, stack)
            self._removed = set(info.removed_groups or ())
            progress.begin("checking", total, "messages")
            await self._check_messages(progress)
            await self._compare_all(admin)
            plan.skip_repeated_lines()
            for skipped in plan.skipped():
                self.on_skipped(skipped)
            self.topics = plan.summary()
            self.on_planned(self.topics)
            if self.dry_run:
                return
            progress.begin("sending", sum(topic.to_send for topic in self.topics), "messages")
            for number, message in self._messages():
                if not (step := plan.step(number)).skip_reason:
                    self.next_line = number
                    await self._send(number, message, step)
                    progress.advance(1)
            self.next_line = None

    def _read_file(self) -> int:
        """Add all lines to the plan, and return the number of messages from `from_line` on."""
        total = number = 0
        for number, value in read_export(self.path):
            if isinstance(value, ExportEnd):
                self.missing += value.missing
                self._fork_positions |= value.fork_positions
                continue
            id_ = value.properties.get(props.UNIQ_KEY) or self._new_id(value)
            is_forced = not self.forced_topics.isdisjoint((value.topic, ALL_TOPICS))
            reason = self._skip_reason(value)
            self._plan.add(number, _with_id(value, id_), id_, reason, is_forced=is_forced)
            self._oldest_ms = min(self._oldest_ms, value.born_timestamp)
            topic = value.broker_name, value.topic
            count = self._queue_counts.get(topic, DEFAULT_TOPIC_QUEUES)
            self._queue_counts[topic] = max(count, value.queue_id + 1)
            total += number >= self.from_line
        if self.from_line > number:
            raise InvalidExport(f"{self.path} has no line {self.from_line} (it has {number})")
        if unknown := self.forced_topics - {ALL_TOPICS, *(name for _, name in self._queue_counts)}:
            raise UnknownName(f"{self.path} has no messages of the topic {min(unknown)!r}")
        return total

    def _new_id(self, message: ExportedMessage) -> str:
        """Derive an id for a message of a batch that has none, so that its copy is recognised."""
        line = encode_line(message)
        repeats = self._plan.count_repeat(message_digest("", {}, line))
        return message_digest(str(repeats), {}, line).hex().upper()

    def _skip_reason(self, message: ExportedMessage) -> str:
        if message.transaction == "undecided" and not self.with_undecided:
            return UNDECIDED
        if celery_messages.is_transient(message):
            self._revoked_tasks.update(celery_messages.revoked_tasks(message))
            return "it was meant for the processes that were running at the time"
        return ""

    def _messages(self) -> Iterator[tuple[int, ExportedMessage]]:
        for number, value in read_export(self.path):
            if isinstance(value, ExportedMessage) and number >= self.from_line:
                yield number, value

    async def _check_messages(self, progress: ProgressReporter) -> None:
        """Ask each message's own broker group for its decision."""
        bodiless = ((number, replace(message, body=b"")) for number, message in self._messages())
        for name, lines in groupby(bodiless, lambda line: line[1].broker_name):
            while name not in self.failures and (batch := dict(islice(lines, CHECK_MESSAGES_MAX))):
                check = self._check_orphans if name in self._removed else self._check_batch
                try:
                    await check(name, batch)
                except ClientError as error:
                    self.failures[name] = str(error)
                    break
                progress.advance(len(batch))
        for name, topic in self._queue_counts:
            if name in self.failures:
                # A removed group's messages may already have been moved to the others.
                self._plan.skip_topic(
                    topic, _unchecked(name), None if name in self._removed else name
                )

    async def _check_batch(self, name: str, batch: Mapping[int, ExportedMessage]) -> None:
        for number, decision in (await self._decide(name, batch)).items():
            if decision.needs_other_group:
                await self._redirect(number, batch[number])

    async def _check_orphans(self, name: str, batch: Mapping[int, ExportedMessage]) -> None:
        """Let the groups that would receive a removed group's messages decide in its place."""
        by_target: dict[str, dict[int, ExportedMessage]] = {}
        for number, message in batch.items():
            try:
                if moved := await self._redirect(number, message):
                    by_target.setdefault(moved.broker_name, {})[number] = moved
            except NoRoute:
                self._plan.skip_line(number, NO_TOPIC)
        for target, messages in by_target.items():
            for number, decision in (await self._decide(target, messages)).items():
                if decision.replaces_value:
                    self._plan.skip_line(number, f"{name} may have had a newer value of the key")

    async def _decide(self, name: str, batch: Mapping[int, ExportedMessage]) -> dict[int, Decision]:
        request = CheckLostMessages(fork_position=self._fork_positions.get(name))
        result = await self._groups.query(name, request, [*batch.values()], CheckResult)
        self._fork_positions[name] = result.fork_position
        decisions = dict(zip(batch, result.decisions, strict=True))
        for number, decision in decisions.items():
            self._plan.decide(number, decision)
        return decisions

    async def _redirect(self, number: int, message: ExportedMessage) -> ExportedMessage | None:
        """Move a message to the queue that its producer would choose now, or skip it."""
        route, properties = await self._groups.topic_route(message.topic), message.properties
        queues = route.key_queues or route.write_queues
        if not route.write_queues:
            queue = None
        elif key := properties.get(props.LITE_TOPIC) or properties.get(props.SHARDING_KEY):
            queue = queue_choice.by_key(queues, key)
        elif key := properties.get(props.IDEMPOTENCY_KEY):
            queue = queue_choice.by_idempotency_key(queues, key)
        else:
            queue = route.write_queues[message.queue_id % len(route.write_queues)]
        if queue is None or queue not in route.write_queues:
            self._plan.skip_line(number, NO_OPEN_QUEUE)
            return None
        self._plan.redirect(number, queue.broker, queue.queue_id)
        return replace(message, broker_name=queue.broker, queue_id=queue.queue_id)

    async def _compare_all(self, admin: Requester) -> None:
        """Compare the file with what each broker group of its topics has stored."""
        hosted: dict[str, set[str]] = {}
        for name, topic in self._queue_counts:
            if name not in self.failures and name not in self._removed:
                hosted.setdefault(name, set()).add(topic)
        for topic in sorted({topic for _, topic in self._queue_counts}):
            names: list[str] = []
            with partial_results() as missing, suppress(NoRoute, GroupsMissing):
                names += (group.broker_name for group in await admin.topic_hosts(topic))
            self.failures = {name: f"it {why}" for name, why in missing.items()} | self.failures
            for name in (*names, *missing):
                hosted.setdefault(name, set()).add(topic)
        since_ms = max(0, self._oldest_ms - CLOCK_SKEW_MS)
        for name, topics in sorted(hosted.items()):
            remaining, position = iter(sorted(topics)), self._fork_positions.get(name)
            while name not in self.failures and (batch := [*islice(remaining, QUERY_TOPICS_MAX)]):
                query = FingerprintQuery(topics=batch, since_position=position, since_ms=since_ms)
                try:
                    await self._compare(name, query)
                except ClientError as error:
                    self.failures[name] = str(error)
            for topic in topics if name in self.failures else ():
                self._plan.skip_topic(topic, _unchecked(name))

    async def _compare(self, name: str, query: FingerprintQuery) -> None:
        end_position = None
        while end_position is None or query.cursor is not None:
            page = await self._groups.query(name, ListFingerprints(), query, FingerprintPage)
            self._plan.compare(name, self._fork_positions.get(name, 0), page.fingerprints)
            end_position = page.end_position if end_position is None else end_position
            query = replace(query, cursor=page.cursor)
        self._seen_positions.update(((name, topic), end_position) for topic in query.topics)

    async def _send(self, number: int, message: ExportedMessage, step: Step) -> None:
        """Send a message. A transaction stays one, because its topic may accept nothing else."""
        name, message = step.broker_name, _with_id(message, step.id)
        position, offset = step.half_position, step.half_offset
        if position is None or offset is None:
            if step.is_guarded:
                await self._send_value(number, message, step)
                return
            request = SendMessage(
                **_send_fields(message, step),
                default_topic=DEFAULT_TOPIC if step.is_forced else "",
                default_topic_queue_nums=self._queue_counts[message.broker_name, message.topic],
            )
            code = RequestCode.SEND_ONCE if step.records_key else None
            stored = (await self._groups.call(name, request, message.body, code)).header
            if step.records_key and stored.transaction_id != step.id:
                self.on_skipped(SkippedMessage(number, message.topic, step.id, REPEATED))
                return
            position, offset = parse_offset_message_id(stored.msg_id)[2], stored.queue_offset
        if message.transaction == "committed":
            commit = EndTransaction(
                producer_group=message.properties.get(props.PRODUCER_GROUP, PRODUCER_GROUP),
                tran_state_table_offset=offset,
                commit_log_offset=position,
                commit_or_rollback=COMMIT,
                from_transaction_check=True,  # The half message may be old.
                topic=message.topic,
                broker_name=name,
            )
            await self._groups.call(name, commit)
        self.sent += 1

    async def _send_value(self, number: int, message: ExportedMessage, step: Step) -> None:
        """Send a value of a compacted topic, unless a newer one arrives first."""
        name, topic = message.broker_name, message.topic
        message.properties.pop(props.TRANSACTION_PREPARED, None)
        connection = await self._groups.connection(name)
        for attempt in range(RETRIES_MAX + 1):
            position = self._seen_positions[name, topic]
            await self._compare(name, FingerprintQuery(topics=[topic], since_position=position))
            if reason := self._plan.step(number).skip_reason:
                if reason != ALREADY_STORED:
                    self.on_skipped(SkippedMessage(number, topic, step.id, reason))
                return
            position = self._seen_positions[name, topic]
            request = SendIfUnchanged(**_send_fields(message, step), since_position=position)
            try:
                await connection.call(request, message.body, timeout_s=SEND_TIMEOUT_S)
            except ResponseError as error:
                if error.code not in _TEMPORARY_CODES or attempt == RETRIES_MAX:
                    raise
                await anyio.sleep(RETRY_PAUSE_S if attempt else 0)
            else:
                self.sent += 1
                return


def _with_id(message: ExportedMessage, id_: str) -> ExportedMessage:
    return replace(message, properties=message.properties | {props.UNIQ_KEY: id_})


def _send_fields(message: ExportedMessage, step: Step) -> dict[str, Any]:
    return {
        "producer_group": message.properties.get(props.PRODUCER_GROUP, PRODUCER_GROUP),
        "topic": message.topic,
        "queue_id": step.queue_id,
        "sys_flag": message.sys_flag,
        "born_timestamp": message.born_timestamp,
        "flag": message.flag,
        "properties": props.encode(message.properties),
        "broker_name": step.broker_name,
    }


def _unchecked(name: str) -> str:
    return f"broker group {name} could not be checked"
