"""The requests that run, cancel, purge and discard jobs. They are extensions to RocketMQ.

See also: docs/guide/operations/jobs.md.
"""

from typing import Final

from attrs import frozen

from dledger_py.remoting.commands.offset_ranges import Ranges
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Reply, Request

RESENT_OFFSETS_MAX: Final = 64
"""The maximum number of offsets in one `MarkResent`. The broker may have to read each message."""

FURTHER_RANGES_MAX: Final = 500
"""The maximum number of ranges in a `FurtherRanges`. The broker counts them without yielding."""


@frozen(kw_only=True)
class EndedWait(Reply):
    """Describes the job that was run or cancelled, or that would be."""

    message_id: str = ""
    is_scheduled: bool = False
    """Whether the message was sent with a delay, so that the change affects all its readers."""


@frozen(kw_only=True)
class EndWait(Request[EndedWait]):
    """Deliver a waiting job immediately, or cancel it. Code 59180.

    The response code is `NO_MESSAGE` if the job is not waiting.
    """

    code = RequestCode.END_WAIT
    consumer_group: str = ""
    """The consumer group whose retry this is. A scheduled message needs none."""
    topic: str
    job_id: str
    cancel: bool
    check_only: bool = False


@frozen(kw_only=True)
class PurgeQueue(Request[None]):
    """Drop a consumer group's unfinished messages in a topic, including retries. Code 59181."""

    code = RequestCode.PURGE_QUEUE
    consumer_group: str
    topic: str
    scheduled: bool = False
    """Whether to drop the topic's scheduled messages too, for all consumer groups."""
    check_only: bool = False


@frozen(kw_only=True)
class Discarded(Reply):
    """The dead letters that were discarded, or that would be."""

    dead: int = 0
    resent: int = 0
    """How many further dead letters had already been resent."""
    end_offset: int = 0
    """The offset after the last of them."""
    further_ranges: int = 0
    """How many ranges of the request's body are included. Release 0.11 ignores the body."""


@frozen(kw_only=True)
class DiscardDeadLetters(Request[Discarded]):
    """Discard a range of the offsets of dead letters or expired transactions. The body is empty or
    a `FurtherRanges`. Code 59182.
    """

    code = RequestCode.DISCARD_DEAD_LETTERS
    topic: str
    queue_id: int
    first_offset: int = 0
    end_offset: int | None = None
    check_only: bool = False


@frozen(kw_only=True)
class FurtherRanges:
    """At most `FURTHER_RANGES_MAX` more ranges to discard, each as [first offset, end offset]."""

    ranges: Ranges = ()


@frozen(kw_only=True)
class MarkResent(Request[None]):
    """Record that dead letters have been resent. The body is a `ResentOffsets`. Code 59183."""

    code = RequestCode.MARK_RESENT
    consumer_group: str
    topic: str
    """The group's dead-letter topic."""
    queue_id: int


@frozen(kw_only=True)
class ResentOffsets:
    """At most `RESENT_OFFSETS_MAX` offsets."""

    offsets: tuple[int, ...] = ()


@frozen(kw_only=True)
class GetDeadLetterMarks(Request[None]):
    """Get the marks of a dead-letter queue. The response body is a `QueueMarks`. Code 59184."""

    code = RequestCode.GET_DEAD_LETTER_MARKS
    topic: str
    queue_id: int


@frozen(kw_only=True)
class QueueMarks:
    """What operators have done with the dead letters of one queue."""

    queue_id: int = 0
    handled: Ranges = ()
    """The offsets that were resent or discarded."""
    discarded: Ranges = ()
