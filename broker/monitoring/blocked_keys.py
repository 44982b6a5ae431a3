"""Finds the ordered messages that have kept their queues stuck, as a part of the lag survey.

Only the oldest unfinished message of each queue or lite topic is considered, so the cost does not
depend on the number of keys.
"""

from collections import defaultdict
from collections.abc import Iterable
from heapq import nlargest
from operator import attrgetter
from typing import Final

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.monitoring.blocked_keys import BlockedKey, BlockedKeysReport
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.lite import lite_queue_name

KEYS_MAX: Final = 20
KEYS_PER_GROUP_MAX: Final = 3
"""These limits keep the statistics small, and prevent one group from hiding the others."""

_LiteMessage = tuple[GroupQueue, int]


@define(eq=False)
class BlockedKeySurvey:
    """Collects the results of one survey at a time."""

    _by_group: dict[str, list[BlockedKey]] = field(factory=lambda: defaultdict(list))
    _count: int = 0
    _lite_since_ms: dict[_LiteMessage, int] = field(factory=dict)
    _earlier_lite_since_ms: dict[_LiteMessage, int] = field(factory=dict)

    def add(
        self, broker: BrokerContext, group_queue: GroupQueue, offset: int, since_ms: int
    ) -> None:
        """Record a queue whose group has been at *offset* since the monotonic time *since_ms*."""
        if (blocked_s := _blocked_s(broker, since_ms)) is None:
            return
        queue, lock = broker.state.pops.get(group_queue), broker.state.locks.get(*group_queue)
        if queue is not None and not queue.order.is_undelivered:
            offset, blocks_queue = next(iter(queue.order.held)), not queue.order.by_key
        elif lock is not None and broker.now_ms() < lock.until_ms:
            blocks_queue = True
        else:
            return
        self._keep(BlockedKey(*group_queue, offset, blocked_s, blocks_queue=blocks_queue))

    async def add_lite_topics(self, broker: BrokerContext, group: str, parent: str) -> None:
        """Record the lite topics whose first unfinished message has not changed for long."""
        pops, prefix, yielder = broker.state.pops, lite_queue_name(parent, ""), Yielder()
        for group_queue in pops.queues_of_group(group):
            await yielder.step()
            queue, stored_name = pops.get(group_queue), group_queue[1]
            if queue is None or not queue.order.held or not stored_name.startswith(prefix):
                continue
            offset = next(iter(queue.order.held))
            since_ms = self._earlier_lite_since_ms.get((group_queue, offset), broker.monotonic_ms())
            self._lite_since_ms[group_queue, offset] = since_ms
            if (blocked_s := _blocked_s(broker, since_ms)) is not None:
                name = stored_name.removeprefix(prefix)
                self._keep(BlockedKey(group, parent, 0, offset, blocked_s, lite_topic=name))

    def finish(self) -> BlockedKeysReport:
        """Return the results, and prepare for the next survey."""
        keys = _longest(KEYS_MAX, (key for keys in self._by_group.values() for key in keys))
        report = BlockedKeysReport(keys=tuple(keys), has_more=self._count > len(keys))
        self._by_group.clear()
        self._count, self._earlier_lite_since_ms, self._lite_since_ms = 0, self._lite_since_ms, {}
        return report

    def _keep(self, key: BlockedKey) -> None:
        self._count += 1
        self._by_group[key.group] = _longest(KEYS_PER_GROUP_MAX, [*self._by_group[key.group], key])


def _blocked_s(broker: BrokerContext, since_ms: int) -> int | None:
    """Return the time since *since_ms*, or None if it is too short to be reported."""
    blocked_s = (broker.monotonic_ms() - since_ms) // 1000
    return blocked_s if blocked_s >= broker.config.metrics.consumer_stuck_s else None


def _longest(count: int, keys: Iterable[BlockedKey]) -> list[BlockedKey]:
    return nlargest(count, keys, key=attrgetter("blocked_s"))
