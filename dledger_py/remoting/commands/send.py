"""The requests that send and recall messages.

Four request codes share the class `SendMessage`. SEND_MESSAGE uses full field names, whereas the
others use single letters. SEND_ONCE is a send with an idempotency key. It has its own code so that
a broker without this feature rejects the message, instead of ignoring the key.
"""

from typing import Final

from attrs import define, frozen
from msgspec.json import encode as json_encode

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Reply, Request, add_variant, wire

IDEMPOTENCY_WINDOW_MS: Final = 3_600_000
"""How long a broker group remembers an idempotency key. A change requires a new feature level."""


@frozen(kw_only=True)
class SendReply(Reply):
    """Reports where a message was stored.

    The fields are set for SUCCESS, FLUSH_DISK_TIMEOUT, SLAVE_NOT_AVAILABLE and FLUSH_SLAVE_TIMEOUT.
    `msg_id` is the offset message id, or a comma-separated list of them for a batch.
    `transaction_id` is the UNIQ_KEY. If `trace_on` is absent, the Java client enables tracing and
    the Go client disables it.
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
    """Store a message or a batch of messages. The request body is the message body or the encoded
    batch. Code 10.

    This class is not frozen, because an instance is created for every message and a frozen class
    takes 0.8 µs longer to instantiate.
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


SHORT_FIELD_NAMES: Final = {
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
add_variant(SendMessage, RequestCode.SEND_MESSAGE_V2, **SHORT_FIELD_NAMES)
add_variant(SendMessage, RequestCode.SEND_BATCH_MESSAGE, {"batch": True}, **SHORT_FIELD_NAMES)
add_variant(SendMessage, RequestCode.SEND_ONCE, **SHORT_FIELD_NAMES)


@frozen(kw_only=True)
class RecallReply(Reply):
    """Contains the unique id of the recalled message."""

    msg_id: str


@frozen(kw_only=True)
class RecallMessage(Request[RecallReply]):
    """Cancel the delivery of a timed message, using the recall handle from the send response. Code
    370.
    """

    code = RequestCode.RECALL_MESSAGE
    topic: str
    recall_handle: str
    producer_group: str | None = None
    broker_name: str | None = wire("bname", default=None)


@frozen(kw_only=True)
class DeliveryTimesReply(Reply):
    times_ms: str = ""
    """The delivery times, separated by spaces."""


@frozen(kw_only=True)
class GetDeliveryTimes(Request[DeliveryTimesReply]):
    """Get the delivery times of a timed message's copies that are not recalled. Code 59191."""

    code = RequestCode.GET_DELIVERY_TIMES
    topic: str
    unique_id: str


def send_reply_template(region: str, trace_on: bool) -> bytes:
    """Return the constant part of a send response, as a template for `render_send_reply`."""
    head = b'{"MSG_REGION":%b,"TRACE_ON":"%b","msgId":"' % (
        json_encode(region),
        b"true" if trace_on else b"false",
    )
    # The region becomes part of a %-format template, so percent signs must be escaped.
    return head.replace(b"%", b"%%") + b'%b","queueId":"%d","queueOffset":"%d","transactionId":%b}'


def render_send_reply(
    template: bytes,
    msg_id: bytes,
    queue_id: int,
    queue_offset: int,
    transaction_id: str,
    recall_handle: str | None = None,
) -> bytes:
    """Render the fields of a `SendReply` as JSON, for `Response(rendered=…)`.

    This takes 0.4 µs, compared with 2 µs for the generic encoder. The transaction id comes from the
    client and is escaped. `msg_id` needs no escaping, because the broker generates it as ASCII.
    """
    last_values = json_encode(transaction_id)
    if recall_handle is not None:
        last_values += b',"recallHandle":' + json_encode(recall_handle)
    return template % (msg_id, queue_id, queue_offset, last_values)


def with_recall_handle(unique_id: str, recall_handle: str) -> str:
    """Return the text that fills the unique id's place in `send_response_template`, if the response
    also has a recall handle. Neither value is escaped.
    """
    return f'{unique_id}","recallHandle":"{recall_handle}'


def send_response_template(region: str, trace_on: bool, store_host: bytes) -> bytes:
    """Return the fields of a send response as a %-format template.

    The template's arguments are the offset message ids, the queue id, the queue offset and the
    unique id. The host part of the first offset message id is already in the template. The unique
    id is not escaped.
    """
    template = send_reply_template(region, trace_on)
    msg_id, placeholder = f"{store_host.hex().upper()}%s".encode(), b"%b"
    start, end = template.index(placeholder), template.rindex(placeholder)
    return template[:start] + msg_id + template[start + 2 : end] + b'"%s"' + template[end + 2 :]
