"""Reading one queue that is assigned to this consumer: from which offset, how fast, how far ahead.

Invariants:

* Reading begins at the group's committed offset, or at `from_` if there is none. The offset is
  asked for once per assignment.
* At most `IN_HAND_MAX` messages or `IN_HAND_BYTES_MAX` bytes are read and not complete, and never
  more than `SPAN_MAX` offsets lie behind the oldest of them: that many are repeated after a crash.
* Reading begins when no other member reads the queue, as far as the broker can tell (`handover`).
  The commits of one reader follow each other, so that an older offset never replaces the last one.
* Tags are compared again as strings: a broker compares their hashes, which may collide.
* When broadcasting, nothing is committed: reading begins at `from_`, or where the previous reader
  of this member stopped.
* A reader that was stopped never delivers, completes or commits again.
* In order (with `locks`), nothing is read, handed out, completed or committed while this member
  does not own the queue. When it owns it again, reading begins at the committed offset, after the
  messages that are being handled are complete.
* A reader that retires hands out nothing new; the messages that are being handled can still be
  completed.
"""

import logging
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Protocol

import anyio

from dledger_py.client.consume.advice import Matches
from dledger_py.client.consume.handover import Handover
from dledger_py.client.consume.offset_tracker import OffsetTracker
from dledger_py.client.consume.offsets_by_pull import find_by_pulls
from dledger_py.client.consume.queue_locks import QueueLocks
from dledger_py.client.errors import (
    NOT_ADMITTED,
    AccessDenied,
    ClientClosed,
    ClientError,
    ConsumerFailed,
    ResponseError,
    consumer_not_admitted,
    subscription_refused,
)
from dledger_py.client.messages import Message, MessageSource, as_message
from dledger_py.client.pull import (
    HELD_SLACK_S,
    PULL_CODES,
    as_timestamp_ms,
    pull_request,
    records,
)
from dledger_py.client.queues import Queue
from dledger_py.client.subscriptions import RETRY_PREFIX, ConsumeOptions, From, Subscription
from dledger_py.client.transport import retry
from dledger_py.client.transport.connection import Reply
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.remoting.commands.offsets import (
    GetMaxOffset,
    GetMinOffset,
    OffsetReply,
    QueryConsumerOffset,
    SearchOffset,
    UpdateConsumerOffset,
)
from dledger_py.remoting.commands.pull import PullReply
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Request

logger = logging.getLogger(__name__)

IN_HAND_MAX = 1000
"""Messages of one queue that are read and not complete; Java's limit."""

IN_HAND_BYTES_MAX = 32 * 1024 * 1024
"""Bytes of those messages; Java allows 100 MiB."""

SPAN_MAX = 2000
"""Offsets between the oldest message that is not complete and the reading position; Java's
limit."""

PULL_MESSAGES = 256
"""Messages asked for at once. Apache's brokers return at most 32; this broker as many as fit 256
KiB."""

PULL_WAIT_S = 15.0
"""How long the broker may hold a pull that finds nothing; Java's value."""

OFFSET_TIMEOUT_S = 5.0
"""How long one attempt to find the first offset, or to commit, may take."""

UNHELD_PAUSE_S = 0.05
"""The pause after an empty answer that came at once. A broker that does not hold pulls would
otherwise get thousands of them per second."""

LAGGING_PAUSE_S = 0.2
"""The pause before a member that lags behind its leader is asked again."""

LOCKED_PAUSE_S = 1.0
"""The pause before asking again for a queue that another member owns; the period of Java's
rebalancing while queues are missing."""

# Not registered yet: the heartbeat is on its way, or the broker has restarted.
_UNREGISTERED = frozenset(
    {
        ResponseCode.SUBSCRIPTION_NOT_EXIST,
        ResponseCode.SUBSCRIPTION_NOT_LATEST,
        ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
    }
)


class Deliver(MessageSource, Protocol):
    """The consumer that a reader reads for."""

    def deliver(self, reader: "QueueReader", messages: Sequence[Message]) -> None: ...
    def forget(self, reader: "QueueReader") -> None: ...
    async def wait_completed(self, reader: "QueueReader") -> None: ...
    async def return_stragglers(self, reader: "QueueReader") -> None: ...
    def fail(self, error: ConsumerFailed) -> None: ...


class QueueReader:
    """One queue, while it is assigned to this consumer."""

    def __init__(
        self,
        queue: Queue,
        group: str,
        subscription: Subscription,
        options: ConsumeOptions,
        asker: QueueRequester,
        consumer: Deliver,
        on_unregistered: Callable[[], None],
        matches: Matches,
        locks: QueueLocks | None = None,
        handover: Handover | None = None,
        resume_at: int | None = None,
    ) -> None:
        self.queue = queue
        self.stopped = False
        self.retiring = False
        self._locks = locks
        self._handover = handover
        self._group = group
        self._subscription = subscription
        self._from = options.from_
        self._broadcast = options.broadcast
        self._resume_at = resume_at
        self._asker = asker
        self._consumer = consumer
        self._on_unregistered = on_unregistered
        self._matches = matches
        self._progress: OffsetTracker | None = None
        self._held: dict[int, Message] = {}
        self._held_bytes = 0
        self._committed: int | None = None
        self._committing = anyio.Lock()
        self._capacity_freed = anyio.Event()
        self._scope = anyio.CancelScope()
        self._pulling = anyio.CancelScope()
        self._seek_to: int | None = None

    # --- settling --------------------------------------------------------------------------------

    def complete(self, message: Message) -> bool:
        """*message* needs no further delivery; False, without effect, if it is not in hand any
        more."""
        if not self._forget(message):
            return False
        assert self._progress is not None
        self._progress.complete(message.queue_offset)
        self._capacity_freed.set()
        return True

    def replace(self, message: Message, again: Message) -> bool:
        """Replace *message* by *again*, its next delivery; False if it is not in hand any more."""
        if self.retiring or not self.holds(message):
            return False
        self._held[message.queue_offset] = again
        return True

    def holds(self, message: Message) -> bool:
        """Whether *message* is in hand, and the queue is still this member's."""
        return (
            not self.stopped
            and self._held.get(message.queue_offset) is message
            and (self._locks is None or self._locks.owns(self.queue))
        )

    def delivers(self, message: Message) -> bool:
        """Whether *message* may be handed out."""
        return (
            not self.retiring
            and not self.stopped
            and self._held.get(message.queue_offset) is message
            and (self._locks is None or self._locks.owns(self.queue))
        )

    def stragglers(self) -> list[Message]:
        """Messages that are not complete and have complete ones behind them."""
        if self._progress is None or self.stopped:
            return []
        offsets = self._progress.stragglers
        return [self._held[offset] for offset in offsets if offset in self._held]

    def _forget(self, message: Message) -> bool:
        if not self.holds(message):
            return False
        del self._held[message.queue_offset]
        self._held_bytes -= len(message.stored_body)
        return True

    def seek(self, offset: int) -> None:
        """Continue at *offset*, and drop the messages that are read and not complete."""
        self._held.clear()
        self._held_bytes = 0
        self._progress = None
        self._seek_to = offset
        self._pulling.cancel()

    # --- reading ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Read until `stop`."""
        with self._scope:
            if self._handover is not None:
                try:
                    await self._handover.wait_free(self.queue)
                except ClientClosed:
                    return
            failures = 0
            while not self.stopped:
                try:
                    if self._locks is not None and not self._locks.owns(self.queue):
                        await self._own(self._locks)
                    if self._progress is None and self._seek_to is None:
                        start = await self._start_offset()
                        logger.info("%s reads %s from %d", self._group, self.queue, start)
                        self._progress = OffsetTracker(start)
                    if self._seek_to is not None:
                        await self._start_over()
                        self._progress, self._seek_to = OffsetTracker(self._seek_to), None
                    with anyio.CancelScope() as self._pulling:
                        await self._read()
                    failures = 0
                except ClientClosed:
                    return
                except NOT_ADMITTED as error:
                    self._consumer.fail(consumer_not_admitted(self._group, error))
                    return
                except ConsumerFailed as error:
                    self._consumer.fail(error)
                    return
                except ClientError as error:
                    failures += 1
                    await self._after_failure(error, failures)

    async def _own(self, locks: QueueLocks) -> None:
        """Wait until this member owns the queue."""
        self._progress = None
        await self._start_over()
        while not await locks.acquire(self.queue):
            logger.debug("%s waits for %s: another member owns it", self._group, self.queue)
            await anyio.sleep(LOCKED_PAUSE_S)

    async def _start_over(self) -> None:
        """Drop the messages that are read and not complete."""
        self._held.clear()
        self._held_bytes = 0
        if self._locks is not None:  # two messages of a queue are never out together
            await self._consumer.wait_completed(self)
            self._consumer.forget(self)

    async def _after_failure(self, error: ClientError, failures: int) -> None:
        if isinstance(error, ResponseError) and error.code in _UNREGISTERED:
            self._on_unregistered()
        level = logging.WARNING if failures == 3 else logging.DEBUG
        logger.log(level, "%s cannot be read at the moment: %s", self.queue, error)
        await anyio.sleep(retry.consumer_pause_s(error, failures, random.random()))

    async def _read(self) -> None:
        progress = self._progress
        assert progress is not None
        await self._wait_capacity(progress)
        await self._pull(progress)

    async def _wait_capacity(self, progress: OffsetTracker) -> None:
        while (
            progress.in_hand >= IN_HAND_MAX
            or progress.span >= SPAN_MAX
            or self._held_bytes >= IN_HAND_BYTES_MAX
        ):
            self._capacity_freed = anyio.Event()
            await self._capacity_freed.wait()

    async def _pull(self, progress: OffsetTracker) -> None:
        request = pull_request(
            self.queue,
            progress.next_offset,
            group=self._group,
            max_messages=min(PULL_MESSAGES, IN_HAND_MAX - progress.in_hand),
            wanted=self._subscription.selection,
            wait_s=PULL_WAIT_S,
        )
        asked_at = anyio.current_time()
        try:
            timeout_s = PULL_WAIT_S + HELD_SLACK_S
            reply = await self._asker.once(self.queue, request, timeout_s, PULL_CODES)
        except ResponseError as error:
            if error.code == ResponseCode.SUBSCRIPTION_PARSE_FAILED:
                raise subscription_refused(self._subscription.expression, error) from error
            raise
        match reply.code:
            case ResponseCode.SUCCESS:
                self._take(progress, reply)
            case ResponseCode.PULL_OFFSET_MOVED:
                await self._move(progress, reply.header)
            case _:
                self._go_on(progress, reply.header.next_begin_offset)
                if anyio.current_time() - asked_at < UNHELD_PAUSE_S:
                    await anyio.sleep(UNHELD_PAUSE_S)

    def _take(self, progress: OffsetTracker, reply: Reply[PullReply]) -> None:
        found = [
            as_message(record, self.queue, self._consumer)
            for record in records(self.queue, reply.body)
            # A message before this position was delivered already, or belongs to another reader.
            if record.queue_offset >= progress.next_offset
        ]
        wanted = [message for message in found if self._subscription.wants(message.tag)]
        for message in wanted:
            self._held[message.queue_offset] = message
            self._held_bytes += len(message.stored_body)
        next_offset = max(reply.header.next_begin_offset, progress.next_offset)
        progress.took([message.queue_offset for message in wanted], next_offset)
        if wanted:
            self._matches.found()
            self._consumer.deliver(self, wanted)

    def _go_on(self, progress: OffsetTracker, next_offset: int) -> None:
        # A member that lags behind its leader may name an offset that was read already.
        if next_offset > progress.next_offset:
            self._matches.passed_over(next_offset - progress.next_offset)
            progress.took([], next_offset)

    async def _move(self, progress: OffsetTracker, reply: PullReply) -> None:
        """The broker names another offset: messages have expired, or an operator moved the
        group."""
        if reply.max_offset < progress.next_offset:
            # Either messages were lost, or this member lags behind; the leader knows.
            latest = reply.max_offset
            with suppress(AccessDenied):  # no pull in its place: that would end a reset
                latest = await self._ask_place("last")
            if latest >= progress.next_offset:
                await anyio.sleep(LAGGING_PAUSE_S)
                return
        offset = reply.next_begin_offset
        logger.warning("%s: %s was moved to offset %d", self._group, self.queue, offset)
        await self._start_over()
        self._progress = OffsetTracker(offset)

    # --- offsets ---------------------------------------------------------------------------------

    @property
    def position(self) -> int | None:
        """The offset from which another reader would have to begin; None before the first offset is
        known."""
        if self._progress is not None:
            return self._progress.commit_offset
        return self._resume_at if self._seek_to is None else self._seek_to

    async def _start_offset(self) -> int:
        if self._resume_at is not None:
            return self._resume_at
        if not self._broadcast:
            committed = await self._committed_offset()
            if committed is not None:
                return committed
        return await self._first_offset()

    async def _committed_offset(self) -> int | None:
        request = QueryConsumerOffset(
            consumer_group=self._group, topic=self.queue.topic, queue_id=self.queue.queue_id
        )
        try:
            self._committed = await self._ask_offset(request)
            return self._committed
        except ResponseError as error:
            if error.code != ResponseCode.QUERY_NOT_FOUND:
                raise
            return None

    async def _first_offset(self) -> int:
        """Where a group begins that has committed no offset for this queue."""
        return await self.find("first" if self.queue.topic.startswith(RETRY_PREFIX) else self._from)

    async def find(self, where: From) -> int:
        """The offset of a place in this queue. **Raises** ClientError."""
        try:
            return await self._ask_place(where)
        except AccessDenied:
            return await find_by_pulls(
                self._asker, self.queue, self._group, where, OFFSET_TIMEOUT_S
            )

    async def _ask_place(self, where: From) -> int:
        topic, queue_id = self.queue.topic, self.queue.queue_id
        if isinstance(where, datetime):
            at = as_timestamp_ms(where)
            return await self._ask_offset(
                SearchOffset(topic=topic, queue_id=queue_id, timestamp=at)
            )
        if where == "first":
            return await self._ask_offset(GetMinOffset(topic=topic, queue_id=queue_id))
        return await self._ask_offset(GetMaxOffset(topic=topic, queue_id=queue_id))

    async def _ask_offset(self, request: Request[OffsetReply]) -> int:
        reply = await self._asker.ask(self.queue, request, OFFSET_TIMEOUT_S)
        return reply.header.offset

    async def commit(self) -> None:
        """Commit the progress of this group, if there is any since the last commit.

        **Durability**: on return the offset is in the replicated log. **Raises** ClientError.
        """
        async with self._committing:
            await self._commit()

    async def commit_unless_taken(self) -> None:
        """As `commit`, unless another member has committed an offset here since the last commit:
        its progress must not be reset if it did not wait for the handover."""
        async with self._committing:
            before = self._committed
            if before is None or before == await self._committed_offset():
                await self._commit()

    async def _commit(self) -> None:
        if self._progress is None or self._broadcast:
            return
        if self._locks is not None and not self._locks.owns(self.queue):
            return
        offset = self._progress.commit_offset
        if offset == self._committed:
            return
        request = UpdateConsumerOffset(
            consumer_group=self._group,
            topic=self.queue.topic,
            queue_id=self.queue.queue_id,
            commit_offset=offset,
        )
        await self._asker.ask(self.queue, request, OFFSET_TIMEOUT_S)
        self._committed = offset

    def retire(self) -> None:
        """Stop reading and handing out; messages that are being handled can still be completed."""
        self.retiring = True
        self._scope.cancel()

    def stop(self) -> None:
        """Stop delivering and completing; what is complete can still be committed."""
        self.stopped = True
        self._scope.cancel()
