"""Detects backlogs that contain only one message group, from which a fair pop is a plain pop.

This keeps topics without message groups off the keyed selection, which decodes every message.
"""

from contextlib import suppress
from typing import Final, NamedTuple

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.pop.key_scan import SKIP_STEP
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.remoting.wire.properties import SHARDING_KEY

STRETCHES_MAX: Final = 10_000
"""The number of remembered stretches. At this limit, the backlogs are examined again."""


class _Stretch(NamedTuple):
    offsets: range
    group: bytes
    """The message group of all the messages at these offsets."""


@define(eq=False)
class SingleKeys:
    """Remembers how far each backlog has one message group, so that it is examined only once."""

    _stretches: dict[GroupQueue, _Stretch] = field(factory=dict, init=False)

    def has_one_key(
        self, broker: BrokerContext, group_queue: GroupQueue, first: int, end: int
    ) -> bool:
        """Examine one more step of a backlog, and check that no second key has been found.

        The result is False if the next records are not in the page cache.
        """
        _group, topic, queue_id = group_queue
        with suppress(BlockingIOError, ArchiveUnavailable):
            stretch = self._stretches.get(group_queue)
            if stretch is None or first not in stretch.offsets:
                units = broker.queues.range(topic, queue_id, first, 1)
                properties = next(broker.reader.read_properties(units, expected=1, nowait=True), {})
                stretch = _Stretch(range(first, first), properties.get(SHARDING_KEY, "").encode())
            if len(self._stretches) >= STRETCHES_MAX:
                self._stretches.clear()
            # The first count may also end at a limit, so only the second reveals another key.
            for count in (SKIP_STEP, 1):
                if stretch.offsets.stop >= end:
                    break
                units = broker.queues.range(topic, queue_id, stretch.offsets.stop, count)
                if not (found := broker.reader.count_leading(units, SHARDING_KEY, {stretch.group})):
                    return False
                offsets = range(stretch.offsets.start, units.offsets[found - 1] + 1)
                stretch = self._stretches[group_queue] = _Stretch(offsets, stretch.group)
            return True
        return False
