"""Returns a failed message to the brokers, for a retry or as a dead letter.

A send-back request names the message by its position in the broker's log. That does not work if the
broker has deleted the message. On Apache's brokers, it also fails for the messages of an inner
batch, which share one position, and if the broker's write permission has been removed. The client
then sends a copy of the message to the group's retry topic, as the Java client does.

Source: DefaultMQPushConsumerImpl.sendMessageBack, SendMessageProcessor.handleRetryAndDLQ.
"""

from typing import Final

import anyio
from attrs import evolve

from dledger_py.client.errors import AccessDenied, NoRoute, ResponseError
from dledger_py.client.failures import traceback_of
from dledger_py.client.messages import Message
from dledger_py.client.produce.message_properties import DELAY_PROPERTIES
from dledger_py.client.services import Services
from dledger_py.client.transport import retry
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.client.transport.route_tables import DEFAULT_TOPIC
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.commands.topic_prefixes import RETRY_PREFIX
from dledger_py.remoting.consumed_topics import set_consumed_topic
from dledger_py.remoting.retry_policies import retry_level
from dledger_py.remoting.wire import properties as property_text
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.inner_batches import INNER_BATCH
from dledger_py.remoting.wire.message import (
    COMPRESSED,
    COMPRESSION_TYPE_MASK,
    parse_offset_message_id,
)

PRODUCER_GROUP: Final = "CLIENT_INNER_PRODUCER"
"""The producer group with which the Java client sends its copies."""

SEND_BACK_TIMEOUT_S = 5.0
"""How long to try sending a message back to the broker before redelivering it locally."""

DEAD_LETTER_LEVEL = -1
"""The delay level that makes a message a dead letter."""

DEFAULT_RETRIES_MAX: Final = 16
"""The retry limit for a copy if the consumer has none. It is the default of consumer groups."""

_NOT_COPIED: Final = DELAY_PROPERTIES | {
    property_text.TRANSACTION_PREPARED,
    property_text.TIMER_OUT_MS,
    property_text.LAST_ERROR,
}


async def send_back(
    services: Services,
    message: Message,
    group: str,
    level: int,
    times_max: int | None,
    reason: str | None = None,
    *,
    failed: bool = True,
) -> None:
    """Return *message*. A *level* of 0 lets the broker choose, and -1 makes a dead letter.

    Only Apache's brokers count an attempt for a message that has not *failed*.

    **Raises** ClientError if no broker accepted the message.
    """
    requester = services.requester
    request = send_back_request(requester, message, group, level, times_max, reason)
    if not failed:
        request = evolve(request, is_release=True)
    if not message.sys_flag & INNER_BATCH:
        try:
            await requester.request(message.queue, request, SEND_BACK_TIMEOUT_S)
            return
        except ResponseError as error:
            if not _needs_copy(error, is_apache=requester.is_apache(message.queue)):
                raise
    await _send_copy(services, message, request)


def _needs_copy(error: ResponseError, *, is_apache: bool) -> bool:
    """Check whether a copy can succeed although the send-back request never will."""
    is_read_only = error.code == ResponseCode.NO_PERMISSION and not isinstance(error, AccessDenied)
    return retry.is_message_missing(error) or (is_apache and is_read_only)


def send_back_request(
    requester: QueueRequester,
    message: Message,
    group: str,
    level: int,
    times_max: int | None,
    reason: str | None,
) -> SendBack:
    """Return a request whose id differs from that of an earlier failure of the same message."""
    if requester.is_apache(message.queue):
        reason = None
    return SendBack(
        offset=parse_offset_message_id(message.offset_message_id)[2],
        group=group,
        delay_level=level,
        origin_msg_id=message.message_id,
        origin_topic=message.topic,
        max_reconsume_times=times_max,
        broker_name=message.queue.broker,
        reason=reason and str(reason),
        traceback=traceback_of(reason),
        request_id=int(anyio.current_time() * 1_000_000),
    )


async def _send_copy(services: Services, message: Message, request: SendBack) -> None:
    topic = RETRY_PREFIX + request.group
    route = await services.routes.refresh(topic, services.routes.get_cached(topic))
    if not route.write_queues:
        raise NoRoute(topic, "the topic has no writable queues")
    queue = min(route.write_queues, key=lambda queue: queue.broker != message.queue.broker)
    times, level = message.reconsume_times + (not request.is_release), request.delay_level
    times_max = request.max_reconsume_times
    if times_max is None:
        times_max = DEFAULT_RETRIES_MAX
    properties = {
        property_text.ORIGIN_MESSAGE_ID: message.message_id,
        **{name: value for name, value in message.properties.items() if name not in _NOT_COPIED},
        property_text.RETRY_TOPIC: message.topic,
    }
    set_consumed_topic(properties, message.queue.topic)
    reason = request.reason or ""
    if level < 0 or times > times_max:
        properties[property_text.DEAD_LETTER_REASON] = property_text.clean_reason(reason)
        times_max = 0  # The broker moves a message that exceeds its limit to the dead letters.
    else:
        properties[property_text.DELAY] = str(level or retry_level(message.reconsume_times))
        properties[property_text.LAST_ERROR] = property_text.clean_reason(
            reason, property_text.LAST_ERROR_BYTES_MAX
        )
        times_max = times + 1  # Releases differ in whether they allow the limit to be reached.
    copy = SendMessage(
        producer_group=PRODUCER_GROUP,
        topic=topic,
        queue_id=queue.queue_id,
        default_topic=DEFAULT_TOPIC,
        sys_flag=message.sys_flag & (COMPRESSED | COMPRESSION_TYPE_MASK),
        born_timestamp=int(message.born_at.timestamp() * 1000),
        properties=property_text.encode(properties),
        reconsume_times=times,
        max_reconsume_times=times_max,
    )
    await services.requester.request(
        queue, copy, SEND_BACK_TIMEOUT_S, retry.STORED_CODES, body=message.stored_body
    )
