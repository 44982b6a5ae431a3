"""Refuses the client's calls that would skip, strand or reorder messages without `force=True`.

Invariant: As in `dledger_py.admin.costs`, whatever cannot be checked needs consent. These checks
are coarser than those of the admin library, because an application has fewer permissions.
"""

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final

from dledger_py.client.arguments import From
from dledger_py.client.errors import AccessDenied, ClientError, NeedsForce, ResponseError
from dledger_py.client.pull import as_timestamp_ms, committed_offset, offset_at
from dledger_py.client.queues import Queue
from dledger_py.client.services import Services
from dledger_py.client.transport import retry
from dledger_py.client.transport.queue_requests import decode_response
from dledger_py.remoting.commands.attribute_names import CLEANUP_POLICY, MESSAGE_TYPE
from dledger_py.remoting.commands.resets import PreviewReset, ResetEffects
from dledger_py.remoting.commands.topics import GetTopic, TopicConfig
from dledger_py.remoting.wire.codes import ResponseCode

_ORDERED_TYPES: Final = ("FIFO", "PRIORITY")

_NO_PREVIEW_CODES: Final = (
    ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
    ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,  # A client-side reset accepts an unknown group.
)


async def check_reset(services: Services, group: str, topic: str, to: From) -> None:
    """**Raises** NeedsForce if a reset would skip a message that the group has not finished."""
    if to == "first":
        return
    queues = (await services.routes.poll(topic)).read_queues
    try:
        for broker in dict.fromkeys(queue.broker for queue in queues):
            hosted = [queue for queue in queues if queue.broker == broker]
            if await _skips_messages(services, group, hosted, to):
                raise NeedsForce([f"The reset would skip messages of group {group} in {broker}."])
    except AccessDenied as error:
        raise NeedsForce(
            [f"The reset may skip messages, which was not checked: {error}."]
        ) from error


async def _skips_messages(
    services: Services, group: str, queues: Sequence[Queue], to: From
) -> bool:
    """Check the queues of one broker group. If it cannot preview the reset, compare the offsets."""
    at_ms = as_timestamp_ms(to) if isinstance(to, datetime) else -1
    request = PreviewReset(group=group, topic=queues[0].topic, timestamp=at_ms)
    try:
        reply = await services.requester.request(queues[0], request, services.timeout_s)
    except ResponseError as error:
        if not (error.code in _NO_PREVIEW_CODES or isinstance(error, AccessDenied)):
            raise
        for queue in queues:
            if await _moves_forwards(services, group, queue, to):
                return True
        return False
    effects = decode_response(ResetEffects, reply.body, queues[0])
    may_drop_retries = at_ms < 0 and not effects.are_retries_complete
    skipped = effects.skipped_copies + sum(move.skipped for move in effects.queues)
    return may_drop_retries or skipped > 0


async def _moves_forwards(services: Services, group: str, queue: Queue, to: From) -> bool:
    requester, timeout_s = services.requester, services.timeout_s
    target = await offset_at(requester, queue, to, group, timeout_s)
    committed = await committed_offset(requester, queue, group, timeout_s)
    if target <= (committed or 0):
        return False
    return target > await offset_at(requester, queue, "first", None, timeout_s)


async def check_topic_change(
    services: Services, config: TopicConfig, queues: int, message_type: str
) -> None:
    """**Raises** NeedsForce if the topic stores messages that this change would affect."""
    topic = config.topic_name
    if (cost := _cost_of_change(config, queues, message_type)) is None:
        return
    route = await services.routes.poll(topic)
    if absent := sorted(route.unwritable_brokers - route.groups.keys()):
        raise NeedsForce(
            [f"Broker group {absent[0]} is not running, and may store messages.", cost]
        )
    for queue in route.read_queues:
        end = await offset_at(services.requester, queue, "last", None, services.timeout_s)
        if end > await offset_at(services.requester, queue, "first", None, services.timeout_s):
            raise NeedsForce([f"Topic {topic} stores messages.", cost])


async def check_topic_type(services: Services, topic: str, message_type: str) -> None:
    """**Raises** ValueError if a broker reports that the topic has another type."""
    found = message_type
    with suppress(ClientError):  # The user may lack the permission to read the settings.
        for queue in (await services.routes.get(topic)).read_queues[:1]:
            request = GetTopic(topic=topic)
            reply = await services.requester.request_once(queue, request, retry.ATTEMPT_TIMEOUT_S)
            default = message_type if services.requester.is_apache(queue) else "NORMAL"
            config = decode_response(TopicConfig, reply.body, queue)
            found = config.attributes.get(MESSAGE_TYPE, default)
    if found != message_type:
        raise ValueError(
            f"topic {topic!r} exists with the type {found}, not {message_type}; "
            "call ensure_topic() to change it"
        )


def _cost_of_change(config: TopicConfig, queues: int, message_type: str) -> str | None:
    old_type = config.attributes.get(MESSAGE_TYPE, "NORMAL")
    if old_type != message_type and "LITE" in (old_type, message_type):
        return f"Changing the type from {old_type} to {message_type} would strand them."
    if old_type != message_type and old_type in _ORDERED_TYPES:
        return f"Changing the type from {old_type} to {message_type} would end their order."
    is_keyed = config.order or config.attributes.get(CLEANUP_POLICY) == "COMPACTION"
    if queues > config.write_queue_nums and (is_keyed or message_type != "PRIORITY"):
        return (
            "Adding queues would move message groups to other queues, so new messages could "
            "overtake older ones. `dledger admin resizeTopic` keeps the order."
        )
    return None
