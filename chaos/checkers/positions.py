"""Checkers that verify that messages keep their positions and only sent messages are stored.

Other checkers use `copies`, which returns the positions of each value in a topic. Each position
counts only once, even if it was read several times.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping

from chaos.checkers.history import Found, History, Outcome, Tried

Location = tuple[str, str, int, int]  # topic, broker, queue id, offset


def copies(history: History, topics: Iterable[str]) -> Mapping[str, list[Found]]:
    """Return the copies of each value in these topics. Unknown values map to an empty list."""
    topic_set = set(topics)
    positions: dict[Location, Found] = {}
    for found in history.of(Found):
        if found.topic in topic_set:
            positions.setdefault(_location(found), found)
    by_value: dict[str, list[Found]] = defaultdict(list)
    for found in positions.values():
        by_value[found.value].append(found)
    return by_value


def outcomes(history: History, topic: str) -> Mapping[str, list[Outcome]]:
    """Return the outcomes of the attempts to send each value to the topic."""
    by_value: dict[str, list[Outcome]] = defaultdict(list)
    for tried in history.of(Tried):
        if tried.topic == topic:
            by_value[tried.value].append(tried.outcome)
    return by_value


def moved(history: History) -> tuple[str, ...]:
    """Check that every message read during the run is still at its position at the end."""
    last = {_location(found): found.value for found in history.of(Found) if found.at_end}
    earlier = {_location(found): found.value for found in history.of(Found) if not found.at_end}
    return tuple(
        f"{_describe_location(location)} contained {value}, but at the end it contains "
        f"{last.get(location, 'nothing')}"
        for location, value in earlier.items()
        if last.get(location) != value
    )


def gaps(history: History) -> tuple[str, ...]:
    """Check that the offsets of every queue are contiguous, apart from the gaps after a loss."""
    offsets: dict[tuple[str, str, int], set[int]] = defaultdict(set)
    for found in history.of(Found):
        if found.at_end:
            offsets[found.topic, found.broker, found.queue_id].add(found.offset)
    return tuple(
        f"queue {queue_id} of {topic} {broker} has {len(found)} messages up to offset {max(found)}"
        for (topic, broker, queue_id), found in sorted(offsets.items())
        if history.has_hole(broker, found)
    )


def unexpected_messages(history: History) -> tuple[str, ...]:
    """Check that every stored message has at least one send attempt that was not rejected."""
    tried: dict[str, list[Outcome]] = defaultdict(list)
    for attempt in history.of(Tried):
        tried[attempt.value].append(attempt.outcome)
    found = {event.value: event for event in history.of(Found)}
    return tuple(
        f"{value} is in {event.topic} but was {'refused' if tried[value] else 'never sent'}"
        for value, event in found.items()
        if all(outcome is Outcome.REFUSED for outcome in tried[value])
    )


def _location(found: Found) -> Location:
    return found.topic, found.broker, found.queue_id, found.offset


def _describe_location(location: Location) -> str:
    topic, broker, queue_id, offset = location
    return f"queue {queue_id} of {topic} {broker} offset {offset}"


CHECKERS = (moved, gaps, unexpected_messages)
"""The checkers that apply to every topic."""
