"""Assigns each delayed message to a queue: a delay level's queue or a timing wheel slot.

All messages with the same delay level wait for the same length of time, so their queue in
`SCHEDULE_TOPIC` is ordered by due time. Messages with an arbitrary delivery time wait in a timing
wheel, as described in *Hashed and Hierarchical Timing Wheels* (Varghese and Lauck, 1987). The
wheel's slots are the queues of `TIMER_TOPIC`:

    ring 0    512 slots of 50 ms     up to 20 s ahead; due at the exact delivery time
    ring 1    256 slots of 12.8 s    up to 51 min ahead; due 2 s before the slot starts
    ring 2     32 slots of 30 min    any later time; due after at most 12 h

When a message in ring 1 or 2 is due, it moves to the ring and slot for its remaining delay. A
long-delayed message is therefore rewritten once or twice, plus once for every 12 hours of delay.

The topic has 13 such wheels, called *lanes*, so that a flood of timers delays only its own lane. A
hash of the destination topic selects the lane:

    lane 0          the common lane, for all timers below feature level 7, and imported ones
    lanes 1 to 8    ordinary topics
    lanes 9 to 12   retry topics

Invariants: No message stays in one slot for more than 12 hours, so a delayed message never blocks
log trimming for longer than that. Some slots of each ring are left unused. Without this gap, a new
leader with a slow clock could put a message behind others that are not due until the ring's next
revolution. The order of a topic's timers depends on `lane_of_topic`, which must never change.

**Source**: RocketMQ's `MessageStoreConfig.java` for the delay levels, and
docs/internals/protocol/transactions-delays-pop.md.
"""

from typing import Final, NamedTuple
from zlib import crc32

from attrs import frozen

from dledger_py.broker.state import names

LEVELS_MS: Final = tuple(
    1000 * seconds
    for seconds in (
        *(1, 5, 10, 30),
        *(60 * minutes for minutes in (1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 20, 30)),
        *(3600, 7200),
    )
)
"""The delay of each level, starting with level 1."""

DELAY_TOPICS: Final = frozenset({names.SCHEDULE_TOPIC, names.TIMER_TOPIC})

LEAD_TIME_MS: Final = 2_000
"""A message leaves an outer ring this long before its slot starts."""


@frozen
class _Ring:
    first_queue: int
    slots: int
    slot_ms: int
    ahead_ms: int


_RINGS: Final = (
    _Ring(0, 512, 50, 20_000),
    _Ring(512, 256, 12_800, 51 * 60_000),
    _Ring(768, 32, 30 * 60_000, 12 * 3_600_000),
)
WHEEL_QUEUES: Final = sum(ring.slots for ring in _RINGS)
"""The number of queues in one lane."""

COMMON_LANE: Final = 0
_TOPIC_LANES: Final = range(1, 9)
_RETRY_LANES: Final = range(9, 13)
QUEUES_WITH_LANES: Final = _RETRY_LANES.stop * WHEEL_QUEUES

DELAY_MAX_MS: Final = 100 * 366 * 86_400_000
"""The maximum delay, which is one century. Anything longer suggests a wrong time unit."""


class DelayQueue(NamedTuple):
    """A message's delay queue and its due time in that queue."""

    topic: str
    queue_id: int
    due_ms: int


def lane_of_topic(topic: str) -> int:
    """Return a destination topic's own lane. `delay.lanes` decides whether it may be used."""
    lanes = _RETRY_LANES if names.is_retry_topic(topic) else _TOPIC_LANES
    return lanes[crc32(topic.encode()) % len(lanes)]


def lane_of_queue(topic: str, queue_id: int) -> int | None:
    """Return the lane of a delay queue, or None for the queue of a delay level."""
    return queue_id // WHEEL_QUEUES if topic == names.TIMER_TOPIC else None


def is_exact_slot(topic: str, queue_id: int) -> bool:
    """Check whether the queue is a slot of ring 0, whose messages are due at their exact times."""
    return topic == names.TIMER_TOPIC and queue_id % WHEEL_QUEUES < _RINGS[0].slots


def longest_wait_ms(topic: str, queue_id: int) -> int:
    """Return the longest time that a message can wait in this delay queue."""
    if topic == names.SCHEDULE_TOPIC:
        return LEVELS_MS[min(queue_id, len(LEVELS_MS) - 1)]
    return _ring_of(queue_id).ahead_ms


def earliest_delivery_ms(queue_id: int, stored_ms: int) -> int:
    """Return the earliest delivery time of a message that entered this slot after `stored_ms`."""
    ring = _ring_of(queue_id)
    slot = stored_ms // ring.slot_ms
    return (slot + (queue_id % WHEEL_QUEUES - ring.first_queue - slot) % ring.slots) * ring.slot_ms


def slots_after(queue_id: int | None, deliver_ms: int, lane: int) -> list[int]:
    """Return the slots of a lane to which a timer can move from this slot, or from none.

    The slots for its delivery time come first, from the outermost ring inwards.
    """
    rings = _RINGS if queue_id is None else _RINGS[: _RINGS.index(_ring_of(queue_id)) + 1]
    slots = [ring.first_queue + deliver_ms // ring.slot_ms % ring.slots for ring in reversed(rings)]
    if queue_id is not None and rings == _RINGS:  # A distant timer can wait in any outer slot.
        slots += range(_RINGS[-1].first_queue, WHEEL_QUEUES)
    return [lane * WHEEL_QUEUES + slot for slot in dict.fromkeys(slots)]


def _ring_of(queue_id: int) -> _Ring:
    return next(ring for ring in reversed(_RINGS) if queue_id % WHEEL_QUEUES >= ring.first_queue)


def queue_for_level(level: int, now_ms: int) -> DelayQueue:
    """Return the delay queue for a delay level.

    Levels start at 1. A level above the highest one is treated as the highest.
    """
    level = min(level, len(LEVELS_MS))
    return DelayQueue(names.SCHEDULE_TOPIC, level - 1, now_ms + LEVELS_MS[level - 1])


def queue_for_time(deliver_ms: int, now_ms: int, lane: int = COMMON_LANE) -> DelayQueue:
    """Return the delay queue for a delivery time. In ring 1 or 2, the due time may have passed."""
    for ring in _RINGS:
        if deliver_ms - now_ms < ring.ahead_ms:
            break
    else:
        ring = _RINGS[-1]
        deliver_ms = now_ms + ring.ahead_ms
    slot = deliver_ms // ring.slot_ms
    due_ms = deliver_ms if ring is _RINGS[0] else slot * ring.slot_ms - LEAD_TIME_MS
    queue_id = lane * WHEEL_QUEUES + ring.first_queue + slot % ring.slots
    return DelayQueue(names.TIMER_TOPIC, queue_id, due_ms)
