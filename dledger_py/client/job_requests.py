"""The requests about jobs that tools send through a client. This is not part of the public API.

Each function reports when a broker group lacks the feature, as Apache's brokers do, so that its
caller can do without.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from dledger_py.client import sync
from dledger_py.client.client import Client
from dledger_py.client.errors import AccessDenied, NoRoute, ResponseError
from dledger_py.client.messages import Message
from dledger_py.client.produce.queue_choice import by_grpc_key, by_key
from dledger_py.client.queues import Queue
from dledger_py.client.transport.queue_requests import decode_response
from dledger_py.remoting.commands.job_actions import (
    GetDeadLetterMarks,
    MarkResent,
    PurgeQueue,
    QueueMarks,
    ResentOffsets,
)
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.message_states import GetMessageCounts, MessageCounts, StateCounts
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.properties import GRPC_BORN_HOST
from dledger_py.remoting.wire.schema import Request

FUTURE_DEAD_LETTER_KEY: Final = "kombu-dead-letter"
"""The key of a dead letter that the Kombu transport sends in advance, as a scheduled message."""

_UNAVAILABLE = (
    ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
    ResponseCode.NO_PERMISSION,  # Access control also denies a request that it does not know.
    ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
)


async def dead_letter_marks(client: Client, queue: Queue) -> QueueMarks | None:
    """Return the marks of a dead-letter queue, or None if its broker group records none."""
    request = GetDeadLetterMarks(topic=queue.topic, queue_id=queue.queue_id)
    body = await _request(client, queue, request)
    return None if body is None else decode_response(QueueMarks, body, queue)


async def mark_resent(client: Client, group: str, queue: Queue, offsets: Sequence[int]) -> bool:
    """Mark dead letters as resent, and return whether that was possible and permitted."""
    request = MarkResent(consumer_group=group, topic=queue.topic, queue_id=queue.queue_id)
    body = encode_body(ResentOffsets(offsets=tuple(offsets)))
    return await _request(client, queue, request, body) is not None


async def is_writable(client: Client, queue: Queue) -> bool:
    """Check whether producers can send to a queue."""
    with suppress(NoRoute):
        return queue in (await client._services.routes.get(queue.topic)).write_queues
    return False


async def broker_of_key(client: Client, topic: str, message: Message) -> str | None:
    """Return the broker group to which a message's producer now sends its key, if that is known."""
    choose = by_grpc_key if GRPC_BORN_HOST in message.properties else by_key
    with suppress(NoRoute, AccessDenied):
        if message.group and (queues := (await client._services.routes.get(topic)).key_queues):
            return choose(queues, message.group).broker
    return None


async def places_by_group(client: Client, topic: str) -> bool:
    """Check whether a message group may choose the queue, which otherwise has another meaning."""
    route = await client._services.routes.get(topic, publish=True)
    return not (route.is_compacted or route.has_priorities)


def purge(client: sync.Client, group: str, topic: str) -> int | None:
    """Purge a consumer group's queue, and count the messages, or return None if a group cannot.

    **Raises** ClientError if a request fails.
    """
    total: int | None = client._thread.call(_purge, client._client, group, topic)
    return total


async def _purge(client: Client, group: str, topic: str) -> int | None:
    total = 0
    for queue in {queue.broker: queue for queue in await client.queues(topic)}.values():
        body = await _request(client, queue, GetMessageCounts(consumer_group=group, topic=topic))
        purge = PurgeQueue(consumer_group=group, topic=topic)
        if body is None or await _request(client, queue, purge) is None:
            return None
        counts = decode_response(MessageCounts, body, queue).total
        total += counts.ready + counts.in_flight + counts.retrying + counts.blocked
    return total


def count_blocking(client: sync.Client, group: str, topic: str) -> StateCounts | None:
    """Like `count`, for a thread."""
    counts: StateCounts | None = client._call(count, group, topic)
    return counts


async def count(client: Client, group: str, topic: str) -> StateCounts | None:
    """Count a consumer group's messages, or return None if a running broker group cannot.

    **Raises** ClientError if a request fails.
    """
    parts = []
    with suppress(NoRoute):
        for queue in {queue.broker: queue for queue in await client.queues(topic)}.values():
            request = GetMessageCounts(consumer_group=group, topic=topic)
            if (body := await _request(client, queue, request)) is None:
                return None
            parts.append(decode_response(MessageCounts, body, queue).total)
    return StateCounts.sum_of(parts)


async def _request(
    client: Client, queue: Queue, request: Request[None], body: bytes = b""
) -> bytes | None:
    try:
        reply = await client._services.requester.request(
            queue, request, client._timeout_s, body=body
        )
    except ResponseError as error:
        if error.code in _UNAVAILABLE:
            return None
        raise
    return reply.body
