"""Checkers for order per message group and for lite topics.

A *sequence* is a message group or a lite topic, and its *key* is the name. The messages of a
sequence have ascending numbers. A consumer group receives them in order, on one consumer at a time,
and loses none. On a priority topic, each message is a sequence of its own.

A consumer records `Returned` before it sends the request, because the broker may pass the sequence
to another consumer before it responds. An acknowledgement may be lost, so a message may be
delivered again unless `AckConfirmed` was recorded.
"""

from collections import defaultdict
from typing import Final

from attrs import define, field

from chaos.checkers.history import AckConfirmed, Discarded, Enqueued, History, Leased, Returned

KEYED_TOPIC: Final = "ChaosKeyed"
LITE_TOPIC: Final = "ChaosLite"
PRIORITY_TOPIC: Final = "ChaosPriority"
KEYED_GROUP: Final = "chaos-keyed"
SHARED_GROUP: Final = "chaos-lite-shared"
EXCLUSIVE_GROUP: Final = "chaos-lite-exclusive"
PRIORITY_GROUP: Final = "chaos-priority"

GROUP_TOPICS: Final = {
    KEYED_GROUP: KEYED_TOPIC,
    SHARED_GROUP: LITE_TOPIC,
    EXCLUSIVE_GROUP: LITE_TOPIC,
    PRIORITY_GROUP: PRIORITY_TOPIC,
}
"""The topic that each consumer group consumes."""

GroupKey = tuple[str, str]  # consumer group, key


@define
class _Progress:
    """Which messages need no further delivery at one point in a history."""

    _acknowledged: set[tuple[str, str, int]] = field(factory=set)
    _first_numbers: dict[str | None, int] = field(factory=dict)

    def update(self, event: object) -> None:
        if isinstance(event, Returned) and event.acknowledged:
            self._acknowledged.add((event.group, event.key, event.number))
        elif isinstance(event, Discarded):
            self._first_numbers[event.key] = max(event.below, self._first_numbers.get(event.key, 0))

    def is_discarded(self, key: str, number: int) -> bool:
        return number < max(self._first_numbers.get(key, 0), self._first_numbers.get(None, 0))

    def is_finished(self, group: str, key: str, number: int) -> bool:
        return (group, key, number) in self._acknowledged or self.is_discarded(key, number)


def sequences_lost(history: History) -> tuple[str, ...]:
    """Check that every consumer group acknowledged every message that was not discarded."""
    progress = _Progress()
    for event in history.events:
        progress.update(event)
    return tuple(
        f"message {number} of {key} was sent, but {group} never acknowledged it"
        for (group, key), numbers in _enqueued(history).items()
        for number in numbers
        if not progress.is_finished(group, key, number)
    )


def sequences_reordered(history: History) -> tuple[str, ...]:
    """Check that a message is delivered only with or after all earlier unfinished messages."""
    unfinished, progress, findings = _enqueued(history), _Progress(), []
    for event in history.events:
        progress.update(event)
        if not isinstance(event, Leased):
            continue
        group, key = event.group, event.key
        numbers = unfinished[group, key] = [
            number
            for number in unfinished[group, key]
            if not progress.is_finished(group, key, number)
        ]
        for index, number in enumerate(event.numbers):
            earlier = event.numbers[:index]
            if skipped := [other for other in numbers if other < number and other not in earlier]:
                findings.append(
                    f"{event.consumer} received message {number} of {key} before {group} had "
                    f"acknowledged message {skipped[0]}"
                )
                break
    return tuple(findings)


def sequences_shared(history: History) -> tuple[str, ...]:
    """Check that a sequence is not delivered while a consumer holds one of its messages."""
    held: dict[GroupKey, dict[tuple[str, int], Leased]] = defaultdict(dict)
    progress, findings = _Progress(), []
    for event in history.events:
        progress.update(event)
        if isinstance(event, Returned):
            held[event.group, event.key].pop((event.consumer, event.number), None)
        elif isinstance(event, Leased):
            leases = held[event.group, event.key]
            for (_consumer, number), other in leases.items():
                overlaps = event.popped_ms < other.until_ms and other.popped_ms < event.until_ms
                if overlaps and not progress.is_discarded(event.key, number):
                    findings.append(
                        f"{event.consumer} received {event.key} at {event.popped_ms}, but "
                        f"{other.consumer} held its message {number} until {other.until_ms}"
                    )
                    break
            leases |= {(event.consumer, number): event for number in event.numbers}
    return tuple(findings)


def sequences_rewound(history: History) -> tuple[str, ...]:
    """Check that a pop does not return a message whose acknowledgement was already confirmed."""
    confirmed_ms: dict[tuple[str, str, int], int] = {}
    for ack in history.of(AckConfirmed):
        confirmed_ms.setdefault((ack.group, ack.key, ack.number), ack.at_ms)
    return tuple(
        f"{lease.consumer} received message {number} of {lease.key} after {lease.group} had "
        "acknowledged it"
        for lease in history.of(Leased)
        for number in lease.numbers
        if lease.began_ms > confirmed_ms.get((lease.group, lease.key, number), lease.began_ms)
    )


def sequences_mixed(history: History) -> tuple[str, ...]:
    """Check that each message is delivered as part of the sequence to which it was sent."""
    return tuple(
        f"{lease.consumer} received a message of {key} as part of {lease.key}"
        for lease in history.of(Leased)
        for key in sorted(set(lease.sent_keys) - {lease.key})
    )


def sequences_idle(history: History) -> tuple[str, ...]:
    """Check that each consumer group failed a message, and used more than one consumer."""
    findings = []
    for group in GROUP_TOPICS:
        returned = [event for event in history.of(Returned) if event.group == group]
        if all(event.acknowledged for event in returned):
            findings.append(f"no message failed in {group}")
        if len({event.consumer for event in returned}) < 2:
            findings.append(f"fewer than two consumers received messages in {group}")
    return tuple(findings)


def figures(history: History) -> str:
    """Return a summary line for the report."""
    delivered: dict[str, list[tuple[str, int]]] = {group: [] for group in GROUP_TOPICS}
    for lease in history.of(Leased):
        delivered[lease.group] += [(lease.key, number) for number in lease.numbers]
    return "sequences: " + "; ".join(
        f"{group} {len(set(messages))} messages in {len(messages)} deliveries"
        for group, messages in delivered.items()
    )


def _enqueued(history: History) -> dict[GroupKey, list[int]]:
    """Return the numbers of the messages that each consumer group must receive."""
    numbers: dict[GroupKey, list[int]] = defaultdict(list)
    for event in history.of(Enqueued):
        for group, topic in GROUP_TOPICS.items():
            if topic == event.topic:
                numbers[group, event.key].append(event.number)
    return numbers


SAFETY_CHECKERS: Final = (sequences_mixed, sequences_shared, sequences_reordered, sequences_rewound)
"""The checkers that also apply to an unfinished run."""

CHECKERS: Final = (*SAFETY_CHECKERS, sequences_lost, sequences_idle)
