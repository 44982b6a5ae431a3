"""Translates a pop from lite topics into the ordered pop that serves it."""

from attrs import frozen

from dledger_py.remoting.commands.lite import PopLiteMessage
from dledger_py.remoting.commands.pop import ANY_QUEUE, Notification, PeekMessage, PopMessage


@frozen(kw_only=True)
class LitePop(PopMessage):
    """An ordered pop from a client's lite topics. `topic` is their parent."""

    client_id: str


def as_lite_pop(request: PopLiteMessage) -> LitePop:
    """Return the ordered pop that is equivalent to the request."""
    return LitePop(
        client_id=request.client_id,
        consumer_group=request.consumer_group,
        topic=request.topic,
        queue_id=ANY_QUEUE,
        max_msg_nums=request.max_msg_num,
        invisible_time=request.invisible_time,
        poll_time=request.poll_time,
        order=True,
        attempt_id=request.attempt_id,
        one_queue=request.one_queue,
        hold_time=request.hold_time,
        sequence_id=request.sequence_id,
        sequence_number=request.sequence_number,
        unanswered=request.unanswered,
    )


def lite_client_id(request: PopMessage | PeekMessage | Notification) -> str | None:
    """Return the client whose lite topics the request is for, or None for an ordinary request."""
    if isinstance(request, LitePop):
        return request.client_id
    return request.lite_client_id if isinstance(request, Notification) else None
