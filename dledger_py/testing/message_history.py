"""Formats the history of messages, with one line per stored copy."""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final

from dledger_py.broker.state import names
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS, LEVELS_MS
from dledger_py.client import ClientError, Message
from dledger_py.client.messages import as_datetime
from dledger_py.embedded.journal import destination, failures
from dledger_py.remoting.wire import properties as props
from dledger_py.testing.backends import ClusterSnapshot

SHOWN_MAX: Final = 10
BODY_BYTES_MAX: Final = 60


def describe(messages: Sequence[Message], snapshot: ClusterSnapshot) -> str:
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
