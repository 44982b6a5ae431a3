"""Reads one assigned queue, with flow control, and commits its offset.

Invariants:

* Reading starts at the group's committed offset, or at `from_` if there is none (see `start`). The
  offset is fetched once per assignment.
* The reader holds at most `UNFINISHED_MAX` unfinished messages, and `pull_budget` limits their
  size. It reads at most `SPAN_MAX` messages beyond the oldest unfinished message, which limits the
  number of duplicates after a crash.
* Reading starts only after the previous reader has released the queue (see `handover`). A reader's
  commits are sequential, so an older offset never overwrites a newer one.
* The reader checks tags again, because the broker compares only their hashes, which may collide.
* In broadcast mode, nothing is committed. Reading starts at `from_`, or at the position that the
  assignment has kept for the queue.
* A stopped reader never delivers or completes another message.
* In ordered mode (with `locks`), the reader reads, delivers, completes and commits only while this
  consumer owns the queue. After regaining ownership, the reader waits for the messages that are
  being handled, and then resumes from the committed offset.
* After `retire`, a reader delivers no new messages, but the messages that are being handled can
  still be completed.
"""

import logging
import random
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from datetime import datetime
from typing import Final, Protocol

import anyio
from attrs import define, field

from dledger_py.client.arguments import From
from dledger_py.client.consume.advice import FilterMonitor
from dledger_py.client.consume.handover import Handover
from dledger_py.client.consume.offset_tracker import OffsetTracker
from dledger_py.client.consume.pull_budget import PullBudget, ReaderBudget
from dledger_py.client.consume.queue_locks import QueueLocks
from dledger_py.client.consume.start import GroupStart
from dledger_py.client.errors import (
    AUTH_ERRORS,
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
    LONG_POLL_MARGIN_S,
    PULL_CODES,
    committed_offset,
    offset_at,
    pull_request,
    search_by_pulls,
    unwrapped_records,
)
from dledger_py.client.queues import Queue
from dledger_py.client.subscriptions import ConsumeOptions, Subscription
from dledger_py.client.transport import retry
from dledger_py.client.transport.connection import Reply
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.remoting.commands.offsets import GetMaxOffset, UpdateConsumerOffset
from dledger_py.remoting.commands.pull import PullReply
from dledger_py.remoting.commands.topic_prefixes import RETRY_PREFIX
from dledger_py.remoting.wire.codes import ResponseCode

logger = logging.getLogger(__name__)

UNFINISHED_MAX = 1000
"""The maximum number of unfinished messages per queue. The Java client has the same limit."""

SPAN_MAX = 2000
"""The number of messages to read ahead of the oldest unfinished one.

The Java client has the same limit, but counts offsets, including those that have no message.
"""

PULL_BATCH_SIZE = 256
"""The number of messages to request per pull. Apache's brokers return at most 32, and this
project's broker returns as many as fit in 256 KiB.
"""

PULL_WAIT_S = 15.0
"""How long the broker may suspend a pull that finds no messages. The Java client does the same."""

OFFSET_TIMEOUT_S = 5.0
"""The timeout for looking up or committing an offset."""

EMPTY_RESPONSE_PAUSE_S = 0.05
"""The delay after an immediate empty response. Without it, a broker that does not support long
polling would receive thousands of pulls per second.
"""

LAGGING_PAUSE_S = 0.2
"""The delay before pulling again from a broker that lags behind its leader."""

LOCKED_PAUSE_S = 1.0
"""The delay before trying again to lock a queue that another consumer owns.

The Java client retries at the same interval.
"""

# The consumer is not registered yet: its heartbeat is in flight, or the broker has restarted.
_UNREGISTERED_CODES = frozenset(
    {
        ResponseCode.SUBSCRIPTION_NOT_EXIST,
        ResponseCode.SUBSCRIPTION_NOT_LATEST,
        ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
    }
)


OFFSET_PAST_END: Final = 2**53
"""An offset past the end of any queue, so that a pull returns no messages."""


class MessageSink(MessageSource, Protocol):
    """The interface through which a reader passes messages to its consumer."""

    _budget: PullBudget

    def _deliver(self, reader: QueueReader, messages: Sequence[Message]) -> None: ...
    def _forget(self, reader: QueueReader) -> None: ...
    async def _wait_completed(self, reader: QueueReader) -> None: ...
    async def _return_stragglers(self, reader: QueueReader) -> None: ...
    def _abort(self, error: ConsumerFailed) -> None: ...


@define(eq=False)
class QueueReader:
    """Reads one queue for as long as it is assigned to this consumer."""

    queue: Queue
    _group: str
    _subscription: Subscription
    _options: ConsumeOptions
    _requester: QueueRequester
    _consumer: MessageSink
    _on_unregistered: Callable[[], None]
    _filter_monitor: FilterMonitor
    _start: GroupStart
    _locks: QueueLocks | None = None
    _handover: Handover | None = None
    _resume_at: int | None = None
    stopped: bool = field(default=False, init=False)
    retiring: bool = field(default=False, init=False)
    _progress: OffsetTracker | None = field(default=None, init=False)
    _unfinished: dict[int, Message] = field(factory=dict, init=False)
    _budget: ReaderBudget = field(init=False)
    _has_backlog: bool = field(default=False, init=False)
    """Whether the next pull is expected to return messages immediately."""
    _last_commit: int | None = field(default=None, init=False)
    _has_committed: bool = field(default=False, init=False)
    _commit_lock: anyio.Lock = field(factory=anyio.Lock, init=False)
    _capacity_freed: anyio.Event = field(factory=anyio.Event, init=False)
    _scope: anyio.CancelScope = field(factory=anyio.CancelScope, init=False)
    _pull_scope: anyio.CancelScope = field(factory=anyio.CancelScope, init=False)
    _seek_to: int | None = field(default=None, init=False)

    def __attrs_post_init__(self) -> None:
        self._budget = ReaderBudget(self._consumer._budget, self.queue.broker)

    # --- completing messages ---------------------------------------------------------------------

    def complete(self, message: Message) -> bool:
        """Mark *message* as complete. Return False if this reader has already dropped it."""
        if not self.holds(message):
            return False
        del self._unfinished[message.queue_offset]
        assert self._progress is not None
        self._progress.complete(message.queue_offset)
        self._capacity_freed.set()
        return True

    def replace(self, message: Message, redelivery: Message) -> bool:
        """Replace *message* with *redelivery*. Return False if this reader cannot redeliver it."""
        if self.retiring or not self.holds(message):
            return False
        self._unfinished[message.queue_offset] = redelivery
        self._budget.put_back(redelivery)
        return True

    def holds(self, message: Message) -> bool:
        """Check whether *message* is unfinished and its queue has not been revoked."""
        return (
            not self.stopped
            and self._unfinished.get(message.queue_offset) is message
            and self._check_ownership()
        )

    def take(self, message: Message) -> bool:
        """Remove *message* from the buffer, and return whether it may be delivered."""
        if self._unfinished.get(message.queue_offset) is not message:
            return False
        if self._budget.has_its_share:
            self._capacity_freed.set()
        self._budget.remove(message)
        return not self.retiring and not self.stopped and self._check_ownership()

    def _check_ownership(self) -> bool:
        """Return whether this consumer owns the queue. If not, stop waiting for buffer space."""
        if self._locks is None or self._locks.owns(self.queue):
            return True
        self._pull_scope.cancel()
        return False

    def stragglers(self) -> list[Message]:
        """Return the unfinished messages that precede a completed one."""
        if self._progress is None or self.stopped:
            return []
        offsets = self._progress.stragglers
        return [self._unfinished[offset] for offset in offsets if offset in self._unfinished]

    def seek(self, offset: int) -> None:
        """Continue at *offset*, and drop all unfinished messages."""
        self._unfinished.clear()
        self._progress = None
        self._seek_to = offset
        self._pull_scope.cancel()

    # --- reading ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """Read the queue until `stop` or `retire` is called."""
        with self._scope, closing(self._budget):
            if self._handover is not None:
                try:
                    await self._handover.wait_released(self.queue)
                except ClientClosed:
                    return
            failures = 0
            while not self.stopped:
                try:
                    if self._locks is not None and not self._locks.owns(self.queue):
                        await self._acquire_ownership(self._locks)
                    if self._progress is None and self._seek_to is None:
                        start = await self._start_offset()
                        logger.info(
                            "consumer group %s is reading %s from offset %d",
                            self._group,
                            self.queue,
                            start,
                        )
                        self._progress = OffsetTracker(start)
                        await self._detect_backlog(start)
                    if self._seek_to is not None:
                        await self._drop_unfinished()
                        self._progress, self._seek_to = OffsetTracker(self._seek_to), None
                        self._has_backlog = True
                    with anyio.CancelScope() as self._pull_scope:
                        await self._read()
                    failures = 0
                except ClientClosed:
                    return
                except AUTH_ERRORS as error:
                    self._consumer._abort(consumer_not_admitted(self._group, error))
                    return
                except ConsumerFailed as error:
                    self._consumer._abort(error)
                    return
                except ClientError as error:
                    failures += 1
                    await self._after_failure(error, failures)

    async def _acquire_ownership(self, locks: QueueLocks) -> None:
        """Wait until this consumer owns the queue."""
        self._progress = None
        await self._drop_unfinished()
        while not await locks.acquire(self.queue):
            logger.debug(
                "consumer group %s is waiting for %s, which another consumer owns",
                self._group,
                self.queue,
            )
            await anyio.sleep(LOCKED_PAUSE_S)

    async def _drop_unfinished(self) -> None:
        """Drop all unfinished messages."""
        self._unfinished.clear()
        self._budget.clear()
        if self._locks is not None:  # An ordered queue has at most one message in progress.
            await self._consumer._wait_completed(self)
        self._consumer._forget(self)

    async def _detect_backlog(self, offset: int) -> None:
        """Find out whether the first pull must wait for its turn, without receiving a message."""
        request = GetMaxOffset(topic=self.queue.topic, queue_id=self.queue.queue_id)
        with suppress(ResponseError):
            reply = await self._requester.request_once(self.queue, request, retry.ATTEMPT_TIMEOUT_S)
            self._has_backlog = reply.header.offset > offset

    async def _after_failure(self, error: ClientError, failures: int) -> None:
        if isinstance(error, ResponseError) and error.code in _UNREGISTERED_CODES:
            self._on_unregistered()
        level = logging.WARNING if failures == 3 else logging.DEBUG
        logger.log(level, "could not read %s and will retry: %s", self.queue, error)
        await anyio.sleep(retry.consumer_pause_s(error, failures, random.random()))

    async def _read(self) -> None:
        progress = self._progress
        assert progress is not None
        await self._wait_capacity(progress)
        try:
            if self._has_backlog:
                await self._budget.start_transfer()
            await self._pull(progress)
        finally:
            self._budget.end_transfer()

    async def _wait_capacity(self, progress: OffsetTracker) -> None:
        while (
            progress.unfinished >= UNFINISHED_MAX
            or progress.span >= SPAN_MAX
            or self._budget.has_its_share
        ):
            self._capacity_freed = anyio.Event()
            await self._capacity_freed.wait()

    async def _pull(self, progress: OffsetTracker) -> None:
        request = pull_request(
            self.queue,
            progress.next_offset,
            group=self._group,
            max_messages=min(PULL_BATCH_SIZE, UNFINISHED_MAX - progress.unfinished),
            selection=self._subscription.selection,
            wait_s=0 if self._has_backlog else PULL_WAIT_S,  # Other queues wait for a transfer.
        )
        requested_at = anyio.current_time()
        try:
            timeout_s = PULL_WAIT_S + LONG_POLL_MARGIN_S
            reply = await self._requester.request_once(self.queue, request, timeout_s, PULL_CODES)
        except ResponseError as error:
            self._has_backlog = False  # A queue that keeps failing must not delay the others.
            if error.code == ResponseCode.SUBSCRIPTION_PARSE_FAILED:
                raise subscription_refused(self._subscription.expression, error) from error
            raise
        self._has_backlog = reply.header.next_begin_offset < reply.header.max_offset
        if reply.code == ResponseCode.SUCCESS:
            self._accept(progress, reply)
            return
        self._budget.end_transfer()
        if reply.code == ResponseCode.PULL_OFFSET_MOVED:
            await self._move(progress, reply.header)
            return
        self._skip_to(progress, reply.header.next_begin_offset)
        self._has_backlog &= reply.code != ResponseCode.PULL_NOT_FOUND
        if anyio.current_time() - requested_at < EMPTY_RESPONSE_PAUSE_S:
            await anyio.sleep(EMPTY_RESPONSE_PAUSE_S)

    def _accept(self, progress: OffsetTracker, reply: Reply[PullReply]) -> None:
        pulled_messages = [
            as_message(record, self.queue, self._consumer)
            for record in unwrapped_records(self.queue, reply.body)
            # Earlier messages were already delivered, or belong to another reader.
            if record.queue_offset >= progress.next_offset
        ]
        matching_messages = [
            message for message in pulled_messages if self._subscription.matches_tag(message.tag)
        ]
        if matching_messages and not self._budget.admit(matching_messages):
            self._has_backlog = True  # The messages are pulled again when there is room.
            return
        for message in matching_messages:
            self._unfinished[message.queue_offset] = message
        next_offset = max(reply.header.next_begin_offset, progress.next_offset)
        progress.record_read([message.queue_offset for message in matching_messages], next_offset)
        if matching_messages:
            self._filter_monitor.record_match()
            self._consumer._deliver(self, matching_messages)

    def _skip_to(self, progress: OffsetTracker, next_offset: int) -> None:
        # A broker that lags behind its leader may return an offset that was already read.
        if next_offset > progress.next_offset:
            self._filter_monitor.record_skipped(next_offset - progress.next_offset)
            progress.record_read([], next_offset)

    async def _move(self, progress: OffsetTracker, reply: PullReply) -> None:
        """Move to the offset that the broker suggests after message expiry or an offset reset."""
        if reply.max_offset < progress.next_offset:
            # The queue ends before the read position, so either messages were lost or this broker
            # is lagging. Query the leader to find out.
            max_offset = reply.max_offset
            # Do not fall back to a pull, which clears a pending reset.
            with suppress(AccessDenied):
                max_offset = await offset_at(
                    self._requester, self.queue, "last", self._group, OFFSET_TIMEOUT_S
                )
            if max_offset >= progress.next_offset:
                await anyio.sleep(LAGGING_PAUSE_S)
                return
        offset = reply.next_begin_offset
        logger.warning(
            "consumer group %s: the broker moved the position in %s to offset %d",
            self._group,
            self.queue,
            offset,
        )
        await self._drop_unfinished()
        self._progress = OffsetTracker(offset)
        self._last_commit = None  # A reset has overwritten it.

    # --- offsets ---------------------------------------------------------------------------------

    @property
    def position(self) -> int | None:
        """The offset at which a new reader would resume, or None if not known yet."""
        if self._progress is not None:
            return self._progress.commit_offset
        return self._resume_at if self._seek_to is None else self._seek_to

    async def _start_offset(self) -> int:
        if self._resume_at is not None:
            return self._resume_at
        is_retry_queue = self.queue.topic.startswith(RETRY_PREFIX)
        if not is_retry_queue:
            await self._start.record(self.queue)
        if not self._options.broadcast:
            committed = await self._committed_offset()
            may_skip = committed is None and self._options.from_ != "first"
            if may_skip and self._requester.is_apache(self.queue):
                # A slave may lack the offset. Only the master can confirm that there is none.
                committed = await self._committed_offset(set_zero_if_not_found=False)
            if committed is not None:
                return committed
        return await self.find("first" if is_retry_queue else self._options.from_)

    async def find(self, position: From) -> int:
        """Convert *position* to an offset. **Raises** ClientError on failure."""
        return await find_offset(self._requester, self.queue, self._group, position)

    async def _committed_offset(self, *, set_zero_if_not_found: bool | None = None) -> int | None:
        offset = await committed_offset(
            self._requester,
            self.queue,
            self._group,
            OFFSET_TIMEOUT_S,
            set_zero_if_not_found=set_zero_if_not_found,
        )
        if offset is not None:
            self._last_commit = offset
        return offset

    async def commit(self) -> None:
        """Commit the offset if it has changed since the last commit.

        **Durability**: when this method returns, the offset is in the replicated log.

        **Raises** ClientError if the request fails.
        """
        async with self._commit_lock:
            await self._commit()

    async def commit_unless_superseded(self) -> None:
        """Commit the offset, unless another consumer has overwritten this reader's last commit.

        The other consumer may have started reading before the handover finished, and its progress
        must not be lost.
        """
        async with self._commit_lock:
            last_commit = self._last_commit
            if last_commit is None or last_commit == await self._committed_offset():
                await self._commit()

    async def _commit(self) -> None:
        offset = self.position
        if offset is None or self._options.broadcast:
            return
        if self._locks is not None and not self._locks.owns(self.queue):
            return
        # Apache's brokers report 0 for a group without an offset, but cannot reset such a group.
        if offset == self._last_commit and (
            offset or self._has_committed or not self._requester.is_apache(self.queue)
        ):
            return
        request = UpdateConsumerOffset(
            consumer_group=self._group,
            topic=self.queue.topic,
            queue_id=self.queue.queue_id,
            commit_offset=offset,
            by_consumer=True,
        )
        await self._requester.request(self.queue, request, OFFSET_TIMEOUT_S)
        self._last_commit, self._has_committed = offset, True

    def retire(self) -> None:
        """Stop reading and delivering. Messages that are being handled can still be completed."""
        self.retiring = True
        self._scope.cancel()

    def stop(self) -> None:
        """Stop delivering and completing messages. The offset can still be committed."""
        self.stopped = True
        self._scope.cancel()


async def find_offset(requester: QueueRequester, queue: Queue, group: str, position: From) -> int:
    """Convert *position* to an offset. **Raises** ClientError on failure.

    As in RocketMQ, offset queries require the Get permission. A user who has only Sub needs pulls
    instead: every pull response includes the queue's minimum and maximum offsets, and a binary
    search between them finds the offset for a timestamp.
    """
    with suppress(AccessDenied):
        return await offset_at(requester, queue, position, group, OFFSET_TIMEOUT_S)
    request = pull_request(
        queue, OFFSET_PAST_END, group=group, max_messages=1, selection="*", wait_s=0
    )
    bounds = (await requester.request(queue, request, OFFSET_TIMEOUT_S, PULL_CODES)).header
    offsets = range(bounds.min_offset, bounds.max_offset)
    if not isinstance(position, datetime):
        return offsets.start if position == "first" else offsets.stop
    return await search_by_pulls(requester, queue, position, group, offsets, OFFSET_TIMEOUT_S)
