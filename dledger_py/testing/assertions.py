"""Queries and assertions about a test's messages. None of them consumes a message."""

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final

import trio
from attrs import define, field, frozen

from dledger_py.broker.state import names
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS, LEVELS_MS
from dledger_py.client import ClientError, Message
from dledger_py.client.messages import as_datetime, checked_topic
from dledger_py.client.produce.message_properties import checked_lite_topic
from dledger_py.embedded.clock import span_ms
from dledger_py.embedded.journal import destination, failures, is_readable_by
from dledger_py.remoting.wire import properties as props
from dledger_py.testing.backends import Backend, ClusterSnapshot

SHOWN_MAX: Final = 10
BODY_BYTES_MAX: Final = 60


def _encode_text(body: bytes | str | None) -> bytes | None:
    return body.encode() if isinstance(body, str) else body


@frozen
class _MessageFilter:
    """Selects the messages that an assertion applies to. A field that is None matches anything."""

    topic: str | None
    group: str | None
    body: bytes | None = field(default=None, converter=_encode_text)
    key: str | None = None
    tag: str | None = None
    lite_topic: str | None = None

    def __attrs_post_init__(self) -> None:
        if not isinstance(self.body, bytes | bytearray | memoryview | None):
            raise TypeError(
                f"the message body must be bytes or str, not {type(self.body).__name__}"
            )
        if self.topic is not None and not names.is_legal_pop_retry_topic(str(self.topic)):
            checked_topic(self.topic)
        if self.lite_topic is not None:
            checked_lite_topic(self.lite_topic)
        for name, value in (("group", self.group), ("key", self.key), ("tag", self.tag)):
            if not isinstance(value, str | None):
                raise TypeError(f"{name} must be a single str, not {value!r:.80}")

    def matches(self, copy: Message) -> bool:
        return (
            self.topic in (None, copy.topic, destination(copy))
            and (self.body is None or self.body == copy.body)
            and self.key in (None, *copy.keys)
            and self.tag in (None, copy.tag)
            and self.lite_topic in (None, copy.lite_topic)
        )

    def __str__(self) -> str:
        criteria = {
            "body": self.body,
            "key": self.key,
            "tag": self.tag,
            "lite topic": self.lite_topic,
        }
        parts = [f"{name} {value!r:.80}" for name, value in criteria.items() if value is not None]
        return f"message with {' and '.join(parts)}" if parts else "message"


@define(eq=False)
class Assertions:
    """The fixture's queries and assertions. They run in the fixture's thread."""

    backend: Backend
    _timeout_s: float
    _has_failed: bool = field(default=False, init=False)

    async def messages(self, topic: str, *, lite_topic: str | None = None) -> list[Message]:
        """Return the messages that consumers can currently read from *topic*, oldest first.

        *lite_topic* selects the messages of one lite topic.
        """
        message_filter = _MessageFilter(topic, None, lite_topic=lite_topic)
        snapshot = await self.backend.read(topic, None)
        return _without_deleted(_delivered(message_filter, snapshot), snapshot)

    async def dead_letters(self, group: str | None = None) -> list[Message]:
        """Return the dead letters of consumer group *group*, or of all groups, oldest first."""
        snapshot = await self.backend.read(None, group)
        return _without_deleted(_dead_letters(_MessageFilter(None, group), snapshot), snapshot)

    async def assert_delivered(
        self,
        topic: str,
        body: bytes | str | None = None,
        *,
        key: str | None = None,
        tag: str | None = None,
        lite_topic: str | None = None,
        to: str | None = None,
        within: timedelta = timedelta(0),
        timeout_s: float | None = None,
    ) -> Message:
        """Wait until a matching message is available in *topic*, and return it.

        - *body*, *key*, *tag*, *lite_topic*: the values to match. None matches anything.
        - *to*: a consumer group that must also have acknowledged the message.
        - *within*: how far the cluster's clock may be advanced. It is advanced only as far as
          needed.
        - *timeout_s*: how long to wait in real time. The default is pytest's `rocketmq_timeout`
          setting.

        **Raises** AssertionError if no message matches in time. The error includes the history of
        the stored messages.
        """
        message_filter = _MessageFilter(topic, to, body, key, tag, lite_topic)
        failure_text = f"no {message_filter} {_delivery(topic, to)}"
        return await self._wait(message_filter, _delivered, failure_text, within, timeout_s)

    async def assert_not_delivered(
        self,
        topic: str,
        body: bytes | str | None = None,
        *,
        key: str | None = None,
        tag: str | None = None,
        lite_topic: str | None = None,
        to: str | None = None,
    ) -> None:
        """Assert that no matching message has been delivered so far.

        The arguments are the same as for `assert_delivered`.

        **Raises** AssertionError if a message matches.
        """
        message_filter = _MessageFilter(topic, to, body, key, tag, lite_topic)
        snapshot = await self.backend.read(topic, to)
        if _delivered(message_filter, snapshot):
            raise self._failure(
                f"a {message_filter} {_delivery(topic, to)}", message_filter, snapshot
            )

    async def assert_dead_letter(
        self,
        group: str,
        body: bytes | str | None = None,
        *,
        key: str | None = None,
        tag: str | None = None,
        lite_topic: str | None = None,
        within: timedelta = timedelta(0),
        timeout_s: float | None = None,
    ) -> Message:
        """Wait until consumer group *group* has a matching dead letter, and return it.

        The other arguments and the errors are the same as for `assert_delivered`.
        """
        message_filter = _MessageFilter(None, group, body, key, tag, lite_topic)
        failure_text = f"no {message_filter} is a dead letter of {group}"
        return await self._wait(message_filter, _dead_letters, failure_text, within, timeout_s)

    async def report(self) -> str:
        if self._has_failed or self.backend.cluster is None:
            return ""
        snapshot = await self.backend.read(None, None)
        return _describe_history(snapshot.copies, snapshot)

    async def _wait(
        self,
        message_filter: _MessageFilter,
        find: Callable[[_MessageFilter, ClusterSnapshot], list[Message]],
        failure_text: str,
        within: timedelta,
        timeout_s: float | None,
    ) -> Message:
        remaining_ms, cluster = span_ms(within), self.backend.cluster
        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        if not timeout_s >= 0:
            raise ValueError(f"timeout_s must not be negative, got {timeout_s}")
        deadline = trio.current_time() + timeout_s
        while True:
            is_last = trio.current_time() >= deadline
            snapshot = await self.backend.read(message_filter.topic, message_filter.group)
            if matches := find(message_filter, snapshot):
                return matches[0]
            if remaining_ms and cluster and await cluster.clock.wait_for_step(remaining_ms):
                # Do not advance the clock if a client produced the message in the meantime.
                snapshot = await self.backend.read(message_filter.topic, message_filter.group)
                if not find(message_filter, snapshot):
                    remaining_ms -= await cluster.clock.advance_to_next(remaining_ms)
                deadline = trio.current_time() + timeout_s
            elif is_last:
                raise self._failure(
                    f"{failure_text} after {timeout_s:g} s", message_filter, snapshot
                )
            else:
                await trio.sleep(self.backend.poll_s)

    def _failure(
        self, failure_text: str, message_filter: _MessageFilter, snapshot: ClusterSnapshot
    ) -> AssertionError:
        self._has_failed = True
        matches = list(filter(message_filter.matches, snapshot.copies))
        if snapshot.copies and not matches:
            failure_text += "\nNo matching message was sent. These messages were sent:"
        return AssertionError(
            f"{failure_text}\n{_describe_history(matches or snapshot.copies, snapshot)}"
        )


def _delivery(topic: str, group: str | None) -> str:
    return f"in {topic} was acknowledged by {group}" if group else f"was delivered to {topic}"


def _delivered(message_filter: _MessageFilter, snapshot: ClusterSnapshot) -> list[Message]:
    matches = filter(message_filter.matches, snapshot.copies)
    if not (group := message_filter.group):
        return [copy for copy in matches if copy.queue.topic == message_filter.topic]
    failed_deliveries = failures(group, snapshot.copies)
    return [
        copy
        for copy in matches
        if copy.queue.topic == message_filter.topic or is_readable_by(group, copy)
        if copy.offset_message_id in snapshot.passed[group]
        if (copy.message_id, copy.reconsume_times) not in failed_deliveries
    ]


def _dead_letters(message_filter: _MessageFilter, snapshot: ClusterSnapshot) -> list[Message]:
    return [
        copy
        for copy in filter(message_filter.matches, snapshot.copies)
        if names.is_dead_letter_topic(copy.queue.topic)
        if message_filter.group in (None, copy.queue.topic.removeprefix(names.DEAD_LETTER_PREFIX))
    ]


def _without_deleted(copies: list[Message], snapshot: ClusterSnapshot) -> list[Message]:
    return [copy for copy in copies if copy.offset_message_id not in snapshot.deleted]


def _describe_history(messages: Sequence[Message], snapshot: ClusterSnapshot) -> str:
    """Return the history of the newest *messages*, with times relative to the start of the test."""
    ids = list(dict.fromkeys(copy.message_id for copy in messages))
    lines = [] if ids else ["No messages are stored."]
    if len(ids) > SHOWN_MAX:
        lines.append(f"({len(ids) - SHOWN_MAX} older messages are omitted)")
    for message_id in ids[-SHOWN_MAX:]:
        lines += _history_lines(
            [copy for copy in snapshot.copies if copy.message_id == message_id], snapshot
        )
    lines.append(f"The clock is at {_time(snapshot.now, snapshot)}.")
    lines += [
        f"The clock stopped waiting for {text} (patience_s)."
        for text in snapshot.missed[:SHOWN_MAX]
    ]
    return "\n".join(lines)


def _history_lines(copies: Sequence[Message], snapshot: ClusterSnapshot) -> Iterator[str]:
    yield _heading(copies[0])
    previous_parts: list[str] = []
    for copy in copies:
        offset_id = copy.offset_message_id
        parts = [_step(copy, snapshot), *snapshot.remarks.get(offset_id, ())]
        if copy.queue.topic == names.HALF_TOPIC and len(parts) == len(copies) == 1:
            parts.append("rolled back")
        for group, passed_ids in snapshot.passed.items():
            if offset_id in passed_ids:
                failed = (copy.message_id, copy.reconsume_times) in failures(group, copies)
                parts.append(f"failed in {group}" if failed else f"acknowledged by {group}")
        if offset_id in snapshot.deleted and copy.queue.topic not in DELAY_TOPICS:
            parts.append("later deleted")
        if parts != previous_parts:  # A long delay moves the message through several delay queues.
            yield f"  {_time(copy.stored_at, snapshot)}  {'; '.join(parts)}"
        previous_parts = parts


def _heading(message: Message) -> str:
    try:
        body = message.body
    except ClientError:  # The client cannot decompress the body.
        body = message.stored_body
    parts = [repr(body[:BODY_BYTES_MAX]) + ("..." if len(body) > BODY_BYTES_MAX else "")]
    parts += [f"tag {message.tag!r}"] if message.tag else []
    parts += [f"key {key!r}" for key in message.keys]
    parts += [f"group {message.group!r}"] if message.group else []
    parts += [f"priority {message.priority}"] if message.priority is not None else []
    parts += [f"lite topic {message.lite_topic!r}"] if message.lite_topic else []
    return f"{', '.join(parts)}, id {message.message_id}"


def _step(copy: Message, snapshot: ClusterSnapshot) -> str:
    topic, target = copy.queue.topic, destination(copy)
    if topic in DELAY_TOPICS:
        label = f"retry {copy.reconsume_times}" if names.is_retry_topic(target) else "delayed,"
        return f"{label} scheduled for {_time(_due(copy), snapshot)} in {target}"
    if topic == names.HALF_TOPIC:
        return f"half message for {target} of group {copy.properties.get(props.PRODUCER_GROUP)}"
    if topic == names.CHECKS_EXHAUSTED_TOPIC:
        return "the transaction expired"
    if names.is_dead_letter_topic(topic):
        return f"dead letter in {topic}"
    return f"in {topic}, queue {copy.queue.queue_id}, offset {copy.queue_offset}"


def _due(copy: Message) -> datetime:
    if (due_ms := copy.properties.get(props.TIMER_OUT_MS)) is not None:
        return as_datetime(int(due_ms))
    level = min(copy.queue.queue_id, len(LEVELS_MS) - 1)
    return copy.stored_at + timedelta(milliseconds=LEVELS_MS[level])


def _time(moment: datetime, snapshot: ClusterSnapshot) -> str:
    return f"+{timedelta(seconds=max(0, int((moment - snapshot.started_at).total_seconds())))}"
