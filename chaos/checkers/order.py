"""Checkers for ordered consumption.

A queue has one owner at a time, no message is skipped, and the messages of each key are handled in
order.

A producer sends the numbered messages of a key one at a time, and retries each until it is
acknowledged. Some messages are deliberately sent again after they have been acknowledged. All
copies of a message count as one. A new owner continues from the last committed offset, so it may
handle messages that the previous owner has already handled.
"""

from collections import defaultdict
from typing import Final

from chaos.checkers.history import Consumed, Found, History, Outcome, QueueAcquired, QueueReleased
from chaos.checkers.positions import copies, outcomes

TOPIC: Final = "ChaosOrder"
GROUP: Final = "chaos-in-order"

QueueKey = tuple[str, int]  # broker, queue id


def value_of(key: str, number: int) -> str:
    """Return the value that identifies message `number` of a key."""
    return f"{key}-{number:06d}"


def owned_twice(history: History) -> tuple[str, ...]:
    """Check that a queue is acquired only after its previous owner has released it."""
    owners: dict[QueueKey, str] = {}
    findings = []
    for event in history.events:
        if isinstance(event, QueueAcquired):
            queue = (event.broker, event.queue_id)
            other = owners.get(queue)
            if other is not None and other != event.owner:
                findings.append(f"{event.owner} acquired {_name(queue)} while {other} owned it")
            owners[queue] = event.owner
        elif isinstance(event, QueueReleased) and owners.get((event.broker, event.queue_id)) == (
            event.owner
        ):
            del owners[event.broker, event.queue_id]
    return tuple(findings)


def left_out(history: History) -> tuple[str, ...]:
    """Check that no owner skips an offset."""
    next_offsets: dict[QueueKey, int] = defaultdict(int)
    findings = []
    for event in history.of(Consumed):
        queue = (event.broker, event.queue_id)
        if event.offset > next_offsets[queue] and event.offset not in history.starts(event.broker):
            findings.append(
                f"{event.owner} handled offset {event.offset} of {_name(queue)}, but the next "
                f"offset was {next_offsets[queue]}"
            )
        next_offsets[queue] = max(next_offsets[queue], event.offset + 1)
    return tuple(findings)


def keys_reordered(history: History) -> tuple[str, ...]:
    """Check that each key's messages are handled in order and without gaps, ignoring repeats."""
    last: dict[str, int] = {}
    findings = []
    for event in history.of(Consumed):
        previous = last.setdefault(event.key, -1)
        if event.number > previous + 1:
            findings.append(
                f"{value_of(event.key, event.number)} was handled before message {previous + 1}"
            )
        last[event.key] = max(previous, event.number)
    return tuple(findings)


def stored_reordered(history: History) -> tuple[str, ...]:
    """Check that each key's messages are stored in order, ignoring duplicates."""
    values = {
        (found.broker, found.queue_id, found.offset): found.value
        for found in history.of(Found)
        if found.topic == TOPIC
    }
    last: dict[str, int] = {}
    findings = []
    for _position, value in sorted(values.items()):
        key, _, number = value.rpartition("-")
        previous = last.setdefault(key, -1)
        if int(number) > previous + 1:
            findings.append(f"{value} is stored after message {previous}")
        last[key] = max(previous, int(number))
    return tuple(findings)


def numbers_repeated(history: History) -> tuple[str, ...]:
    """Check that a message is stored only once, even if it was sent several times."""
    return tuple(
        f"{value} is stored {len(stored)} times, at {', '.join(str(p.offset) for p in stored)}"
        for value, stored in copies(history, [TOPIC]).items()
        if len(stored) > 1
    )


def unhandled(history: History) -> tuple[str, ...]:
    """Check that every acknowledged message was handled."""
    handled = {value_of(event.key, event.number) for event in history.of(Consumed)}
    return tuple(
        f"{value} was acknowledged but never handled"
        for value, attempts in outcomes(history, TOPIC).items()
        if Outcome.DONE in attempts and value not in handled
    )


def order_idle(history: History) -> tuple[str, ...]:
    """Check that at least one queue changed owners during the run."""
    return () if _handovers(history) else ("no queue moved from one consumer to another",)


def figures(history: History) -> str:
    """Return a summary line for the report."""
    handled = {(event.key, event.number) for event in history.of(Consumed)}
    repeats = sum(1 for _ in history.of(Consumed)) - len(handled)
    return (
        f"in order: {len(handled)} handled, {repeats} repeated; queues changed owners "
        f"{_handovers(history)} times"
    )


def _handovers(history: History) -> int:
    last: dict[QueueKey, str] = {}
    count = 0
    for event in history.of(QueueAcquired):
        queue = (event.broker, event.queue_id)
        count += last.get(queue, event.owner) != event.owner
        last[queue] = event.owner
    return count


def _name(queue: QueueKey) -> str:
    broker, queue_id = queue
    return f"queue {queue_id}" + (f" of {broker}" if broker else "")


CHECKERS = (
    owned_twice,
    left_out,
    keys_reordered,
    stored_reordered,
    numbers_repeated,
    unhandled,
    order_idle,
)
