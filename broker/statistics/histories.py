"""Counts the messages of each topic and consumer group over the last minute, hour and day.

The counts are stored in slots of ten seconds, ten minutes and one hour. A slot exists only if it
had traffic, and a topic or group is removed after a day without traffic. The counts cover only this
member's traffic since startup, and lag by up to one slot.
"""

from collections.abc import Iterator
from typing import Final

from attrs import define, field, frozen

from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.limits import ReachedLimits, Usage

SLOTS: Final = ((10, 6), (600, 6), (3600, 24))
"""The (slot length in seconds, number of slots) for the minute, the hour and the day."""

HISTORY_UPDATE_S: Final = SLOTS[0][0]

HISTORIES_MAX: Final = 100_000
"""The maximum number of topics, or (topic, group) pairs, to track.

The topics share the limit, and new keys beyond a topic's share are ignored. A history uses a few
hundred bytes, or 3 KB under constant traffic.
"""


@frozen(kw_only=True)
class TrafficWindows:
    """The number of messages in the last minute, hour and day."""

    minute: int = 0
    hour: int = 0
    day: int = 0


@define(eq=False)
class TrafficHistory:
    """The message count per time slot for one key.

    A slot's number is its start time divided by its length.
    """

    _counts: tuple[dict[int, int], ...] = field(factory=lambda: tuple({} for _ in SLOTS))

    def add(self, count: int, now_s: int) -> None:
        """Add `count` messages to the current slots."""
        for (slot_s, slots), counts in zip(SLOTS, self._counts, strict=True):
            current_slot = now_s // slot_s
            if current_slot not in counts:
                for old in [slot for slot in counts if slot <= current_slot - slots]:
                    del counts[old]
            counts[current_slot] = counts.get(current_slot, 0) + count

    def recent(self, now_s: int) -> TrafficWindows:
        """Return the traffic in the minute, hour and day up to `now_s`."""
        minute, hour, day = (
            sum(count for slot, count in counts.items() if slot > now_s // slot_s - slots)
            for (slot_s, slots), counts in zip(SLOTS, self._counts, strict=True)
        )
        return TrafficWindows(minute=minute, hour=hour, day=day)


@define(eq=False)
class TrafficHistories[KeyT]:
    """The traffic histories of many keys."""

    limits: ReachedLimits = field(factory=ReachedLimits)
    _usage: Usage[str] = field(factory=Usage)
    _by_key: IndexedDict[KeyT, TrafficHistory] = field(factory=IndexedDict)
    _last_sweep_hour: int = 0

    def add(self, key: KeyT, count: int, now_s: int) -> None:
        """Add `count` messages to the history of a key."""
        history = self._by_key.get(key)
        if history is None:
            if not self._usage.has_room(HISTORIES_MAX, _owner_of(key)):
                self.limits.record("traffic_histories", _owner_of(key))
                return
            self._usage.add(_owner_of(key))
            history = self._by_key[key] = TrafficHistory()
        history.add(count, now_s)

    def recent(self, key: KeyT, now_s: int) -> TrafficWindows | None:
        """Return the recent traffic of a key, or None if it has been idle for a day."""
        history = self._by_key.get(key)
        return history.recent(now_s) if history else None

    def sweep_steps(self, now_s: int) -> Iterator[None]:
        """Once per hour, remove the keys that have been idle for a day. Yield after each key."""
        hour = now_s // 3600
        if hour != self._last_sweep_hour:
            self._last_sweep_hour = hour
            for key, history in tuple(self._by_key.items()):
                if not history.recent(now_s).day and self._by_key.pop(key, None):
                    self._usage.add(_owner_of(key), -1)
                yield

    def forget(self, position: int, name: str) -> None:
        """Remove the histories whose key contains `name` at index `position`."""
        for key in self._by_key.remove_with(position, name):
            self._usage.add(_owner_of(key), -1)


def _owner_of(key: object) -> str:
    return f"topic {key[0] if isinstance(key, tuple) else key}"
