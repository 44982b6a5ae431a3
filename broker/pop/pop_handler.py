"""The pop handler, which leases messages from any queue of a topic to one consumer in a group.

The lease lasts for the invisible time that the consumer requests (see `invisible_time`). Only the
leader hands out messages. It selects the messages (see `selection`) and responds once the claim is
committed to the log. No later leader can therefore give the same messages to another consumer. If
the response is lost, the messages are redelivered when their invisible time expires.

A pop that finds no messages is suspended until a message arrives or the client's timeout expires.
Followers also suspend pops. A follower forwards a pop to the leader once a message seems to be
available. The leader does not suspend a forwarded pop.

See also: `responses` encodes the response, and `acknowledgements` handles acknowledgements.

Source: docs/development/protocol/transactions-delays-pop.md; PopMessageProcessor.java,
PopLongPollingService.java.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from attrs import define, field, frozen

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.broker.consume.long_polls import HeldPull
from dledger_py.broker.consume_checks import MessageFilter
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import GroupNotFound
from dledger_py.broker.message_access import check_popped_access, filter_for_pop
from dledger_py.broker.pop.batch import ErrorCallback, Outcomes, PopCallback
from dledger_py.broker.pop.owners import PopOwners
from dledger_py.broker.pop.queues import PopQueues
from dledger_py.broker.pop.responses import PopResponse, build_response, empty_response
from dledger_py.broker.pop.selection import (
    RECHECK_MS,
    InFlightLimitReached,
    QueueBlocked,
    QueueQuery,
    SelectedMessages,
)
from dledger_py.broker.state.commands.pops import Pop
from dledger_py.broker.state.replies import Reason
from dledger_py.broker.store.message_reader import BYTES_MAX
from dledger_py.remoting.commands.pop import (
    PopMessage,
    PopReply,
)
from dledger_py.remoting.router import DeferredResponse, Refused, RequestContext, Response, handles
from dledger_py.remoting.wire.codes import ResponseCode

LOST_RACES_MAX: Final = 16
"""How many times a pop may repeat its search after losing its messages to other pops."""

CLAIMS_MAX: Final = 1_024
"""The maximum number of queues in one proposed pop.

A pop reaches this limit only when it skips trimmed or non-matching messages in many queues. A topic
can have 65,536 queues, which is too many for one log entry.
"""

SEARCH_MS_MAX: Final = 10
"""How long a pop may search before it yields to the event loop. A search takes this long only with
thousands of queues, or with hundreds of queues and a filter that rarely matches.
"""

EMPTY_SEARCHES_MAX: Final = 10_000
"""The maximum size of `PopHandler._empty_searches`.

The cache is cleared when it is full. Each suspended pop then repeats its search.
"""


@define(eq=False)
class _Search:
    """The progress of a pop's search through the queues."""

    queues: Iterator[QueueQuery]
    messages_total: int
    """The total number of stored messages when the search started."""
    blocked_ms: list[int] = field(factory=list)
    """The times at which ordered queues with messages in flight will be unblocked."""
    full: bool = False
    """Whether any queue has reached its limit of messages in flight."""


@define(eq=False, kw_only=True)
class _Pop:
    """The state of one pop, from request to response."""

    request: PopMessage
    context: RequestContext
    deferred: DeferredResponse[PopReply]
    message_filter: MessageFilter
    until_ms: int
    """When the client's timeout expires, on the monotonic clock."""
    may_wait: bool
    departures: int
    """The value of `HeldPops.departures` when the request arrived."""
    lost_races: int = 0
    held_pulls: list[HeldPull] = field(factory=list)
    search: _Search | None = None
    """An interrupted search that should be resumed."""

    @property
    def is_finished(self) -> bool:
        return self.deferred.completed or self.deferred.abandoned

    @property
    def key(self) -> tuple[str, str, int]:
        return self.request.consumer_group, self.request.topic, self.request.queue_id


@frozen
class _EmptyResult:
    """The result of a search that found no messages.

    If any queues are blocked, `blocked_until_ms` is the time at which the first one is unblocked.
    """

    blocked_until_ms: int | None = None


@define(eq=False)
class PopHandler:
    """Handles pop requests (code 200050)."""

    broker: BrokerContext
    pop_queues: PopQueues
    owners: PopOwners
    _empty_searches: dict[tuple[str, str, int], int] = field(factory=dict, init=False)
    """The value of `HeldPops.arrivals` when a search last found nothing.

    The key is (consumer group, topic, queue id). Pops skip the search until more messages arrive.
    When many pops are waiting and one message arrives, only two have to search: the first claims
    the message, and the second finds nothing.
    """

    @handles(PopMessage)
    def pop(
        self, request: PopMessage, context: RequestContext
    ) -> Response[PopReply] | DeferredResponse[PopReply]:
        """Respond with messages, or suspend the request until messages are available."""
        broker = self.broker
        wait_ms = broker.held_pops.wait_ms(request.poll_time)
        is_leader = broker.leadership.leads
        if not is_leader and not self.pop_queues.knows(request):
            return broker.leadership.relay(context)  # The leader's state may be more recent.
        pop = _Pop(
            request=request,
            context=context,
            deferred=context.deferred(),
            message_filter=self._admit(request, context),
            until_ms=broker.monotonic_ms() + wait_ms,
            may_wait=wait_ms > 0 and FORWARDED_BY not in context.frame.fields,
            departures=broker.held_pops.departures,
        )
        if is_leader:
            self._claim_or_wait(pop)
        elif pop.may_wait and not self.pop_queues.available(request):
            self._wait_or_respond_empty(pop, None)
        else:
            return broker.leadership.relay(context)
        return pop.deferred

    def _admit(self, request: PopMessage, context: RequestContext) -> MessageFilter:
        """Validate the request and return its filter.

        **Raises** `Refused` if the request is invalid or not permitted.
        """
        return filter_for_pop(self.broker, context, request, self.pop_queues.admit(request))

    # --- waiting ---------------------------------------------------------------------------------

    def _wait_or_respond_empty(self, pop: _Pop, blocked_until_ms: int | None) -> None:
        broker = self.broker
        if not pop.may_wait or broker.monotonic_ms() >= pop.until_ms:
            self._respond_empty(pop, ResponseCode.POLLING_TIMEOUT, "no message was found")
        elif not broker.held_pops.polls.has_room():
            self._respond_empty(
                pop, ResponseCode.POLLING_FULL, "too many long polls are waiting on this broker"
            )
        elif not pop.deferred.abandoned:
            deadline_ms = pop.until_ms
            if blocked_until_ms is not None:
                free_in_ms = max(0, blocked_until_ms - broker.now_ms())
                deadline_ms = min(deadline_ms, broker.monotonic_ms() + free_in_ms)
            pop.held_pulls = broker.held_pops.hold(
                pop.request,
                pop.context,
                deadline_ms,
                lambda: self._try_held(pop),
                lambda: self._resume(pop),
            )

    def _try_held(self, pop: _Pop) -> bool:
        """Let a suspended pop try to claim new messages. Return whether its wait is over."""
        broker = self.broker
        if pop.is_finished or pop.request.order or self._has_left(pop):
            return True  # An ordered pop must recompute how long its queue is blocked.
        if not broker.leadership.leads:
            if not self.pop_queues.available(pop.request):
                return False
            broker.held_pops.release(pop.held_pulls)
            self._relay(pop)
            return True
        if self._empty_searches.get(pop.key) == broker.held_pops.arrivals:
            return False
        if self._try_claim(pop) is not None:
            return False
        broker.held_pops.release(pop.held_pulls)
        return True

    def _resume(self, pop: _Pop) -> None:
        """Continue a suspended pop whose wait is over.

        This happens when the pop times out, a queue is unblocked, the topic changes, or the leader
        changes.
        """
        broker = self.broker
        broker.held_pops.release(pop.held_pulls)
        if pop.is_finished:
            return
        if broker.held_pops.ending or broker.monotonic_ms() >= pop.until_ms:
            pop.may_wait = False
        if not broker.leadership.leads:
            pop.may_wait = False
            self._wait_or_respond_empty(pop, None)
            return
        try:
            pop.message_filter = self._admit(pop.request, pop.context)
        except Refused as error:  # The topic was deleted, or its queue count was reduced.
            pop.deferred.refuse(error)
            return
        self._claim_or_wait(pop)

    def _relay(self, pop: _Pop) -> None:
        try:
            self.broker.leadership.relay(pop.context)
        except Refused as error:
            pop.deferred.refuse(error)

    # --- claiming --------------------------------------------------------------------------------

    def _claim_or_wait(self, pop: _Pop) -> None:
        """Claim messages, wait for messages, or respond that there are none."""
        if self._has_left(pop):
            self._respond_empty(pop, ResponseCode.POLLING_TIMEOUT, "the consumer has left")
            return
        empty_result = self._try_claim(pop)
        if empty_result is not None:
            self._wait_or_respond_empty(pop, empty_result.blocked_until_ms)

    def _has_left(self, pop: _Pop) -> bool:
        return self.broker.held_pops.has_left(pop.context.connection, pop.request, pop.departures)

    def _try_claim(self, pop: _Pop) -> _EmptyResult | None:
        """Search for messages and claim them.

        Return None if the caller has nothing more to do, because a response or a further search has
        already been arranged.
        """
        search = pop.search or _Search(
            self.pop_queues.queries(pop.request, pop.message_filter), self._messages_total()
        )
        pop.search = None
        parts: list[SelectedMessages] = []
        requested_count = max(1, pop.request.max_msg_nums)
        messages_left, bytes_left = requested_count, BYTES_MAX
        until_ms = self.broker.monotonic_ms() + SEARCH_MS_MAX
        for query in search.queues:
            try:
                part = self.pop_queues.selection.select(query, messages_left, bytes_left)
            except InFlightLimitReached:
                search.full = True
                continue
            except BlockingIOError:
                if not parts:
                    self._read_then_search(pop, query)
                    return None
                break
            if isinstance(part, QueueBlocked):
                search.blocked_ms.append(part.until_ms)
            elif part is not None and not (
                part.follows_failure and messages_left < requested_count
            ):
                parts.append(part)
                messages_left -= len(part.chosen)
                bytes_left -= part.size
                # Previously failed messages get a separate response. Otherwise, a second failure
                # would stop the consumer before it reached the other queues' messages.
                is_alone = part.follows_failure or (pop.request.one_queue and part.chosen)
                if is_alone or messages_left <= 0 or bytes_left <= 0 or len(parts) >= CLAIMS_MAX:
                    break
            if self.broker.monotonic_ms() >= until_ms:
                if parts:
                    break
                self._continue_later(pop, search)
                return None
        if parts:
            self._claim_selected(pop, parts)
            return None
        return self._end_search(pop, search)

    def _continue_later(self, pop: _Pop, search: _Search) -> None:
        """Yield to the event loop, and then continue the search with the next queue."""
        pop.search = search
        self.broker.cold_reads.submit(
            _no_read, lambda _nothing: self._search_again(pop), pop.deferred.refuse
        )

    def _end_search(self, pop: _Pop, search: _Search) -> _EmptyResult | None:
        if search.full:
            self._respond_empty(pop, ResponseCode.POLLING_FULL, "too many messages are in flight")
            return None
        if not pop.may_wait and pop.message_filter is not None:
            self._skip_unmatched(pop)
        if search.messages_total != self._messages_total():
            # A message may have arrived in a queue that the search has already checked.
            search.blocked_ms.append(self.broker.now_ms() + RECHECK_MS)
        elif pop.message_filter is None and not pop.request.order:
            if len(self._empty_searches) >= EMPTY_SEARCHES_MAX:
                self._empty_searches.clear()
            self._empty_searches[pop.key] = self.broker.held_pops.arrivals
        return _EmptyResult(min(search.blocked_ms, default=None))

    def _messages_total(self) -> int:
        return self.broker.state.queues.messages_total

    def _claim_selected(self, pop: _Pop, parts: Sequence[SelectedMessages]) -> None:
        """Propose a pop of the selected messages, and respond once it is applied."""

        def on_result(stamped_ms: int, outcomes: Outcomes) -> None:
            lost_race = any(isinstance(outcome, Reason) for outcome in outcomes)
            results = [
                PopResponse(part=part, counts=outcome)
                for part, outcome in zip(parts, outcomes, strict=True)
                if part.chosen and not isinstance(outcome, Reason)
            ]
            if results:
                self._read(pop, stamped_ms, results)
            elif pop.deferred.abandoned:
                return
            elif Reason.TABLE_FULL in outcomes:
                self._respond_empty(
                    pop, ResponseCode.POLLING_FULL, "too many messages are in flight"
                )
            elif Reason.UNKNOWN_GROUP in outcomes and pop.lost_races:
                # The group does not exist, and the attempt to create it has failed.
                pop.deferred.refuse(GroupNotFound(pop.request.consumer_group))
            elif lost_race and pop.lost_races >= LOST_RACES_MAX:
                self._respond_empty(
                    pop, ResponseCode.POLLING_TIMEOUT, "other consumers popped the messages first"
                )
            else:
                pop.lost_races += lost_race
                self._search_again(pop)

        self._propose(pop.request, parts, on_result, pop.deferred.refuse)

    def _propose(
        self,
        request: PopMessage,
        parts: Sequence[SelectedMessages],
        on_result: PopCallback,
        on_error: ErrorCallback,
    ) -> None:
        cursors = [self.pop_queues.selection.mark_proposed(part) for part in parts]

        def complete(outcomes: Outcomes) -> None:
            for part, cursor, outcome in zip(parts, cursors, outcomes, strict=True):
                self.pop_queues.selection.mark_completed(
                    part, cursor, succeeded=not isinstance(outcome, Reason)
                )

        def on_applied(stamped_ms: int, outcomes: Outcomes) -> None:
            complete(outcomes)
            on_result(stamped_ms, outcomes)

        def on_lost(error: Exception) -> None:
            complete((Reason.OUTDATED,) * len(parts))
            on_error(error)

        command = Pop(
            group=request.consumer_group,
            invisible_ms=request.invisible_time,
            ordered=request.order,
            attempt_id=(request.attempt_id or "") if request.order else "",
            claims=tuple(part.claim for part in parts),
        )
        self.broker.pop_batch.pop(command, on_applied, on_lost)

    def _search_again(self, pop: _Pop) -> None:
        """Restart the search for a pop that received no messages."""
        try:
            pop.message_filter = self._admit(pop.request, pop.context)
        except Refused as error:
            pop.deferred.refuse(error)
            return
        if self.broker.leadership.leads:
            self._claim_or_wait(pop)
        else:
            self._respond_empty(
                pop, ResponseCode.POLLING_TIMEOUT, "this member is no longer the leader"
            )

    def _skip_unmatched(self, pop: _Pop) -> None:
        """Propose an entry that skips the messages that did not match the filter."""
        skips = map(
            self.pop_queues.selection.skipped,
            self.pop_queues.queries(pop.request, pop.message_filter),
        )
        parts = [*islice((part for part in skips if part is not None), CLAIMS_MAX)]
        if parts:
            self._propose(pop.request, parts, lambda _stamped_ms, _outcomes: None, _ignore)

    # --- reading ---------------------------------------------------------------------------------

    def _read_then_search(self, pop: _Pop, query: QueueQuery) -> None:
        """Fetch uncached records from disk for the filter, and then search again."""
        self.broker.cold_reads.submit(
            self.pop_queues.selection.reader_for(query),
            lambda _read: self._search_again(pop),
            pop.deferred.refuse,
        )

    def _read(self, pop: _Pop, stamped_ms: int, results: Sequence[PopResponse]) -> None:
        """Read the claimed messages and send the response."""
        broker = self.broker
        pops = [
            (result.part.key, (next(iter(result.part.claim.runs))[0], stamped_ms))
            for result in results
        ]
        if pop.deferred.abandoned or self._has_left(pop):
            self.owners.release_undelivered(pops)
            if not pop.deferred.abandoned:
                self._respond_empty(pop, ResponseCode.POLLING_TIMEOUT, "the consumer has left")
            return
        self.owners.record_pops(pop.context.connection, pop.request.consumer_group, pops)

        def read(*, nowait: bool) -> list[bytes]:
            return [result.read(broker.reader, nowait=nowait) for result in results]

        def on_read(bodies: list[bytes]) -> None:
            request = pop.request
            if broker.guard.checks:
                for result, body in zip(results, bodies, strict=True):
                    check_popped_access(broker, pop.context, result.part.key[1], body)
            remaining_count = self.pop_queues.count_left(request, pop.message_filter)
            response = build_response(
                request, broker.config.broker_name, stamped_ms, results, bodies, remaining_count
            )
            self._count_popped(pop, results, len(response.body))
            pop.deferred.respond(response)

        broker.cold_reads.read(read, on_read, pop.deferred.refuse)

    def _count_popped(self, pop: _Pop, results: Sequence[PopResponse], size: int) -> None:
        """Update the statistics for a successful pop."""
        broker = self.broker
        messages = sum(len(result.part.chosen) for result in results)
        broker.rates.pulls_found.total += 1
        broker.rates.count_delivered(pop.request.topic, pop.request.consumer_group, messages, size)
        for result in results:
            group, topic, queue_id = result.part.key
            broker.client_table.pulled(group, topic, queue_id, result.part.claim.next_offset)

    def _respond_empty(self, pop: _Pop, code: ResponseCode, remark: str) -> None:
        self.broker.rates.pulls_missed.total += 1
        pop.deferred.respond(empty_response(pop.request, code, remark))


def _no_read() -> None:
    """Do nothing. This placeholder is used because resuming a search needs no disk read."""


def _ignore(_error: Exception) -> None:
    """Ignore the error, because the next pop will propose the same skip."""
