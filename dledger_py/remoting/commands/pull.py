"""The pull request, which reads messages from one queue and can wait for new messages."""

from typing import Final

from attrs import define

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Reply, Request, add_variant

# The bits in the `sys_flag` of a pull request.
COMMITS_OFFSET: Final = 1
MAY_SUSPEND: Final = 2
CARRIES_SUBSCRIPTION: Final = 4


@define(kw_only=True)
class PullReply(Reply):
    """The response to a pull, with the next offset to read. The body contains the stored messages.

    The first four fields are always set. The Java client unboxes them without a null check, so a
    missing field causes a NullPointerException and a pause of 3 s.
    """

    next_begin_offset: int
    min_offset: int
    max_offset: int
    suggest_which_broker_id: int = 0
    offset_delta: int | None = None
    topic_sys_flag: Int32 | None = None
    group_sys_flag: Int32 | None = None
    forbidden_type: Int32 | None = None


@define(kw_only=True)
class PullMessage(Request[PullReply]):
    """Read up to `max_msg_nums` messages from a queue, optionally waiting for a message to arrive.
    Code 11, or 361 for a lite pull.
    """

    code = RequestCode.PULL_MESSAGE
    consumer_group: str
    topic: str
    queue_id: Int32
    queue_offset: int  # the first queue offset to read
    max_msg_nums: Int32
    sys_flag: Int32 = 0
    commit_offset: int = 0  # ignored unless COMMITS_OFFSET is set
    suspend_timeout_millis: int = 0  # how long the broker may suspend the request
    subscription: str | None = None
    sub_version: int = 0
    expression_type: str | None = None  # null and "" mean TAG
    max_msg_bytes: Int32 | None = None
    request_source: Int32 | None = None
    proxy_froward_client_id: str | None = None
    without_group: str | None = None
    """An extension of dledger-py. If it is not empty, the pull belongs to no consumer group.

    Brokers that do not know the field ignore it, and use `consumer_group`.
    """


add_variant(PullMessage, RequestCode.LITE_PULL_MESSAGE)
