"""Recognises the messages that a pop must leave for the other consumers of its group.

See also: `setting_aside` handles them for unordered pops, and `keyed_selection` for keyed ones.
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping
from typing import Final, Self

from attrs import frozen

from dledger_py.broker.clients.tags_in_force import IN_FORCE_MS
from dledger_py.broker.formats import UNIT_TAGS_CODE
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.broker.store.units import Units
from dledger_py.remoting.wire.message import tags_code

WINDOW: Final = 512
"""How many index entries are read at a time."""


@frozen
class OtherTags:
    """The tags that are in force for a group, but that one pop does not subscribe to."""

    _own_codes: frozenset[int]
    _absences_ms: Mapping[int | None, int]
    """How long each tag code has had no subscriber. The key None stands for all tags."""

    @classmethod
    def of(cls, own_tags: Iterable[str], until_ms: Mapping[str, int], now_ms: int) -> Self:
        """Build an instance from the time until which each tag is in force."""
        all_until_ms = until_ms.get("*", 0)
        absences_ms = {
            None if tag == "*" else tags_code(tag): max(
                0, now_ms + IN_FORCE_MS - max(tag_until_ms, all_until_ms)
            )
            for tag, tag_until_ms in until_ms.items()
            if tag_until_ms > now_ms
        }
        return cls(frozenset(map(tags_code, own_tags)), absences_ms)

    def absence_ms(self, units: Units, index: int) -> int | None:
        """Return how long a message's consumers have been absent, or None if it needs no other."""
        (code,) = UNIT_TAGS_CODE.unpack_from(units.data, index * UNIT_TAGS_CODE.size)
        if code in self._own_codes:
            return None
        return self._absences_ms.get(code, self._absences_ms.get(None))

    def among(
        self, queues: ConsumeQueues, topic: str, queue_id: int, offsets: Iterable[int]
    ) -> set[int]:
        """Return the offsets of other consumers' messages. **Raises** `ArchiveUnavailable`."""
        found, units = set(), None
        for offset in sorted(offsets):
            if units is None or offset >= units.next_offset:
                units = queues.range(topic, queue_id, offset, WINDOW)
            index = bisect_left(units.offsets, offset)
            exists = index < len(units) and units.offsets[index] == offset
            if exists and self.absence_ms(units, index) is not None:
                found.add(offset)
        return found
