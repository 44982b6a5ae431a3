"""The requests that change a topic's queues without reordering. They are extensions to RocketMQ.

See also: `admin.queues.ordered_resize` decides the steps.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Final

from attrs import Factory, frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Request

PAUSED_KEY: Final = "pausedTopics"
"""The runtime statistic that names the first paused topics, separated by commas."""


class Phase(IntEnum):
    """The phases of a resize. Sends are paused in the first three."""

    DRAINING = 1
    PUBLISHING = 2
    RESTORING = 3
    """The new list was published, and the old one is being published again."""
    CANCELLED = 4
    """The new list was never published."""
    RESTORED = 5
    FINISHED = 6

    @property
    def is_paused(self) -> bool:
        return self <= Phase.RESTORING


@frozen(kw_only=True, order=True)
class Resize:
    """The latest step of a topic's latest resize. The default stands for no resize."""

    version: Int32 = 0
    """Counts the steps of all resizes of the topic."""
    phase: Phase = Phase.FINISHED
    before: str = ""
    """The old queue list, in the form of `queue_lists`."""
    after: str = ""


@frozen(kw_only=True)
class StepResize(Request[None]):
    """Record a step of a resize, unless a later one is known. The request body is a `Resize`.
    Code 59225.
    """

    code = RequestCode.STEP_RESIZE
    topic: str
    read_queue_nums: Int32
    write_queue_nums: Int32


@frozen(kw_only=True)
class GetResize(Request[None]):
    """Get a topic's latest resize. The response body is a `ResizeStatus`. Code 59226."""

    code = RequestCode.GET_RESIZE
    topic: str


@frozen(kw_only=True)
class ResizeStatus:
    """A topic in one broker group, and what it has yet to deliver there."""

    resize: Resize = Resize()
    read_queues: int = 0
    listed_queues: int = 0
    unread_queues: int = 0
    """The number of read queues that must remain, because the topic has no consumer group yet."""
    half_messages: int = 0
    """An upper bound on the topic's open transactions."""
    delayed: int | None = 0
    """None if the broker has found none so far, but has not read all delayed messages yet."""
    lags: Mapping[str, int] = Factory(dict)
    """The unfinished messages of each consumer group, including those in flight."""
    stopped: tuple[str, ...] = ()
    broadcasting: tuple[str, ...] = ()
    """The running consumer groups that keep their own offsets. They are not in `lags`."""
