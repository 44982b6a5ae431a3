"""A popped message, the handle that identifies it to its broker, and how long that is valid."""

import math

import anyio
from attrs import define, evolve

from dledger_py.client.consume.pop_acks import COMPLETE_S
from dledger_py.client.errors import ResponseError
from dledger_py.client.messages import Message
from dledger_py.client.pull import records
from dledger_py.client.queues import Queue
from dledger_py.client.transport.connection import Reply
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.remoting.commands.pop import (
    ChangeInvisibleTime,
    Handle,
    Origin,
    PopReply,
    decode_handle,
    parse_popped,
)
from dledger_py.remoting.wire import properties as property_text
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Malformed

StoredQueue = tuple[Queue, Origin]
"""A queue of the topic, or the queue with the same id in one of the group's retry topics."""


@define(eq=False, kw_only=True)
class PoppedMessage:
    """A popped message. Times in seconds are those of the event loop's monotonic clock."""

    message: Message
    handle: Handle
    since: float
    """When its current invisible time began."""
    since_ms: int
    """The same by the broker's clock, which an embedded cluster can move."""
    until: float
    """When its current invisible time ends."""
    renewals: int = 0
    is_renewing: bool = False
    """Whether a request is in flight that replaces the handle."""
    is_renewable: bool = True

    @property
    def stored_queue(self) -> StoredQueue:
        """The queue whose order the message belongs to."""
        return self.message.queue, self.handle.origin

    async def change_time(
        self, asker: QueueRequester, group: str, invisible_s: float, *, suspend: bool = False
    ) -> None:
        """Make the message invisible for *invisible_s* from now on, and keep its new handle. With
        *suspend*, its next delivery does not count as a further attempt.

        **Raises** ClientError.
        """
        handle, queue = self.handle, self.message.queue
        request = ChangeInvisibleTime(
            consumer_group=group,
            topic=handle.real_topic(group, queue.topic),
            queue_id=handle.queue_id,
            extra_info=handle.encode(),
            offset=handle.offset,
            invisible_time=max(1, int(invisible_s * 1000)),
            suspend=suspend,
        )
        asked_at = anyio.current_time()
        try:
            changed = (await asker.ask(queue, request, COMPLETE_S)).header
        except ResponseError as error:
            if error.code == ResponseCode.NO_MESSAGE:  # the handle is outdated
                self.until = -math.inf
            raise
        self.handle = evolve(
            handle,
            first_offset=handle.offset,
            pop_ms=changed.pop_time,
            invisible_ms=changed.invisible_time,
            revive_qid=changed.revive_qid,
        )
        # A message that was popped in order keeps the time of its pop.
        self.since_ms = max(changed.pop_time, self.since_ms + int((asked_at - self.since) * 1000))
        self.since, self.until = asked_at, anyio.current_time() + invisible_s


def handles_of(queue: Queue, reply: Reply[PopReply]) -> list[tuple[Handle, int]]:
    """The handle of each message in *reply*, and how often it was popped in order before.

    **Raises** Malformed.
    """
    header = reply.header
    listed = parse_popped(header)
    places: dict[tuple[Origin, int], int] = {}
    handles = []
    for record in records(queue, reply.body):
        text = record.property(property_text.POP_CK)
        if text is not None:
            handles.append((decode_handle(text), 0))
            continue
        key = (_origin(record.topic, queue.topic), record.queue_id)
        place = places[key] = places.get(key, -1) + 1
        of_queue = listed.get(key)
        if of_queue is None or place >= len(of_queue.offsets):
            raise Malformed(f"a message of queue {record.queue_id} has no handle")
        handle = Handle(
            first_offset=of_queue.first_offset,
            pop_ms=header.pop_time,
            invisible_ms=header.invisible_time,
            revive_qid=header.revive_qid,
            origin=of_queue.origin,
            broker_name=queue.broker,
            queue_id=record.queue_id,
            offset=of_queue.offsets[place],
        )
        handles.append((handle, of_queue.counts[place]))
    return handles


def _origin(stored_in: str, popped_from: str) -> Origin:
    if stored_in == popped_from:
        return Origin.TOPIC
    return Origin.RETRY_V2 if "+" in stored_in else Origin.RETRY
