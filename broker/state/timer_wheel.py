"""In which queue a delayed message waits: one queue for each delay level, and a timing wheel.

Messages of one delay level wait equally long, so their queue (of `SCHEDULE_TOPIC`) is in the order
in which they are due. Messages for any other time wait in a wheel (`TIMER_TOPIC`), as in *Hashed
and Hierarchical Timing Wheels* (Varghese and Lauck, 1987), whose slots are queues:

    ring 0    512 slots of 50 ms     for up to 20 s ahead: due at its very time
    ring 1    256 slots of 12.8 s    for up to 51 min ahead: due 2 s before its slot begins
    ring 2     32 slots of 30 min    for any later time; due after 12 h at the latest

A message that is due in ring 1 or 2 moves to the ring and slot for the time that is left. So it is
written again once or twice, and once every 12 hours.

Invariants: no message waits longer than half a day in one slot, so the log need not be kept longer
for it. A ring is never filled to its end: if the clock of a new leader is behind, its messages do
not end up behind those of the next revolution.

**Source**: RocketMQ's `MessageStoreConfig.java` for the levels,
docs/development/protocol/transactions-delays-pop.md.
"""

from typing import Final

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
"""How long each level waits: level 1 first."""

WAITING_TOPICS: Final = frozenset({names.SCHEDULE_TOPIC, names.TIMER_TOPIC})

EARLY_MS: Final = 2_000
"""How long before its slot begins a message leaves an outer ring."""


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

FURTHEST_MS: Final = 100 * 366 * 86_400_000
"""How far ahead a delivery time may be: a century; later times are mistakes in the unit."""


@frozen
class WaitingQueue:
    """Where a message waits, and until when."""

    topic: str
    queue_id: int
    due_ms: int


def is_exact(topic: str, queue_id: int) -> bool:
    """Whether messages of this queue are delivered at their exact times: a slot of ring 0."""
    return topic == names.TIMER_TOPIC and queue_id < _RINGS[0].slots


def longest_wait_ms(topic: str, queue_id: int) -> int:
    """How long after it was stored in this waiting queue a message is due at the latest."""
    if topic == names.SCHEDULE_TOPIC:
        return LEVELS_MS[min(queue_id, len(LEVELS_MS) - 1)]
    return next(ring.ahead_ms for ring in reversed(_RINGS) if queue_id >= ring.first_queue)


def at_level(level: int, now_ms: int) -> WaitingQueue:
    """Where a message of a delay level (from 1) waits; the last level stands for higher ones."""
    level = min(level, len(LEVELS_MS))
    return WaitingQueue(names.SCHEDULE_TOPIC, level - 1, now_ms + LEVELS_MS[level - 1])


def until(deliver_ms: int, now_ms: int) -> WaitingQueue:
    """Where a message for this time waits. A slot of an outer ring may be due at once."""
    for ring in _RINGS:
        if deliver_ms - now_ms < ring.ahead_ms:
            break
    else:
        ring = _RINGS[-1]
        deliver_ms = now_ms + ring.ahead_ms
    slot = deliver_ms // ring.slot_ms
    due_ms = deliver_ms if ring is _RINGS[0] else slot * ring.slot_ms - EARLY_MS
    return WaitingQueue(names.TIMER_TOPIC, ring.first_queue + slot % ring.slots, due_ms)
