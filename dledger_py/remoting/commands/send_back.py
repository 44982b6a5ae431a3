"""The request with which a consumer returns a message after failing to process it."""

from attrs import frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Request, wire


@frozen(kw_only=True)
class SendBack(Request[None]):
    """Redeliver a message to a consumer group later, or move it to the group's dead-letter topic.
    Code 36.

    `offset` is the log position of the consumed message.
    """

    code = RequestCode.CONSUMER_SEND_MSG_BACK
    offset: int
    group: str
    delay_level: Int32
    """The delay level of the retry. A negative value moves the message to the dead-letter topic,
    and 0 selects a delay that grows with the number of retries.
    """
    origin_msg_id: str | None = None
    origin_topic: str | None = None
    unit_mode: bool = False
    max_reconsume_times: Int32 | None = None
    broker_name: str | None = wire("bname", default=None)
    reason: str | None = None
    """Why the attempt failed. This extension is stored in the property `DEAD_LETTER_REASON` of a
    dead letter, or in the property `__LAST_ERROR` of a retry.
    """
    traceback: str | None = None
    """This extension is stored in the property `DEAD_LETTER_TRACEBACK` of a dead letter."""
    request_id: int | None = None
    """This extension is the same in each repetition of a request, so that one copy is stored."""
    is_release: bool | None = None
    """With this extension, the message has not failed, so its retry counts no attempt."""
