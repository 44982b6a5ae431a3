"""Encodes sent messages as stored records, and rejects malformed messages.

Offsets are left blank, because they are not assigned until the entry is applied. A delayed message
is addressed to a delay topic, and a half message to the half topic.

Source: docs/internals/protocol/messages.md and topics-and-groups.md;
AbstractSendMessageProcessor.java.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, NamedTuple

from attrs import define, field
from msgspec import Struct

from dledger_py import native
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.delayed_records import (
    DESTINATION_PROPERTIES,
    Content,
    delayed_record_content,
)
from dledger_py.broker.delay.lanes import timer_lane
from dledger_py.broker.delay.requested_delays import (
    Delay,
    convert_start_deliver_time,
    parse_delay,
    parse_delay_for_topic,
    parse_delay_level,
)
from dledger_py.broker.errors import IllegalMessage
from dledger_py.broker.produce import half_records
from dledger_py.broker.produce.message_types import (
    DELAY_PROPERTIES,
    PRIORITY,
    check_key,
    check_type,
    checks_types,
    is_compacted,
    message_type,
)
from dledger_py.broker.produce.routing import (
    LITE_BYTES_MAX,
    ROUTING_PROPERTIES,
    check_batchable,
    check_lite_message,
    priority_queue_id,
)
from dledger_py.broker.produce.topic_checks import SendTarget
from dledger_py.broker.record_copies import fit_properties
from dledger_py.broker.state import names
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.client.produce.unique_ids import UniqueIds
from dledger_py.remoting.commands.recall_handles import RecallHandle
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire import message as records
from dledger_py.remoting.wire import properties as props

REGION: Final = "DefaultRegion"  # Clients use the region for message tracing.

# A batch of tiny messages becomes many times larger when each message is encoded as a record.
# RocketMQ limits the encoded size to maxMessageSize. Here, the batch must fit in one log entry and
# must not stall the event loop.
BATCH_MESSAGES_MAX: Final = 16_384
BATCH_RECORDS_BYTES_MAX: Final = 7 * 1024 * 1024

HALF_MESSAGE_IN_BATCH: Final = "a batch cannot contain transactional messages"

STRIPPED_PROPERTIES: Final = frozenset(
    {props.POP_CK, props.MSG_REGION, props.TRACE_ON, props.CLUSTER}
)
"""The broker-added properties that are removed when a consumer sends a message back. `POP_CK` is a
stale handle from an earlier delivery. The broker re-adds the other properties.
"""

_RETURNED_PREFIXES: Final = (names.RETRY_PREFIX, names.DEAD_LETTER_PREFIX)

DELAY_BYTES_MAX: Final = 64
"""The space reserved in a delayed half message for the properties added at commit.
"""


UNSUPPORTED_PROPERTIES: Final = {
    "INNER_MULTI_DISPATCH": "light message queues; use lite topics instead",
    "TIMER_DEL_UNIQKEY": "deleting a delayed message by sending another message; recall it instead",
}
"""For each property, the unsupported feature and a suggested alternative.

If the broker stored such a message, the send would succeed and the feature would be silently
ignored. Source: RocketMQ's MessageConst.java, SendMessageProcessor.java and MultiDispatch.java.
"""

# The fast path is skipped if any of these strings appears anywhere in the properties.
_SLOW_PATH_MARKERS: Final = tuple(
    word.encode()
    for word in (
        props.DELAY,
        props.TIMER_DELIVER_MS,
        props.START_DELIVER_TIME,
        props.TRANSACTION_PREPARED,
        *ROUTING_PROPERTIES,
        *UNSUPPORTED_PROPERTIES,
    )
)


class EncodedMessages(Struct, frozen=True):
    """The messages of one send, ready to be stored."""

    unique_id: str
    messages: Sequence[Message]
    recall_handle: str | None = None
    """The recall handle, if the message has an explicit delivery time.
    """
    is_lite: bool = False
    queue_id: int | None = None
    """The destination queue, if it may differ from the one that the producer requested."""


class Placement(Struct, frozen=True, gc=False):
    """Where and with which content a single message is stored."""

    topic: str
    """The destination topic, a delay topic or the half topic."""
    queue_id: int
    code: int
    """The tag hash, or the due time of a delayed message."""
    properties: bytes
    body: bytes
    unique_id: str
    destination_queue_id: int
    recall_handle: str | None = None
    is_lite: bool = False


@define(eq=False)
class MessageEncoder:
    """Encodes the messages of a send as records."""

    broker: BrokerContext
    new_unique_id: Callable[[], str] = field(init=False)
    added_properties: str = field(init=False)
    """The encoded properties that the broker adds to every message."""

    def __attrs_post_init__(self) -> None:
        broker = self.broker
        address, _port = records.unpack_host(broker.store_host)
        self.new_unique_id = UniqueIds(address, broker.environment.client).make
        self.added_properties = props.encode(
            {
                props.MSG_REGION: REGION,
                props.TRACE_ON: "true",
                props.CLUSTER: broker.config.cluster_name,  # Request-reply messaging needs this.
            }
        )

    def encode(
        self, request: SendMessage, target: SendTarget, body: bytes, born_host: bytes
    ) -> EncodedMessages:
        """Encode the single message or the batch in a request.

        **Raises** `IllegalMessage` if a message is invalid, or `TooManyHalfMessages` if there is no
        room for another half message.
        """
        if request.batch:
            return self._encode_batch(request, target, body, born_host)
        return self._encode_single(request, target, body, born_host)

    def recall_handle(self, topic: str, deliver_ms: int, unique_id: str) -> str:
        """Return the handle that a producer uses to recall a timed message."""
        return RecallHandle(
            topic=topic,
            broker_name=self.broker.config.broker_name,
            deliver_ms=deliver_ms,
            unique_id=unique_id,
        ).encode()

    def _normalise_delivery_time(self, properties: dict[str, str], *, is_resent: bool) -> bool:
        """Convert a delivery time to the broker's form, and return whether anything changed."""
        return not is_resent and convert_start_deliver_time(properties)

    # --- single messages -----------------------------------------------------------------------

    def _encode_single(
        self, request: SendMessage, target: SendTarget, body: bytes, born_host: bytes
    ) -> EncodedMessages:
        # A due time and the store time must agree, or a damaged index could not be rebuilt.
        topic, now_ms = target.topic, self.broker.now_ms()
        placement = self.place(
            topic,
            target.queue_id,
            request.properties,
            body,
            request.sys_flag,
            request.reconsume_times,
            now_ms,
            is_retry=names.is_retry_topic(request.topic),
        )
        if placement.topic == names.HALF_TOPIC:
            topic = half_records.HALF_TOPIC
        queue = (placement.topic, placement.queue_id)
        content = placement.body, placement.properties
        record = self._record(request, topic, queue, request.flag, born_host, *content, now_ms)
        return EncodedMessages(
            placement.unique_id,
            (Message(*queue, placement.code, record),),
            placement.recall_handle,
            placement.is_lite,
            placement.destination_queue_id,
        )

    def place(
        self,
        topic: TopicConfig,
        queue_id: int,
        text: str,
        body: bytes,
        sys_flag: int,
        reconsume_times: int,
        now_ms: int,
        *,
        is_retry: bool = False,
    ) -> Placement:
        """Interpret the properties (`text`) of a single message, and decide how to store it.

        `is_retry` means that the message was sent to a retry topic. This method has no side effects
        if the message has a unique id. **Raises** the same errors as `encode`.
        """
        config, name = self.broker.config, topic.name
        properties = props.decode(text)
        is_returned = name.startswith(_RETURNED_PREFIXES)
        is_resent = is_returned or _is_forwarded(properties)
        if self._normalise_delivery_time(properties, is_resent=is_resent):
            text = props.encode(properties)
        is_lite = False
        if not is_returned:
            check_supported(properties)
            if is_lite := props.LITE_TOPIC in properties:
                check_lite_message(self.broker, topic, properties)
            elif props.PRIORITY in properties:
                if message_type(properties) == PRIORITY:
                    queue_id = priority_queue_id(topic, properties[props.PRIORITY])
                else:  # As in RocketMQ, the other types take precedence.
                    text = _without_keys(text, {props.PRIORITY})
        if checks_types(config, topic):
            check_type(topic, properties)
        if topic.attributes and is_compacted(topic):
            check_key(topic, properties)
        is_retry = is_retry or (reconsume_times > 0 and parse_delay_level(properties) > 0)
        is_half = self._is_half(topic, sys_flag, properties, is_retry=is_retry)
        delay = None
        if not DELAY_PROPERTIES.isdisjoint(properties):
            lane = timer_lane(self.broker.state, name)
            delay = parse_delay_for_topic(name, properties, now_ms, config.delay_levels_ms, lane)
        spare_bytes = LITE_BYTES_MAX if is_lite else 0
        if is_half:
            if delay is not None:  # The delay is valid, but it does not start until the commit.
                delay, spare_bytes = None, DELAY_BYTES_MAX
            text = _without_keys(text, half_records.BROKER_PROPERTIES)
        if delay is not None:
            text = _without_keys(text, DESTINATION_PROPERTIES | delay.added.keys())
        unique_id = properties.get(props.UNIQ_KEY)
        if props.MSG_REGION in properties or props.POP_CK in properties:
            text = _without_keys(text, STRIPPED_PROPERTIES)
        if text and not text.endswith("\x02"):
            text += "\x02"
        text += self.added_properties
        if unique_id is None:
            unique_id = self.new_unique_id()
            text += f"{props.UNIQ_KEY}\x01{unique_id}\x02"
        if is_half:
            text += half_records.added_properties(name, queue_id, unique_id)
        if delay is not None:
            text += f"{props.REAL_TOPIC}\x01{name}\x02{props.REAL_QUEUE_ID}\x01{queue_id}\x02"
            text += props.encode(delay.added)
        encoded_properties = text.encode()
        if len(encoded_properties) + spare_bytes > props.PROPERTIES_SIZE_MAX:
            fitted_content = (
                self._shrink_to_fit(text, body, topic, delay)
                if is_resent and not spare_bytes and not is_half
                else None
            )
            if fitted_content is None:
                raise _properties_too_large(len(encoded_properties), spare_bytes)
            (encoded_properties, body), delay = fitted_content
        content = (encoded_properties, body, unique_id, queue_id)
        if is_half:
            return Placement(names.HALF_TOPIC, 0, _tag_code(properties), *content)
        if delay is None:
            return Placement(name, queue_id, _tag_code(properties), *content, None, is_lite)
        handle = None
        if delay.deliver_ms is not None:
            handle = self.recall_handle(name, delay.deliver_ms, unique_id)
        delay_topic, delay_queue_id, due_ms = delay.waiting
        return Placement(delay_topic, delay_queue_id, due_ms, *content, handle)

    def _shrink_to_fit(
        self, text: str, body: bytes, topic: TopicConfig, delay: Delay | None
    ) -> tuple[Content, Delay | None] | None:
        """Shrink the properties of a resent message so that they fit in a record.

        Return the record's content and delay, or None if the message does not fit.
        """
        properties = props.decode(text)
        if delay is not None:
            if not names.is_retry_topic(topic.name):
                return None  # The delay is new, so the sender can shorten the message.
            content = delayed_record_content(properties, body)
            if content is not None:
                return content, delay
        # Dropping the delay is better than losing the retry.
        encoded_properties = fit_properties(properties)
        return None if encoded_properties is None else (Content(encoded_properties, body), None)

    def _is_half(
        self, topic: TopicConfig, sys_flag: int, properties: dict[str, str], *, is_retry: bool
    ) -> bool:
        """Check whether the message should be stored as a half message.

        **Raises** `IllegalMessage` if its transaction fields are invalid, or `TooManyHalfMessages`
        if there is no room for another half message.
        """
        is_half = half_records.is_half(properties, is_retry=is_retry)
        if is_half:
            self.broker.half_messages.admit(self.broker.state, topic.name)
        elif sys_flag & records.TRANSACTION_MASK and not is_retry:
            raise IllegalMessage(
                "sysFlag marks the message as transactional, but property "
                f"{props.TRANSACTION_PREPARED} is not true"
            )
        return is_half

    # --- batches -------------------------------------------------------------------------------

    def _encode_batch(
        self, request: SendMessage, target: SendTarget, body: bytes, born_host: bytes
    ) -> EncodedMessages:
        """Encode a batch. The batch has one unique id, and each message keeps its properties."""
        broker, config = self.broker, self.broker.config
        topic = target.topic
        if names.is_retry_topic(request.topic):
            raise IllegalMessage("batch request does not support retry group")
        if request.sys_flag & records.TRANSACTION_MASK:
            raise IllegalMessage(HALF_MESSAGE_IN_BATCH)
        batch_properties = props.decode(request.properties)
        check_supported(batch_properties)
        lite_topic = batch_properties.get(props.LITE_TOPIC)
        check_batchable(batch_properties, lite_topic)
        unique_id = props.find(request.properties, props.UNIQ_KEY) or self.new_unique_id()
        is_lite = lite_topic is not None
        if not is_lite and (fast_messages := self._fast_batch(request, target, body, born_host)):
            return EncodedMessages(unique_id, fast_messages)
        queue = (topic.name, target.queue_id)
        messages: list[Message] = []
        size = 0
        for item in _items(body):
            try:
                properties = props.decode(item.properties.decode())
            except UnicodeDecodeError as error:
                raise IllegalMessage(
                    f"malformed batch: message properties are not valid UTF-8: {error}"
                ) from error
            check_supported(properties)
            check_batchable(properties, lite_topic)
            if is_lite:
                check_lite_message(broker, topic, properties)
                if len(item.properties) + LITE_BYTES_MAX > props.PROPERTIES_SIZE_MAX:
                    raise _properties_too_large(len(item.properties), LITE_BYTES_MAX)
            convert_start_deliver_time(properties)
            if parse_delay(properties, broker.now_ms()) is not None:
                raise IllegalMessage(
                    "a batch cannot contain delayed messages; send each delayed message separately"
                )
            if half_records.is_marked_as_half(properties):
                raise IllegalMessage(HALF_MESSAGE_IN_BATCH)
            if checks_types(config, topic):
                check_type(topic, properties)
            if is_compacted(topic):
                check_key(topic, properties)
            record = self._record(
                request,
                topic,
                queue,
                item.flag,
                born_host,
                item.body,
                item.properties,
                broker.now_ms(),
            )
            messages.append(Message(*queue, _tag_code(properties), record))
            size += len(record)
            if size > BATCH_RECORDS_BYTES_MAX:
                raise IllegalMessage(
                    f"the batch needs more than {BATCH_RECORDS_BYTES_MAX} bytes of storage; "
                    "split it into smaller batches"
                )
        return EncodedMessages(unique_id, messages, is_lite=is_lite)

    def _fast_batch(
        self, request: SendMessage, target: SendTarget, body: bytes, born_host: bytes
    ) -> list[Message] | None:
        """Encode a batch on the fast path, or return None if the fast path cannot handle it."""
        broker, topic, queue_id = self.broker, target.topic, target.queue_id
        name, store_host = topic.name.encode(), broker.store_host
        if (
            topic.filter_type != "SINGLE_TAG"
            or checks_types(broker.config, topic)
            or is_compacted(topic)
            or len(born_host) != 8
            or len(store_host) != 8
            or len(name) > records.TOPIC_SIZE_V1_MAX
        ):
            return None
        cleared_flags = records.MULTI_TAGS | records.BORN_HOST_IPV6 | records.STORE_HOST_IPV6
        shared_fields = SharedFields(
            topic=topic.name,
            queue_id=queue_id,
            sys_flag=request.sys_flag & ~cleared_flags,
            born_ms=request.born_timestamp,
            born_host=born_host,
            stored_ms=broker.now_ms(),
            store_host=store_host,
            reconsume_times=request.reconsume_times,
        )
        return fast_batch(body, shared_fields, BATCH_MESSAGES_MAX, BATCH_RECORDS_BYTES_MAX)

    def _record(
        self,
        request: SendMessage,
        topic: TopicConfig,
        queue: tuple[str, int],
        flag: int,
        born_host: bytes,
        body: bytes,
        properties: bytes,
        now_ms: int,
    ) -> bytes:
        """Encode a message that is addressed to `topic` and stored in `queue`."""
        sys_flag = request.sys_flag & ~(records.MULTI_TAGS | records.TRANSACTION_MASK)
        if topic.filter_type == "MULTI_TAG":
            sys_flag |= records.MULTI_TAGS
        return records.encode_record(
            queue_id=queue[1],
            flag=flag,
            sys_flag=sys_flag,
            born_timestamp_ms=request.born_timestamp,
            born_host=born_host,
            store_timestamp_ms=now_ms,
            store_host=self.broker.store_host,
            reconsume_times=request.reconsume_times,
            body=body,
            topic=queue[0],
            properties=properties,
        )


def _is_forwarded(properties: Mapping[str, str]) -> bool:
    """Check whether a consumer or an operator is resending a stored message.

    The broker has already accepted such a message once, so it does not reject the message for
    oversized properties.
    """
    return props.RETRY_TOPIC in properties or props.ORIGIN_MESSAGE_ID in properties


def _properties_too_large(size_bytes: int, spare_bytes: int) -> IllegalMessage:
    return IllegalMessage(
        f"message properties are too large ({size_bytes} bytes including broker properties; "
        f"the limit is {props.PROPERTIES_SIZE_MAX - spare_bytes})"
    )


def _items(body: bytes) -> list[records.BatchItem]:
    try:
        items = records.split_batch_body(body)
    except records.MalformedRecord as error:
        raise IllegalMessage(f"malformed batch: {error}") from error
    if not items:
        raise IllegalMessage("the batch contains no messages")
    if len(items) > BATCH_MESSAGES_MAX:
        raise IllegalMessage(
            f"the batch contains {len(items)} messages, but the limit is {BATCH_MESSAGES_MAX}"
        )
    return items


def _tag_code(properties: dict[str, str]) -> int:
    tag = properties.get(props.TAGS)
    return records.tags_code(tag) if tag else 0


def _without_keys(text: str, keys: Collection[str]) -> str:
    """Remove `keys` and empty pairs from the encoded properties, and return the result."""
    for word in keys:
        if word in text:
            break
    else:
        if text[:1] != "\x02" and "\x02\x02" not in text:
            return text
    pairs = (piece for piece in text.split("\x02") if piece)
    return "".join(f"{piece}\x02" for piece in pairs if piece.partition("\x01")[0] not in keys)


class SharedFields(NamedTuple):
    """The fields that all records in a batch share."""

    topic: str
    queue_id: int
    sys_flag: int
    born_ms: int
    born_host: bytes
    stored_ms: int
    store_host: bytes
    reconsume_times: int


def fast_batch(
    batch: bytes, fields: SharedFields, messages_max: int, records_bytes_max: int
) -> list[Message] | None:
    """Encode a batch with the compiled code, for a topic whose filter type is `SINGLE_TAG`.

    This is for batches that reach `SendHandler`, such as very large ones. It requires plain
    messages, and tags are the only optional feature that it supports. For any other batch,
    including a malformed one, it has no side effects. The whole batch then goes through
    `MessageEncoder`, which encodes it or rejects it with a reason.

    Return None if the extension is missing, if the batch is empty or too large, or if the compiled
    code cannot handle one of its messages.
    """
    if not native.compiled:
        return None
    return native.compiled.encode_batch(
        batch, fields, _SLOW_PATH_MARKERS, messages_max, records_bytes_max, Message
    )


def check_supported(properties: Mapping[str, str]) -> None:
    """Check that the broker supports all of a message's properties.

    **Raises** `IllegalMessage` if a property would be ignored.
    """
    for key, feature in UNSUPPORTED_PROPERTIES.items():
        if key in properties:
            raise IllegalMessage(
                f"property {key} is {properties[key][:40]!r}, but this broker does not support"
                f" {feature}"
            )
