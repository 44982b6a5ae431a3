"""The `PopConsumer`, which pops messages from any queue, without queue assignment.

    async with mq.pop_consumer("billing", "Orders", invisible_s=60) as messages:
        async for message in messages:
            async with message.ack_on_success():
                ...

Invariants:

* Queues are not assigned and offsets are not committed. The broker tracks each message's invisible
  time instead, so a group may have more consumers than queues.
* Each message is acknowledged once, using its handle (see `acks`). If the acknowledgement is
  missing or lost, the message's invisible time expires and the broker redelivers it, possibly to
  another consumer.
* A message does not expire before the application has seen it (see `prefetch`). When the
  consumer returns an undelivered message, it asks the broker not to count a delivery attempt.
* A delivered message does not expire before the application has settled it (see `leases`).
* A message does not wait here while another consumer of the group is idle (see `sharing`).
* A message with a tag that another consumer of the group subscribes to is returned, not skipped.
* In ordered mode, each queue's messages are delivered one at a time, and the broker withholds the
  rest of the queue meanwhile. A failed message is returned to the broker, together with the
  messages after it. If a pop's response is lost, the consumer recovers the messages by repeating
  the pop with the same attempt id.
* In *keyed* mode, the same applies to each message group or lite topic instead of each queue.
* Unless the application has chosen, the broker decides in each response whether its messages are
  ordered, according to the topic's type. The first such response switches to keyed mode.

See docs/guide/features/pop.md for the broker's guarantees.
"""

import logging
import random
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

import anyio
import anyio.lowlevel
from attrs import asdict, evolve

from dledger_py.client.arguments import PREFETCH_BYTES_MAX
from dledger_py.client.consume.advice import StallDetector
from dledger_py.client.consume.filter_check import check_filters
from dledger_py.client.consume.handover import DRAIN_TIMEOUT_S
from dledger_py.client.deadlines import within
from dledger_py.client.errors import (
    AUTH_ERRORS,
    ClientClosed,
    ClientError,
    ConsumerFailed,
    ResponseError,
    consumer_not_admitted,
    subscription_refused,
)
from dledger_py.client.failures import FailureReport
from dledger_py.client.logs import escaping_logger
from dledger_py.client.messages import (
    EXTENSION_S_MAX,
    Message,
    Received,
    timeout_or_default,
)
from dledger_py.client.pop.acks import REPORT_TIMEOUT_S
from dledger_py.client.pop.extensions import Extender, consumer_closed
from dledger_py.client.pop.group_tags import GroupTags
from dledger_py.client.pop.handles import OrderKey, PoppedMessage, parse_messages
from dledger_py.client.pop.leases import HOLD_S_MAX, LeaseKeeper
from dledger_py.client.pop.options import PopOptions
from dledger_py.client.pop.order import PopOrder
from dledger_py.client.pop.outcomes import OutcomeReporter
from dledger_py.client.pop.postponements import HANDOVERS_MAX, POSTPONING_S, return_other_tag
from dledger_py.client.pop.prefetch import CHECK_FRACTION, Prefetch, longest_transit_s
from dledger_py.client.pop.receivers import Receivers
from dledger_py.client.pop.routes import PopRoutes
from dledger_py.client.pop.sequence import PendingPop, PopSequence, SequenceFields
from dledger_py.client.pop.sharing import Sharer
from dledger_py.client.pop.splits import POP_BATCH_SIZE, Split, share_of, split_after
from dledger_py.client.pop.suspects import CHECK_S, SuspectGuard
from dledger_py.client.pull import LONG_POLL_MARGIN_S
from dledger_py.client.queues import Queue
from dledger_py.client.services import Services
from dledger_py.client.subscriptions import Subscription, pop_consumer_data
from dledger_py.client.telemetry.metrics import ClientMetrics, Status
from dledger_py.client.telemetry.probes import Activity, Probe, watched
from dledger_py.client.transport import retry
from dledger_py.client.transport.connection import Reply
from dledger_py.client.transport.pending_call import running_backend
from dledger_py.client.transport.tasks import Starter, open_tasks
from dledger_py.client.usage import reject_sync_iteration
from dledger_py.remoting.commands.pop import (
    ANY_QUEUE,
    FROM_FIRST,
    FROM_LAST,
    HOLD_INTERVAL_FRACTION,
    IN_ORDER,
    PopMessage,
    PopReply,
)
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Request

logger = escaping_logger(__name__)

POP_CODES = (
    ResponseCode.SUCCESS,
    ResponseCode.PULL_NOT_FOUND,
    ResponseCode.POLLING_FULL,
    ResponseCode.POLLING_TIMEOUT,
)
"""The response codes of a pop that are not errors."""

KEYED_POPS_MAX = 4
"""How many pops a keyed consumer can have in flight for one topic and broker group.

A second pop starts only if the handlers need another full batch while the first one is in flight.
"""

POLL_TIMEOUT_S = 15.0
"""How long the broker may suspend a pop that finds no messages. The Java client does the same."""

CLOSE_TIMEOUT_S = 5.0

END_POLLS_TIMEOUT_S = 1.0
"""How long a closing consumer waits for a broker that has been asked to end its long polls."""

RESPONSE_WAIT_S = 0.1
"""How long a closing consumer waits for a pop response.

After this time, the consumer assumes that the broker is holding the pop as a long poll.
"""

SHARE_INTERVAL_S = 0.25
"""How long a prefetched message waits before it is offered to the group's idle consumers."""

EMPTY_RESPONSE_PAUSE_S = 0.05
RELEASE_DELAY_S = 1.0
"""The delay before redelivering a message whose handler was cancelled."""


class PopConsumer:
    """An async iterator over popped messages, created by `Client.pop_consumer`.

    Any number of tasks may iterate over it. Iteration ends after `stop`, or when the `async with`
    block exits. ConsumerFailed is raised if the consumer cannot continue.

    :meta private-constructor:
    """

    _retry_after_s_max: float = EXTENSION_S_MAX

    def __init__(
        self,
        services: Services,
        tasks: Starter,
        group: str,
        subscriptions: Mapping[str, Subscription],
        *,
        invisible_s: float,
        concurrency: int,
        from_first: bool,
        ordered: bool | None,
        now_s: Callable[[], float],
        metrics: ClientMetrics | None = None,
        keyed: bool = False,
        fair: bool = False,
        hold_s: float = HOLD_S_MAX,
        prefetch_bytes_max: int = PREFETCH_BYTES_MAX,
    ) -> None:
        self.group = group
        self._probe: Probe | None = None
        self._services, self._subscriptions = services, subscriptions
        self._tags = {topic: GroupTags(group, item) for topic, item in subscriptions.items()}
        self._invisible_ms = int(invisible_s * 1000)
        self._hold_s = hold_s
        # The broker would mistake a longer poll for silence.
        self._poll_s = min(POLL_TIMEOUT_S, invisible_s * HOLD_INTERVAL_FRACTION)
        self._concurrency = concurrency
        self._init_mode = FROM_FIRST if from_first else FROM_LAST
        self._now_s, self._metrics = now_s, metrics
        self._outcomes = OutcomeReporter(
            requester=services.requester,
            tasks=tasks,
            group=group,
            invisible_s=invisible_s,
            wait_changed=self._wait,
            on_reported=self._notify,
        )
        self._extender = Extender(
            requester=services.requester, tasks=tasks, group=group, on_extended=self._notify
        )
        self._ordered, self._keyed, self._fair = bool(ordered), keyed, fair
        self._order_if_fifo = ordered is None
        self._prefetch = Prefetch(
            requester=services.requester,
            tasks=tasks,
            group=group,
            invisible_s=self._invisible_ms / 1000,
            waiting_max=concurrency,
            bytes_max=prefetch_bytes_max,
            order=PopOrder() if ordered else None,
            keyed=keyed,
            fair=fair,
            on_renewed=self._notify,
        )
        self._sharer = Sharer(
            requester=services.requester,
            tasks=tasks,
            group=group,
            interval_s=SHARE_INTERVAL_S,
            waiting=self._shareable,
            release=self._surrender,
            count_own_pops=self._count_pops,
        )
        self._routes = PopRoutes(
            services=services,
            group=group,
            subscriptions=subscriptions,
            start=services.group_start(group, "first" if from_first else "last"),
            on_found=self._start_polling,
            on_failure=self._abort,
        )
        self._in_progress: dict[int, PoppedMessage] = {}
        self._suspects = SuspectGuard(
            extender=self._extender,
            outcomes=self._outcomes,
            prefetch=self._prefetch,
            in_progress=self._in_progress,
        )
        self._stall = StallDetector(group, concurrency)
        self._now = running_backend().clock()
        self._receivers = Receivers()
        self._postponing_until = self._now()
        self._handed_over: deque[str] = deque(maxlen=HANDOVERS_MAX)
        self._pending_pops: list[PendingPop] = []
        self._splits: dict[Queue, Split | None] = {}
        self._needs_client_time: set[Queue] = set()
        self._changed = anyio.Event()
        self._loops = anyio.CancelScope()
        self._failure: ConsumerFailed | None = None
        self._stopping = self._is_leaving = self._ended = self._has_left_messages = False

    # --- delivering ------------------------------------------------------------------------------

    if not TYPE_CHECKING:  # Type checkers should still reject a plain `for` loop.
        __iter__ = reject_sync_iteration

    def __aiter__(self) -> PopConsumer:
        return self

    async def __anext__(self) -> Message:
        if self._probe is not None:
            self._probe.record_receiver(anyio.get_current_task())
        if self._prefetch or self._stopping or self._failure:  # Otherwise, this task waits below.
            await anyio.lowlevel.checkpoint()
            if (message := self._next_message()) is not None:
                return message
        if self._prefetch.is_limited:
            self._changed.set()  # Wake the pop loops, which are popping on demand.
        wakeup = self._receivers.add()
        try:
            while True:
                await self._stall.wait(wakeup, len(self._in_progress))
                if (message := self._next_message()) is not None:
                    return message
                wakeup = self._receivers.sleep_again()
        finally:
            self._receivers.remove(wakeup)
            self._wake_receivers()  # This task may have been cancelled after it was woken.

    def receive_nowait(self) -> Message | None:
        """Return the next message if one is ready, and None otherwise or after `stop`."""
        return None if self._stopping and self._failure is None else self._next_message()

    async def wait_ready(self) -> None:
        """Wait until `receive_nowait` may return a message, or the consumer stops or fails."""
        await anyio.lowlevel.checkpoint()
        self._changed.set()  # Wake the pop loops, which may be popping on demand.
        wakeup = self._receivers.add()
        try:
            while not self._is_ready():
                await wakeup.wait()
                wakeup = self._receivers.sleep_again()
        finally:
            self._receivers.remove(wakeup)
            self._wake_receivers()  # This task may have been cancelled after it was woken.

    def _is_ready(self) -> bool:
        if self._stopping or self._failure is not None:
            return True
        prefetch = self._prefetch
        return prefetch.ready_count > 0 and not prefetch.renewing and self._free_slots() > 0

    def _next_message(self) -> Message | None:
        if self._failure is not None:
            raise self._failure
        if self._stopping:
            raise StopAsyncIteration
        if not (prefetched_count := len(self._prefetch)) or self._free_slots() <= 0:
            return None
        popped = self._prefetch.take(self._now(), self._advanced_to_ms())
        if popped is None:
            if len(self._prefetch) < prefetched_count:  # Expired messages have been dropped.
                self._notify()
            return None
        self._start_delivery(popped)
        self._notify()
        return popped.message

    def _advanced_to_ms(self) -> int:
        return self._probe.watch.advanced_to_ms if self._probe else 0

    def _start_delivery(self, popped: PoppedMessage) -> None:
        self._in_progress[id(popped.message)] = popped
        if self._metrics is not None:
            self._metrics.record_delivery(popped.message, self.group)
        if (tracer := self._services.tracer) is not None:
            tracer.record_delivery(popped.message, self.group)

    def _free_slots(self) -> int:
        """Return how many more messages the application may receive.

        Each slot may have one outcome that the broker has not confirmed, so that acknowledgements
        and the next pop share a replication round. In order per queue, it has none. A stalled
        report occupies no slot.
        """
        reports = self._outcomes.pending - len(self._outcomes.stalled)
        if self._keyed or not self._ordered:
            reports = max(0, reports - self._ahead_max())
        return self._concurrency - len(self._in_progress) - reports

    def _ahead_max(self) -> int:
        """Return how many messages may wait for quick handlers. As many outcomes may wait."""
        return self._concurrency

    def _count_receivers(self) -> int:
        return self._receivers.count

    def stop(self) -> None:
        """Stop delivering messages. Each loop over this consumer ends after its current message.

        On exit, the `async with` block waits up to 10 s for messages that other tasks are still
        handling.
        """
        self._stopping = True
        self._notify()

    async def _drain(self) -> None:
        """Wait for the messages that are still being handled after `stop`."""
        with anyio.move_on_after(DRAIN_TIMEOUT_S):
            while self._stopping and self._in_progress:
                await self._wait()

    def _acknowledge(self, message: Received) -> None:
        """Acknowledge *message* to the broker."""
        if (popped := self._end_delivery(message, "success")) is not None:
            self._outcomes.acknowledge(popped)
            self._advance(popped)

    def _fail_message(
        self, message: Received, after_s: float | None, reason: str | None = None
    ) -> None:
        """Redeliver a failed message after *after_s* seconds, or else as the retry policy says."""
        self._fail(message, FailureReport(reason=reason, delay_s=after_s))

    def _release(
        self, message: Received, after_s: float = RELEASE_DELAY_S, reason: str | None = None
    ) -> None:
        """Redeliver an unhandled message after *after_s* seconds, without counting a failure."""
        if (popped := self._end_delivery(message, "released")) is not None:
            self._release_successors(popped)
            self._outcomes.release([popped], after_s, reason)
            if reason:  # This consumer cannot handle the message.
                self._postponing_until = self._now() + POSTPONING_S

    def _reject(self, message: Received, reason: str | None = None) -> None:
        """Send *message* to the consumer group's dead-letter queue."""
        self._fail(message, FailureReport(reason=reason, attempts_max=0))

    async def _extend(self, message: Received, invisible_s: float | None) -> None:
        """Hide *message* from other consumers for at least *invisible_s* seconds from now."""
        await anyio.lowlevel.checkpoint()
        # A shorter lease could expire before its next renewal.
        invisible_s = max(invisible_s or 0.0, self._invisible_ms / 1000)
        with within(REPORT_TIMEOUT_S, "extend()"):
            while (popped := self._in_progress.get(id(message))) is not None:
                if self._ended:
                    raise consumer_closed()
                if not popped.is_renewing:
                    await self._extender.extend(popped, invisible_s)
                    return
                await self._wait()

    async def _reply(
        self,
        message: Received,
        body: bytes,
        properties: Mapping[str, str] | None,
        timeout_s: float | None,
    ) -> None:
        """Send a reply to the request *message*."""
        remaining_s = timeout_or_default(timeout_s, self._services.timeout_s)
        await self._services.replier.reply(message, body, properties, remaining_s)

    def _activity(self) -> Activity:
        return Activity(
            handling=self._prefetch.ready_count > 0
            or bool(self._in_progress or self._suspects.waiting),
            reporting=self._outcomes.pending + self._prefetch.renewing + self._extender.pending > 0,
        )

    def _notify(self) -> None:
        self._changed.set()
        self._wake_receivers()

    def _wake_receivers(self) -> None:
        """Wake one waiting task per deliverable message, because waking all of them is slow.

        One task is always woken. It detects a stall, and passes on the end of the iteration.
        """
        if self._receivers.asleep:
            self._receivers.wake(max(1, min(self._prefetch.ready_count, self._free_slots())))

    async def _wait(self) -> None:
        if self._changed.is_set():
            self._changed = anyio.Event()
        await self._changed.wait()

    # --- reporting outcomes ----------------------------------------------------------------------

    def _fail(self, message: Received, report: FailureReport) -> None:
        if (popped := self._end_delivery(message, "failure")) is None:
            if report.on_decided is not None:
                report.on_decided(False)
        elif report.attempts_max == 0:
            self._outcomes.fail(popped, report)
            self._advance(popped)
        else:
            self._release_successors(popped)
            self._outcomes.fail(popped, report)

    def _end_delivery(self, message: Received, status: Status) -> PoppedMessage | None:
        """End the delivery and return the message's state, or None if it was not in progress."""
        popped = self._in_progress.pop(id(message), None)
        if self._ended and popped is not None:
            if status != "released":
                logger.warning(
                    "consumer group %s cannot settle message %s, because the consumer has been "
                    "closed, so it will be redelivered. Settle it inside the consumer's block",
                    self.group,
                    message.message_id,
                )
            popped, status = None, "failure"
        if self._metrics is not None:
            self._metrics.completed(message, self.group, status)
        if (tracer := self._services.tracer) is not None:
            tracer.completed(message, self.group, success=status == "success")
        self._stall.completed += 1
        return popped

    def _advance(self, popped: PoppedMessage) -> None:
        """Announce the free slot. In ordered mode, make the message after *popped* ready."""
        if self._ordered:
            self._prefetch.done(popped)
            self._dispatch_ready()
        else:
            self._notify()

    def _dispatch_ready(self) -> None:
        """Return the ready messages with other consumers' tags, and announce the rest."""
        for popped in self._prefetch.remove_other_tags():
            self._in_progress[id(popped.message)] = popped
            return_other_tag(self, popped, self._handed_over, ordered=popped.is_ordered)
        self._notify()
        self._sharer.watch()

    def _release_successors(self, popped: PoppedMessage) -> None:
        """In ordered mode, release the successors of *popped* so that they cannot overtake it."""
        self._outcomes.release(self._prefetch.remove_successors(popped))

    # --- sharing ---------------------------------------------------------------------------------

    def _shareable(self) -> Sequence[PoppedMessage]:
        return self._prefetch.ready()

    def _surrender(self, ready: Sequence[PoppedMessage]) -> None:
        self._outcomes.release(self._prefetch.surrender(ready))

    def _count_pops(self, queue: Queue) -> int:
        return len(self._pops_of(queue))

    def _pops_of(self, queue: Queue) -> list[PendingPop]:
        return [pop for pop in self._pending_pops if pop.queue == queue]

    # --- popping ---------------------------------------------------------------------------------

    async def _run(self) -> None:
        """Pop from every broker group that hosts a subscribed topic, until cancelled."""
        with self._loops:
            async with anyio.create_task_group() as loops:
                loops.start_soon(self._maintain_prefetched)
                loops.start_soon(self._renew_delivered)
                await self._routes.run()

    async def _renew_delivered(self) -> None:
        keeper = LeaseKeeper(
            extender=self._extender,
            invisible_s=self._invisible_ms / 1000,
            in_progress=self._in_progress,
        )
        await keeper.run()

    def _start_polling(self, queue: Queue, subscription: Subscription) -> None:
        loops = 1 + int(min(KEYED_POPS_MAX - 1, self._concurrency / POP_BATCH_SIZE))
        for _ in range(loops if self._keyed else 1):
            self._services.tasks.start_soon(self._pop_loop, queue, subscription)
        self._notify()

    async def _maintain_prefetched(self) -> None:
        while True:
            await anyio.sleep(self._invisible_ms / 1000 * CHECK_FRACTION)
            self._check_prefetched()

    def _check_prefetched(self) -> None:
        self._outcomes.release(self._prefetch.overdue())
        self._prefetch.keep_invisible()

    async def _pop_loop(self, queue: Queue, subscription: Subscription) -> None:
        """Pop until the consumer stops.

        This task belongs to the client rather than the consumer. It can therefore wait for the
        final pop response after the consumer has closed.
        """
        try:
            await self._pop_until_stopped(queue, subscription)
        finally:
            if not self._stopping:
                self._abort(ConsumerFailed("the client was closed before its consumer"))

    async def _pop_until_stopped(
        self, queue: Queue, subscription: Subscription, *, is_extra: bool = False
    ) -> None:
        """Pop whenever there is demand. An extra loop of a `Split` ends when there is none."""
        failures = 0
        sequence = PopSequence(self._services.pool.environment.randbits, ordered=self._ordered)
        while True:
            while not self._stopping and not (count := self._pop_size(queue, failures > 0)):
                if is_extra and not failures:
                    return
                await self._wait()
            if self._stopping:
                return
            if self._suspects.is_paused:
                await anyio.sleep(CHECK_S)
                continue
            self._start_extra_loops(queue, subscription)
            try:
                await self._pop(queue, subscription, count, sequence)
                failures = 0
            except ClientClosed:
                return
            except ClientError as error:
                if (failure := self._fatal_error(subscription, error)) is not None:
                    self._abort(failure)
                    return
                failures += 1
                self._splits[queue] = None
                level = logging.WARNING if failures == 3 else logging.DEBUG
                logger.log(
                    level,
                    "consumer group %s cannot pop from %s and will retry: %s",
                    self.group,
                    queue,
                    error,
                )
                await anyio.sleep(retry.consumer_pause_s(error, failures, random.random()))

    def _start_extra_loops(self, queue: Queue, subscription: Subscription) -> None:
        """Let the first pop of a `Split` start the others."""
        if (split := self._splits.get(queue)) and not self._count_pops(queue):
            extra_loop = partial(self._pop_until_stopped, queue, subscription, is_extra=True)
            for _ in range(split.pops - 1):
                self._services.tasks.start_soon(extra_loop)

    def _fatal_error(self, subscription: Subscription, error: ClientError) -> ConsumerFailed | None:
        """Return the consumer's failure if repeating the pop cannot help."""
        if isinstance(error, ConsumerFailed):
            return error
        if isinstance(error, AUTH_ERRORS):
            return consumer_not_admitted(self.group, error)
        code = error.code if isinstance(error, ResponseError) else None
        if isinstance(error, ResponseError) and code == ResponseCode.SUBSCRIPTION_PARSE_FAILED:
            return subscription_refused(subscription.expression, error)
        if code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            return ConsumerFailed(
                f"a broker of topic {subscription.topic!r} does not support pop mode: {error}",
                hint="pop mode requires RocketMQ 5 or later; use consumer() instead",
            )
        return None

    def _pop_size(self, queue: Queue, has_failed: bool) -> int:
        """Return how many messages to request in the next pop, or 0 if none should start yet.

        A loop that *has_failed* waits for no other, because only its pops recover its messages.
        """
        free_slots, receivers = self._free_slots(), self._count_receivers()
        if not self._keyed:
            demand = self._prefetch.demand(queue.topic, receivers)
            ahead = self._prefetch.count_ahead(queue, self._concurrency, self._now())
            ahead = min(ahead, self._ahead_max())
            count = ahead + min(free_slots - len(self._prefetch), demand)
            # Every pop costs a replication round, so quick handlers get their messages in batches.
            is_early = count < min(ahead, POP_BATCH_SIZE) and self._prefetch.ready_count > 0
            self._outcomes.acknowledger.hold(is_early)
            if is_early or count <= 0:
                return 0
            return share_of(count, self._splits.get(queue), self._pops_of(queue)) or int(has_failed)
        demand = self._prefetch.demand(queue.topic, max(0, min(receivers, free_slots)))
        requested = sum(pop.messages_max for pop in self._pops_of(queue))
        needs_pop = not requested or demand - requested >= POP_BATCH_SIZE
        return min(POP_BATCH_SIZE, demand) if needs_pop else 0

    async def _pop(
        self, queue: Queue, subscription: Subscription, count: int, sequence: PopSequence
    ) -> None:
        # A timestamp of 0 makes the broker use its own clock. Early RocketMQ 5 brokers interpret 0
        # as 1970 and respond immediately. In that case, the next pop carries this machine's time.
        born_ms = int(self._now_s() * 1000) if queue in self._needs_client_time else 0
        tags = self._tags[subscription.topic]
        sent_tags = tags.encoded()
        count = min(POP_BATCH_SIZE, count + tags.extra_count(queue))
        request = self._request(subscription, count, sequence.next_fields(), born_ms)
        pop = PendingPop(queue, count, self._now())
        self._pending_pops.append(pop)
        try:
            reply = await self._services.requester.request_once(
                queue, request, POLL_TIMEOUT_S + LONG_POLL_MARGIN_S, POP_CODES
            )
        finally:
            self._pending_pops.remove(pop)
            if self._stopping:
                self._notify()
        tags.update(sent_tags, reply.header.group_tags)
        sequence.record_response()
        self._prefetch.backlogs[queue] = reply.header.rest_num
        self._splits[queue] = None
        if reply.code == ResponseCode.SUCCESS:
            popped_messages = self._parse(queue, reply)
            hold_s = 0.0 if self._services.requester.is_apache(queue) else self._hold_s
            if subscription.tags and not self._services.requester.is_apache(queue):
                tags.mark(queue, popped_messages)
            waited_s = self._now() - pop.started_at
            transit_s = longest_transit_s(len(reply.body), waited_s)
            if popped_messages and not self._ordered:
                self._splits[queue] = split_after(
                    messages=len(popped_messages),
                    size_bytes=len(reply.body),
                    waited_s=waited_s,
                    messages_max=min(reply.header.rest_num, self._concurrency + self._ahead_max()),
                    bytes_max=self._prefetch.bytes_max,
                )
            for popped in popped_messages:
                popped.hold_s, popped.transit_s = hold_s, transit_s
            if self._is_leaving:
                await self._outcomes.release_now(popped_messages)
            else:
                accept = partial(self._accept, subscription, popped_messages)
                is_suspect = bool(reply.header.suspect and popped_messages)
                self._suspects.screen(popped_messages, accept, is_suspect=is_suspect)
                await self._prefetch.detect_priorities(queue, popped_messages)
                await anyio.lowlevel.checkpoint()  # The handlers start before the next pop does.
        elif anyio.current_time() - pop.started_at < EMPTY_RESPONSE_PAUSE_S:
            if reply.code == ResponseCode.POLLING_TIMEOUT:
                self._needs_client_time ^= {queue}
            await anyio.sleep(EMPTY_RESPONSE_PAUSE_S)

    def _request(
        self, subscription: Subscription, count: int, identity: SequenceFields, born_ms: int
    ) -> Request[PopReply]:
        return PopMessage(
            consumer_group=self.group,
            topic=subscription.topic,
            queue_id=ANY_QUEUE,
            max_msg_nums=count,
            invisible_time=self._prefetch.lease_ms,
            poll_time=int(self._poll_s * 1000),
            born_time=born_ms,
            init_mode=self._init_mode,
            exp_type=subscription.expression_type,
            exp=subscription.expression,
            order=self._ordered and not self._order_if_fifo,
            order_if_fifo=self._order_if_fifo or None,
            by_message_group=self._keyed if self._ordered else None,
            fair=self._fair or None,
            hold_time=int(self._hold_s * 1000),
            confirms_suspects=True,
            returns_other_tags=bool(subscription.tags) or None,
            group_tags=self._tags[subscription.topic].encoded(),
            is_postponing=self._now() < self._postponing_until or None,
            **identity,
        )

    def _parse(self, queue: Queue, reply: Reply[PopReply]) -> list[PoppedMessage]:
        if not self._order_if_fifo:
            return parse_messages(queue, reply, self, ordered=self._ordered, keyed=self._keyed)
        is_fifo = reply.header.revive_qid == IN_ORDER
        if is_fifo and not self._ordered:
            self._ordered = self._keyed = True
            self._prefetch.keep_order_per_key()
            self._outcomes.acknowledger.hold(False)
        return parse_messages(queue, reply, self, ordered=is_fifo, keyed=is_fifo)

    def _accept(self, subscription: Subscription, popped_messages: Sequence[PoppedMessage]) -> None:
        by_key: dict[OrderKey, list[PoppedMessage]] = {}
        for popped in popped_messages:
            if popped.has_other_tag or subscription.matches_tag(popped.message.tag):
                by_key.setdefault(popped.order_key, []).append(popped)
            else:  # No consumer subscribes to the tag, which usually matched by a hash collision.
                self._outcomes.acknowledge(popped)
        for key, messages in by_key.items():
            if self._metrics is not None:
                self._metrics.record_received((popped.message for popped in messages), self.group)
            self._prefetch.add(key, messages)
        self._dispatch_ready()

    def _abort(self, error: ConsumerFailed) -> None:
        self._failure = self._failure or error
        self._notify()

    # --- joining and leaving ---------------------------------------------------------------------

    @asynccontextmanager
    async def _in_group(
        self, on_eviction: Callable[[str], None] | None = None
    ) -> AsyncIterator[None]:
        """Join the consumer group, and close the consumer when the block exits."""
        subscriptions = self._subscriptions
        data = pop_consumer_data(self.group, subscriptions, int(self._now_s() * 1000))
        await check_filters(self._services, self.group, subscriptions.values())
        if (start := self._routes.start).skips_history:
            data = evolve(data, skips_history=True)
            await start.open(subscriptions)
        self._services.membership.join(data, lambda: None, on_eviction=on_eviction)
        try:
            with watched(self._services.pool.watch, self, self.group, subscriptions) as self._probe:
                yield
                await self._drain()
        finally:
            await self._close()

    @asynccontextmanager
    async def _popping(self, tasks: Starter) -> AsyncIterator[None]:
        """Join the consumer group, and pop for the duration of the block."""
        async with self._in_group():
            await self._routes.register()
            tasks.start_soon(self._run, name=f"{self.group} pops")
            yield

    async def _close(self) -> None:
        """Return undelivered messages, wait for pending acknowledgements, and leave the group.

        If a broker still holds a long poll from this consumer, that poll would immediately pop the
        returned messages again. The messages therefore stay invisible until all pops have completed
        or timed out.
        """
        self.stop()
        self._loops.cancel()
        withheld_messages: Sequence[PoppedMessage] = ()
        try:
            with anyio.move_on_after(CLOSE_TIMEOUT_S / 2, shield=True):
                last_pop_at = max((pop.started_at for pop in self._pending_pops), default=0.0)
                await self._wait_for_pops(last_pop_at + RESPONSE_WAIT_S)
                self._is_leaving = True
                self._suspects.close()
                ready, later = self._prefetch.remove_all()
                withheld_messages = ready if self._may_pop_again() else ()
                self._outcomes.release(later)
                self._outcomes.release(ready, self._poll_s if withheld_messages else 0.0)
                await self._wait_for_reports()
                await self._end_polls()
        finally:  # Under asyncio, `Task.cancel` ignores the shield.
            self._ended, deadline = True, anyio.current_time() + CLOSE_TIMEOUT_S
            if not self._has_left_messages:  # Leaving would end the leases of ordered ones.
                await self._services.membership.leave(self.group)
        if withheld_messages:
            with anyio.CancelScope(deadline=deadline, shield=True):
                await self._wait_for_pops(anyio.current_time() + RESPONSE_WAIT_S)
                if not self._pending_pops:
                    await self._outcomes.release_now(withheld_messages)

    async def _wait_for_reports(self) -> None:
        """Wait for the outcomes, and release the messages that they unblock for a pending pop.

        If such a response arrived after the consumer had left, it would count as an attempt.
        """
        await self._outcomes.wait_reported()
        while self._ordered and (count := len(self._pending_pops)):
            await self._wait_for_pops(anyio.current_time() + RESPONSE_WAIT_S)
            await self._outcomes.wait_reported()
            if len(self._pending_pops) == count:
                return

    async def _end_polls(self) -> None:
        """End the pops that wait on our brokers, and release what they have received meanwhile.

        Leaving ends every lease as a failed attempt, even if its response is still on the way.
        """

        def is_polling() -> bool:
            is_apache = self._services.requester.is_apache
            return not all(is_apache(pop.queue) for pop in self._pending_pops)

        if is_polling() and not self._has_left_messages:
            with anyio.move_on_after(END_POLLS_TIMEOUT_S):
                await self._services.membership.end_polls(self.group)
                while is_polling():
                    await self._wait()
        await self._outcomes.wait_reported()

    def _may_pop_again(self) -> bool:
        """Check whether a pop in flight could receive a message that this consumer returns."""
        return bool(self._pending_pops)

    async def _wait_for_pops(self, deadline: float) -> None:
        with anyio.CancelScope(deadline=deadline):
            while self._pending_pops:
                await self._wait()


@asynccontextmanager
async def open_pop_consumer(
    services: Services,
    group: str,
    subscriptions: Mapping[str, Subscription],
    options: PopOptions,
    *,
    now_s: Callable[[], float],
    metrics: ClientMetrics | None = None,
) -> AsyncIterator[PopConsumer]:
    """Run a pop consumer in *group* for the duration of the block."""
    async with open_tasks() as tasks:
        consumer = PopConsumer(
            services, tasks, group, subscriptions, now_s=now_s, metrics=metrics, **asdict(options)
        )
        async with consumer._popping(tasks):
            yield consumer
