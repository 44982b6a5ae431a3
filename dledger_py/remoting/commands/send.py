"""Sending messages: one class, three codes.

SEND_MESSAGE has whole field names; SEND_MESSAGE_V2 and SEND_BATCH_MESSAGE have single letters.
"""

from typing import Final

from attrs import define, frozen
from msgspec.json import encode as json_encode

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Reply, Request, spelled, wire


@frozen(kw_only=True)
class SendReply(Reply):
    """Where the message was stored. Filled for the codes 0, 10, 11 and 12 alike.

    `msg_id` is the offset message id, for a batch all of them joined by commas; `transaction_id` is
    the UNIQ_KEY. `trace_on` absent means on for Java and off for Go.
    """

    msg_id: str
    queue_id: Int32
    queue_offset: int
    transaction_id: str | None = None
    batch_uniq_id: str | None = None
    recall_handle: str | None = None
    msg_region: str | None = wire("MSG_REGION", default=None)
    trace_on: bool | None = wire("TRACE_ON", default=None)


@define(kw_only=True)
class SendMessage(Request[SendReply]):
    """Store one message, or a batch of them; body: the message's, or a batch body. Code 10.

    Not frozen: it is made once per message, and freezing costs 0.8 µs.
    """

    code = RequestCode.SEND_MESSAGE
    producer_group: str
    topic: str
    queue_id: Int32
    default_topic: str = ""
    default_topic_queue_nums: Int32 = 4
    sys_flag: Int32 = 0
    born_timestamp: int = 0
    flag: Int32 = 0
    properties: str = ""
    reconsume_times: Int32 = 0
    unit_mode: bool = False
    batch: bool = False
    max_reconsume_times: Int32 | None = None
    broker_name: str | None = wire("bname", default=None)


LETTERS: Final = {
    "a": "producer_group",
    "b": "topic",
    "c": "default_topic",
    "d": "default_topic_queue_nums",
    "e": "queue_id",
    "f": "sys_flag",
    "g": "born_timestamp",
    "h": "flag",
    "i": "properties",
    "j": "reconsume_times",
    "k": "unit_mode",
    "l": "max_reconsume_times",
    "m": "batch",
    "n": "broker_name",
}
spelled(SendMessage, RequestCode.SEND_MESSAGE_V2, **LETTERS)
spelled(SendMessage, RequestCode.SEND_BATCH_MESSAGE, {"batch": True}, **LETTERS)


@frozen(kw_only=True)
class RecallReply(Reply):
    """The unique id of the message that will not be delivered."""

    msg_id: str


@frozen(kw_only=True)
class RecallMessage(Request[RecallReply]):
    """Do not deliver a timed message; the handle came with the answer to its send. Code 370."""

    code = RequestCode.RECALL_MESSAGE
    topic: str
    recall_handle: str
    producer_group: str | None = None
    broker_name: str | None = wire("bname", default=None)


def send_reply_template(region: str, trace_on: bool) -> bytes:
    """The constant part of the answers to sends, for `render_send_reply`."""
    head = b'{"MSG_REGION":%b,"TRACE_ON":"%b","msgId":"' % (
        json_encode(region),
        b"true" if trace_on else b"false",
    )
    # The region is text of ours that ends up in a %-template.
    return head.replace(b"%", b"%%") + b'%b","queueId":"%d","queueOffset":"%d","transactionId":%b}'


def render_send_reply(
    template: bytes, msg_id: bytes, queue_id: int, queue_offset: int, transaction_id: str
) -> bytes:
    """The fields of a SendReply as JSON, for `Answer(rendered=…)`: 0.4 µs instead of 2.

    `msg_id` is ASCII made by this broker and is not escaped; the transaction id came from the
    client.
    """
    return template % (msg_id, queue_id, queue_offset, json_encode(transaction_id))


def plain_answer_fields(region: str, trace_on: bool, store_host: bytes) -> bytes:
    """The fields of the answer to a send, as a %-template of the ids without the first one's host,
    queue id, queue offset and unique id. The unique id is not escaped."""
    template = send_reply_template(region, trace_on)
    msg_id, rest = f"{store_host.hex().upper()}%s".encode(), b"%b"
    at, end = template.index(rest), template.rindex(rest)
    return template[:at] + msg_id + template[at + 2 : end] + b'"%s"' + template[end + 2 :]
