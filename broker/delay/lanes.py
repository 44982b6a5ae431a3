"""Chooses a topic's lane of the timing wheel, and lets the lanes take turns.

Invariant: Only the common lane is used until every member orders it with the other lanes, and until
the timer topic has their queues.

See also: `state.timer_wheel` defines the lanes, and docs/decisions/delayed-message-storage.md
explains them.
"""

from collections.abc import Iterator

from attrs import define, field

from dledger_py.broker.leadership.scheduler import DueList
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.names import TIMER_TOPIC
from dledger_py.broker.state.timer_wheel import (
    COMMON_LANE,
    QUEUES_WITH_LANES,
    lane_of_queue,
    lane_of_topic,
)

Queue = tuple[str, int]


def timer_lane(state: ReplicatedState, topic: str) -> int:
    """Return the lane for a new timer whose destination is this topic."""
    wheel = state.topics.get(TIMER_TOPIC)
    has_lanes = wheel is not None and wheel.queues >= QUEUES_WITH_LANES
    return lane_of_topic(topic) if has_lanes else COMMON_LANE


def may_share_topics(one: Queue, other: Queue) -> bool:
    """Check whether both queues are slots of the wheel that can hold timers of the same topic."""
    lanes = lane_of_queue(*one), lane_of_queue(*other)
    return None not in lanes and (lanes[0] == lanes[1] or COMMON_LANE in lanes)


@define(eq=False)
class DueLanes(DueList[Queue]):
    """A list of due delay queues that is divided by lane."""

    _lanes: dict[int | None, DueList[Queue]] = field(factory=dict, init=False)
    """The lanes that are not empty, in the order of their turns. None stands for the levels."""

    def __len__(self) -> int:
        return sum(map(len, self._lanes.values()))

    def __bool__(self) -> bool:
        return bool(self._lanes)

    def __contains__(self, key: Queue) -> bool:
        return key in self._lanes.get(lane_of_queue(*key), ())

    def add(self, key: Queue, due_ms: int) -> bool:
        lane = lane_of_queue(*key)
        if lane not in self._lanes:
            self._lanes[lane] = DueList()
        return self._lanes[lane].add(key, due_ms)

    def first(self) -> tuple[int, Queue]:
        return min(self.heads())

    def heads(self) -> Iterator[tuple[int, Queue]]:
        """Yield each lane's earliest due time and its queue, in the order of the lanes' turns."""
        return (queues.first() for queues in self._lanes.values())

    def pop_due(self, now_ms: int) -> Queue | None:
        if not self or self.first()[0] > now_ms:
            return None
        return self.pop_head(self.first()[1])

    def pop_head(self, head: Queue) -> Queue:
        """Remove and return one of the `heads`. All other lanes then have their turns first."""
        lane = lane_of_queue(*head)
        queues = self._lanes.pop(lane)
        queues.pop_due(queues.first()[0])
        if queues:
            self._lanes[lane] = queues
        return head

    def clear(self) -> None:
        self._lanes.clear()
