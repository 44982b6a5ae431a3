"""Encodes sent messages as the records that are stored, and refuses those that are malformed.

Offsets stay blank, as only applying the entry assigns them. A delayed message is encoded for the
topic it waits in, a half message for the topic of half messages.

Source: docs/development/protocol/messages.md and topics-and-groups.md;
AbstractSendMessageProcessor.java.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

from attrs import define, field, frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.requested_delays import (
    Delay,
    RecallHandle,
    adopt_start_time,
    delay_for,
    delay_of,
    level_of,
)
from dledger_py.broker.delay.waiting_records import DESTINATION, Content, waiting_content
from dledger_py.broker.errors import IllegalMessage
from dledger_py.broker.produce import half_records
from dledger_py.broker.produce.fast_batches import SharedFields, fast_batch
from dledger_py.broker.produce.message_types import check_type, takes_all
from dledger_py.broker.produce.topic_checks import SendTarget
from dledger_py.broker.produce.unsupported_properties import check_supported
from dledger_py.broker.record_copies import fit_properties
from dledger_py.broker.state import names
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.client.produce.unique_ids import UniqueIds
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire import message as records
from dledger_py.remoting.wire import properties as props

REGION: Final = "DefaultRegion"  # drives client-side tracing; Java: absent TRACE_ON means on

# A batch of tiny messages grows many times over when each becomes a record of its own. RocketMQ
# limits the grown size by maxMessageSize; here it must fit one log entry, and not stall the loop.
BATCH_MESSAGES_MAX: Final = 16_384
BATCH_RECORDS_BYTES_MAX: Final = 7 * 1024 * 1024

NO_HALVES: Final = "a batch cannot hold transactional messages"

FROM_BROKER: Final = frozenset({props.POP_CK, props.MSG_REGION, props.TRACE_ON, props.CLUSTER})
"""Properties that a broker added and a consumer sends back: the first is the receipt of an earlier
delivery, the others are added again."""

DELAY_BYTES_MAX: Final = 64
"""What the commit of a delayed half message adds to its properties."""


def properties_of_broker(cluster_name: str) -> str:
    """What the broker adds to the properties of every message."""
    return props.encode(
        {
            props.MSG_REGION: REGION,
            props.TRACE_ON: "true",
            props.CLUSTER: cluster_name,  # request-reply depends on it
        }
    )


@frozen
class EncodedMessages:
    """The messages of one send, ready to be stored."""

    unique_id: str
    messages: Sequence[Message]
    recall_handle: str | None = None
    """Of a message with a delivery time of its own: what its producer may recall it by."""


@define(eq=False)
class MessageEncoder:
    """Makes records of the messages of a send."""

    broker: BrokerContext
    new_unique_id: Callable[[], str] = field(init=False)
    _added_properties: str = field(init=False)

    def __attrs_post_init__(self) -> None:
        broker = self.broker
        address, _port = records.unpack_host(broker.store_host)
        self.new_unique_id = UniqueIds(address, broker.environment.client).make
        self._added_properties = properties_of_broker(broker.config.cluster_name)

    def encode(
        self, request: SendMessage, target: SendTarget, body: bytes, born_host: bytes
    ) -> EncodedMessages:
        """Encode the single message or the batch that a request brings.

        **Raises** `IllegalMessage`, `TooManyHalfMessages`.
        """
        if request.batch:
            return self._batch(request, target, body, born_host)
        return self._single(request, target, body, born_host)

    def recall_handle(self, topic: str, deliver_ms: int, unique_id: str) -> str:
        """What the producer of a message with a delivery time of its own may recall it by."""
        return RecallHandle(
            topic=topic,
            broker_name=self.broker.config.broker_name,
            deliver_ms=deliver_ms,
            unique_id=unique_id,
        ).encode()

    def _normalise_delivery_time(self, properties: dict[str, str], *, is_resent: bool) -> bool:
        """Convert a delivery time to the broker's form, and return whether anything changed."""
        return not is_resent and adopt_start_time(properties)

    # --- single messages -----------------------------------------------------------------------

    def _single(
        self, request: SendMessage, target: SendTarget, body: bytes, born_host: bytes
    ) -> EncodedMessages:
        broker, config = self.broker, self.broker.config
        topic, queue_id = target.topic, target.queue_id
        text = request.properties
        parsed = props.decode(text)
        is_resent = _is_resent(topic.name, parsed)
        if not (names.is_retry_topic(topic.name) or names.is_dead_letter_topic(topic.name)):
            check_supported(parsed)
        if self._normalise_delivery_time(parsed, is_resent=is_resent):
            text = props.encode(parsed)
        if config.check_message_types:
            check_type(topic, parsed)
        half = self._is_half(request, parsed)
        delay = delay_for(topic.name, parsed, broker.now_ms(), config.delay_levels_ms)
        spare_bytes = 0
        if half:
            if delay is not None:  # the delay is valid, and begins with the commit
                delay, spare_bytes = None, DELAY_BYTES_MAX
            text = _without(text, half_records.OWN)
        if delay is not None:
            text = _without(text, DESTINATION | delay.added.keys())
        unique_id = parsed.get(props.UNIQ_KEY)
        if props.MSG_REGION in parsed or props.POP_CK in parsed:
            text = _without(text, FROM_BROKER)
        if text and not text.endswith("\x02"):
            text += "\x02"
        text += self._added_properties
        if unique_id is None:
            unique_id = self.new_unique_id()
            text += f"{props.UNIQ_KEY}\x01{unique_id}\x02"
        if half:
            text += half_records.added_properties(topic.name, queue_id, unique_id)
            topic, queue_id = half_records.HALF_TOPIC, 0
        if delay is not None:
            text += props.encode(
                {props.REAL_TOPIC: topic.name, props.REAL_QUEUE_ID: str(queue_id), **delay.added}
            )
        stored = text.encode()
        if len(stored) + spare_bytes > props.PROPERTIES_SIZE_MAX:
            fitted = self._fit(text, body, topic, delay) if is_resent and not half else None
            if fitted is None:
                raise IllegalMessage(
                    f"the properties are {len(stored)} bytes with those that the broker adds,"
                    f" at most {props.PROPERTIES_SIZE_MAX - spare_bytes} are allowed"
                )
            (stored, body), delay = fitted
        if delay is not None:
            waiting = delay.waiting
            at = (waiting.topic, waiting.queue_id)
            record = self._record(request, topic, at, request.flag, born_host, body, stored)
            handle = None
            if delay.deliver_ms is not None:
                handle = self.recall_handle(topic.name, delay.deliver_ms, unique_id)
            return EncodedMessages(unique_id, ((*at, waiting.due_ms, record),), handle)
        at = (topic.name, queue_id)
        record = self._record(request, topic, at, request.flag, born_host, body, stored)
        return EncodedMessages(unique_id, ((*at, _tag_code(parsed), record),))

    def _fit(
        self, text: str, body: bytes, topic: TopicConfig, delay: Delay | None
    ) -> tuple[Content, Delay | None] | None:
        """Fit a resent message whose properties have grown too large into a record; returns its
        content and its delay. None if it does not fit."""
        properties = props.decode(text)
        if delay is not None:
            if not names.is_retry_topic(topic.name):
                return None  # a new delay of its own: the sender can still shorten the message
            content = waiting_content(properties, body, self.broker.state.feature_level)
            if content is not None:
                return content, delay
        encoded = fit_properties(properties)  # a retry without its pause is better than none
        return None if encoded is None else (Content(encoded, body), None)

    def _is_half(self, request: SendMessage, properties: dict[str, str]) -> bool:
        """Whether the message is stored as a half message. **Raises** `IllegalMessage`,
        `TooManyHalfMessages`."""
        is_retry = names.is_retry_topic(request.topic) or (
            request.reconsume_times > 0 and level_of(properties) > 0
        )
        half = half_records.is_half(properties, is_retry=is_retry)
        if half:
            self.broker.half_messages.admit()
        elif request.sys_flag & records.TRANSACTION_MASK and not is_retry:
            raise IllegalMessage(
                "sysFlag makes this a transactional message,"
                f" property {props.TRANSACTION_PREPARED} does not"
            )
        return half

    # --- batches -------------------------------------------------------------------------------

    def _batch(
        self, request: SendMessage, target: SendTarget, body: bytes, born_host: bytes
    ) -> EncodedMessages:
        """The unique id is that of the whole batch; each message keeps its own properties."""
        broker, config = self.broker, self.broker.config
        topic = target.topic
        if names.is_retry_topic(request.topic):
            raise IllegalMessage("batch request does not support retry group")
        if request.sys_flag & records.TRANSACTION_MASK:
            raise IllegalMessage(NO_HALVES)
        check_supported(props.decode(request.properties))
        unique_id = props.find(request.properties, props.UNIQ_KEY) or self.new_unique_id()
        fast = self._fast_batch(request, target, body, born_host)
        if fast is not None:
            return EncodedMessages(unique_id, fast)
        at = (topic.name, target.queue_id)
        messages: list[Message] = []
        size = 0
        for item in _items(body):
            try:
                parsed = props.decode(item.properties.decode())
            except UnicodeDecodeError as error:
                raise IllegalMessage(f"the batch cannot be read: properties, {error}") from error
            check_supported(parsed)
            adopt_start_time(parsed)
            if delay_of(parsed, broker.now_ms()) is not None:
                raise IllegalMessage("a message of a batch cannot be delayed: send it alone")
            if half_records.claims_half(parsed):
                raise IllegalMessage(NO_HALVES)
            if config.check_message_types:
                check_type(topic, parsed)
            record = self._record(
                request, topic, at, item.flag, born_host, item.body, item.properties
            )
            messages.append((*at, _tag_code(parsed), record))
            size += len(record)
            if size > BATCH_RECORDS_BYTES_MAX:
                raise IllegalMessage(
                    f"the batch takes more than {BATCH_RECORDS_BYTES_MAX} bytes to store"
                )
        return EncodedMessages(unique_id, messages)

    def _fast_batch(
        self, request: SendMessage, target: SendTarget, body: bytes, born_host: bytes
    ) -> list[Message] | None:
        """The messages of a batch that fits the fast path; None for any other."""
        broker, topic, queue_id = self.broker, target.topic, target.queue_id
        name, store_host = topic.name.encode(), broker.store_host
        if (
            topic.filter_type != "SINGLE_TAG"
            or (broker.config.check_message_types and not takes_all(topic))
            or len(born_host) != 8
            or len(store_host) != 8
            or len(name) > records.TOPIC_SIZE_V1_MAX
        ):
            return None
        never = records.MULTI_TAGS | records.BORN_HOST_IPV6 | records.STORE_HOST_IPV6
        shared = SharedFields(
            topic=topic.name,
            queue_id=queue_id,
            sys_flag=request.sys_flag & ~never,
            born_ms=request.born_timestamp,
            born_host=born_host,
            stored_ms=broker.now_ms(),
            store_host=store_host,
            reconsume_times=request.reconsume_times,
        )
        return fast_batch(body, shared, BATCH_MESSAGES_MAX, BATCH_RECORDS_BYTES_MAX)

    def _record(
        self,
        request: SendMessage,
        topic: TopicConfig,
        at: tuple[str, int],
        flag: int,
        born_host: bytes,
        body: bytes,
        properties: bytes,
    ) -> bytes:
        """The record of a message for `topic` that is stored in the queue `at`."""
        sys_flag = request.sys_flag & ~(records.MULTI_TAGS | records.TRANSACTION_MASK)
        if topic.filter_type == "MULTI_TAG":
            sys_flag |= records.MULTI_TAGS
        return records.encode_record(
            queue_id=at[1],
            flag=flag,
            sys_flag=sys_flag,
            born_timestamp_ms=request.born_timestamp,
            born_host=born_host,
            store_timestamp_ms=self.broker.now_ms(),
            store_host=self.broker.store_host,
            reconsume_times=request.reconsume_times,
            body=body,
            topic=at[0],
            properties=properties,
        )


def _is_resent(topic: str, properties: Mapping[str, str]) -> bool:
    """Whether a consumer or an operator sends a stored message again. It was accepted once, so it
    is not refused for the size of its properties."""
    return (
        names.is_retry_topic(topic)
        or names.is_dead_letter_topic(topic)
        or props.RETRY_TOPIC in properties
        or props.ORIGIN_MESSAGE_ID in properties
    )


def _items(body: bytes) -> list[records.BatchItem]:
    try:
        items = records.split_batch_body(body)
    except records.MalformedRecord as error:
        raise IllegalMessage(f"the batch cannot be read: {error}") from error
    if not items:
        raise IllegalMessage("the batch holds no message")
    if len(items) > BATCH_MESSAGES_MAX:
        raise IllegalMessage(
            f"the batch holds {len(items)} messages, at most {BATCH_MESSAGES_MAX} are allowed"
        )
    return items


def _tag_code(properties: dict[str, str]) -> int:
    tag = properties.get(props.TAGS)
    return records.tags_code(tag) if tag else 0


def _without(text: str, keys: Collection[str]) -> str:
    """The encoded properties except those of `keys`."""
    pieces = (piece for piece in text.split("\x02") if piece)
    return "".join(f"{piece}\x02" for piece in pieces if piece.partition("\x01")[0] not in keys)
