"""Checks a history in which a forced promotion undid some acknowledged operations.

The standby is known to have everything before the fault `LINK_CUT`, and the clients hear nothing
from the old site after `SITE_CUT`. Only the operations between the two, and the sends of the
producer `STRANDED`, are *in doubt*. All others must keep their usual guarantees.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from itertools import pairwise
from typing import Final

from attrs import evolve

from chaos import semantics
from chaos.checkers import messages, order, pops, positions, retries, timers, transactions
from chaos.checkers.history import (
    Acknowledged,
    Checked,
    Consumed,
    Ended,
    Enqueued,
    Event,
    Fault,
    Found,
    History,
    OffsetCommitted,
    Outcome,
    PopAcknowledged,
    Popped,
    Recalled,
    Received,
    SentBack,
    Stored,
    Tried,
)
from chaos.verdict import Checker

LINK_CUT: Final = "cut off from the standby"
SITE_CUT: Final = "cut off from the clients"
STRANDED: Final = "stranded"

INAPPLICABLE: Final = (
    *(messages.holes, positions.gaps, order.left_out),  # A promotion leaves a gap in the offsets.
    *(order.keys_reordered, order.stored_reordered),  # A key can lose messages in the middle.
    order.owned_twice,  # A lock can be undone.
)


def split(history: History) -> tuple[History, History, History]:
    """Return the events before, between and after the two cuts."""
    events = history.events
    marks = {event.what: index for index, event in enumerate(events) if isinstance(event, Fault)}
    start, end = (marks.get(what, len(events)) for what in (LINK_CUT, SITE_CUT))
    return History(events[:start]), History(events[start:end]), History(events[end:])


def excused(history: History) -> History:
    """Give the operations in doubt an unknown outcome, and omit what was read in that period.

    Plain sends stay acknowledged, because they are checked only after the resend.
    """
    before, doubtful, after = split(history)
    return History((*before.events, *filter(None, map(_excuse, doubtful.events)), *after.events))


def _excuse(event: Event) -> Event | None:
    match event:
        case Tried() | Recalled() | Ended() | SentBack() | PopAcknowledged():
            return (
                evolve(event, outcome=Outcome.UNKNOWN) if event.outcome is Outcome.DONE else event
            )
        case Popped():
            return evolve(event, until_ms=event.popped_ms)
        case Found() | Checked() | OffsetCommitted() | Enqueued():
            return None
    return event


def message_findings(history: History) -> list[str]:
    """Check the plain sends and the batches, after the resend."""
    return [
        *_run([c for c in messages.CHECKERS if c not in INAPPLICABLE], excused(history)),
        *_run((undone, skipped, extra_gaps), history),
    ]


def feature_findings(history: History) -> list[str]:
    """Check the workloads of the features, before the resend."""
    return [
        *_run([c for c in semantics.CHECKERS if c not in INAPPLICABLE], excused(history)),
        *_run((keys_overtaken,), history),
    ]


def _run(checkers: Sequence[Checker], history: History) -> list[str]:
    return [f"{checker.__name__}: {text}" for checker in checkers for text in checker(history)]


def undone(history: History) -> tuple[str, ...]:
    """Check that a send which is not in doubt keeps its offset. A resend could hide its loss."""
    before, _doubtful, after = split(history)
    stored = set(map(_place, history.of(Stored)))
    return tuple(
        f"{ack.value} is no longer at queue {ack.queue_id} offset {ack.offset}"
        for ack in (*before.of(Acknowledged), *after.of(Acknowledged))
        if ack.producer != STRANDED and _place(ack) not in stored
    )


def skipped(history: History) -> tuple[str, ...]:
    """Check that the running consumers received every stored message, including resent copies."""
    received = set(map(_place, history.of(Received)))
    last = {ack.queue_id: ack.offset for ack in history.of(Acknowledged)}
    return tuple(
        f"{event.value} at queue {event.queue_id} offset {event.offset} was never delivered"
        for event in history.of(Stored)
        if _place(event) not in received and event.offset <= last.get(event.queue_id, -1)
    )


def extra_gaps(history: History) -> tuple[str, ...]:
    """Check that no queue has a second gap in its offsets."""
    offsets: dict[str, list[int]] = defaultdict(list)
    for stored in history.of(Stored):
        offsets[f"queue {stored.queue_id}"].append(stored.offset)
    for found in history.of(Found):
        if found.at_end:
            offsets[f"queue {found.queue_id} of {found.topic}"].append(found.offset)
    return tuple(
        f"{queue} has {count} gaps"
        for queue, values in offsets.items()
        if (count := sum(b != a + 1 for a, b in pairwise([-1, *values]))) > 1
    )


def keys_overtaken(history: History) -> tuple[str, ...]:
    """Check that the first deliveries of each key's messages are in ascending order."""
    numbers: dict[str, dict[int, None]] = defaultdict(dict)
    for event in history.of(Consumed):
        numbers[event.key].setdefault(event.number)
    return tuple(
        f"{order.value_of(key, first)} was handled before message {second}"
        for key, handled in numbers.items()
        for first, second in pairwise(handled)
        if first > second
    )


def not_resent(history: History, stored: Mapping[str, Collection[str]]) -> tuple[str, ...]:
    """Check that every acknowledged message of the feature workloads has reached its topic."""
    topics = (timers.TOPIC, order.TOPIC, retries.TOPIC, pops.TOPIC)
    recalled = {e.value for e in history.of(Recalled) if e.outcome is not Outcome.REFUSED}
    sends = (e for e in history.of(Tried) if e.outcome is Outcome.DONE and e.topic in topics)
    commits = (e for e in history.of(Ended) if e.outcome is Outcome.DONE and e.commit)
    expected = {(send.topic, send.value) for send in sends if send.value not in recalled}
    expected |= {(transactions.TOPIC, commit.value) for commit in commits}
    expected |= {(send.topic, f"{send.key} {send.number}") for send in history.of(Enqueued)}
    return tuple(
        f"{value} was acknowledged, but is not in {topic}"
        for topic, value in sorted(expected)
        if value not in stored.get(topic, ())
    )


def divergence(history: History) -> Mapping[str, int]:
    """Count what only the old site did. Without it, a run would prove nothing."""
    received = set(map(_place, split(history)[1].of(Received)))
    return {
        "deliveries beyond the end of the standby's queues": len(
            received - set(map(_place, history.of(Stored)))
        ),
        "sends that the old site acknowledged while it was cut off": sum(
            ack.producer == STRANDED for ack in history.of(Acknowledged)
        ),
    }


def carried_over(history: History) -> Mapping[str, int]:
    """Count the pending work that the new site finished, if `SITE_CUT` preceded the promotion."""
    before, doubtful, after = split(history)
    sent = {event.value for event in before.of(Tried) if event.outcome is Outcome.DONE}
    cut_ms = max((event.at_ms for event in doubtful.of(Tried)), default=0)
    fired = {e.value for e in after.of(Found) if e.topic == timers.TOPIC and e.stored_ms > cut_ms}
    checked = {event.value for event in after.of(Checked)}
    popped_again = {event.value for event in after.of(Popped) if event.times}
    return {
        "timers from before the fork that fired at the new site": len(sent & fired),
        "transactions from before the fork that the new site checked": len(sent & checked),
        "pops from before the fork that the new site redelivered": len(
            {event.value for event in before.of(Popped)} & popped_again
        ),
    }


def _place(event: Acknowledged | Received | Stored) -> tuple[str, int, int]:
    return event.value, event.queue_id, event.offset
