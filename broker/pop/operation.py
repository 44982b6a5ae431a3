"""One pop, from its request to its response.

    SEARCHING ─┬─► LEASING ──► READING ─► DONE     the usual path
               ├─► WAITING                         no message is available
               ├─► LOADING                         records must be read before the lease request
               ├─► THROTTLED                       a quota allows no message yet
               ├─► SUBSCRIBING                     the group has not read the topic before
               └─► PAUSED                          the search has used up its time slice

The last five states lead back to SEARCHING, and so does LEASING if the pop receives no message.
Each state has one method that enters it. The `_on_*` methods are the callbacks that end a state.
Pops use callbacks to avoid the cost of starting a task for each request.

Invariants: A pop has at most one pending callback, and it receives exactly one response unless its
connection closes. Messages are sent only after their lease request has been committed.

See also: docs/internals/pop.md has the full diagram.
"""

from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from functools import partial
from itertools import chain, islice
from math import inf
from typing import Final

from attrs import asdict, define, evolve, field

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.broker.consume.long_polls import HeldPull
from dledger_py.broker.consume.reserved_messages import Reserved
from dledger_py.broker.consume_checks import MessageFilter
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable, GroupNotFound, MessagesTrimmed
from dledger_py.broker.message_access import check_popped_access, filter_for_pop
from dledger_py.broker.pop import suspects
from dledger_py.broker.pop.batch import ErrorCallback, LeaseResults, PopCallback
from dledger_py.broker.pop.lite_requests import LitePop
from dledger_py.broker.pop.owners import PopOwners
from dledger_py.broker.pop.queues import PopQueues
from dledger_py.broker.pop.responses import PopResponse, build_response, empty_response
from dledger_py.broker.pop.search import LEASE_REQUESTS_MAX, Search, SearchResult
from dledger_py.broker.pop.selected import (
    RECHECK_MS,
    QueueQuery,
    SelectedMessages,
    index_of,
    located,
    spans_of,
)
from dledger_py.broker.pop.selection import PopSelection
from dledger_py.broker.pop.sequences import PopSequences
from dledger_py.broker.pop.suspects import SuspectGate
from dledger_py.broker.state.commands.pops import DeferringPop, FairPop, Pop
from dledger_py.broker.state.commands.tags import SortingPop
from dledger_py.broker.state.handles import PopHandle
from dledger_py.broker.state.lease_requests import (
    DeferringLeaseRequest,
    FairLeaseRequest,
    LeaseRequest,
    SortingLeaseRequest,
)
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.broker.state.replies import Reason
from dledger_py.broker.store.cold_reads import BucketReadNeeded, chunk_of, threads_for
from dledger_py.broker.store.message_reader import MessageReader
from dledger_py.remoting.commands.pop import PopMessage, PopReply
from dledger_py.remoting.router import Connection, DeferredResponse, Refused, RequestContext
from dledger_py.remoting.wire.codes import ResponseCode

LOST_RACES_MAX: Final = 16
"""How many times a pop may repeat its search after losing its messages to other pops."""

SUPERSEDED_RECHECK_MS: Final = 1_000
"""How often a waiting pop checks whether its group's push consumers have left."""

LATE_MS: Final = 2_000
"""How long after its poll time a pop may lease messages for which it had to wait for the bucket.

Clients give up a few seconds after that time, and a later lease request would use up a delivery
attempt.
"""


class PopState(Enum):
    """What a pop is doing or waiting for."""

    SEARCHING = auto()
    SUBSCRIBING = auto()
    PAUSED = auto()
    LOADING = auto()
    WAITING = auto()
    THROTTLED = auto()
    LEASING = auto()
    READING = auto()
    DONE = auto()


@define(eq=False, kw_only=True)
class PopOperation:
    """The state and the steps of one pop. Call `search` on the leader, or `wait` on a follower."""

    broker: BrokerContext
    queues: PopQueues
    owners: PopOwners
    sequences: PopSequences
    consumer: Connection
    """The consumer's own connection, or its stand-in if the request was relayed."""
    gate: SuspectGate
    request: PopMessage
    context: RequestContext
    message_filter: MessageFilter
    until_ms: int
    """When the client's timeout expires, on the monotonic clock."""
    may_wait: bool
    deferred: DeferredResponse[PopReply]
    departures: int
    """The value of `HeldPops.departures` when the request arrived."""
    state: PopState = field(default=PopState.SEARCHING, init=False)
    _search: Search = field(init=False)
    _loaded: tuple[GroupQueue, MessageReader] | None = field(default=None, init=False)
    _last_loaded: GroupQueue | None = field(default=None, init=False)
    _held_pulls: list[HeldPull] = field(factory=list, init=False)
    _lost_races: int = field(default=0, init=False)
    _allowance: int = field(default=0, init=False)
    """The number of messages that the quotas allowed when the search started."""
    _deaths_max: float = field(default=inf, init=False)
    """The most deaths that the gate allowed a suspect to have when the search started."""
    _is_alone: bool = field(default=False, init=False)
    """Whether the pop has found a suspect that must be alone."""
    _group_tags: frozenset[str] = field(default=frozenset(), init=False)
    """The tags from `PopQueues.group_tags` when the search started."""
    _reserved: Reserved | None = field(default=None, init=False)
    """The result of `PopQueues.reserved` when the search started."""
    _stamped_ms: int = field(default=0, init=False)
    _results: Sequence[PopResponse] = field(default=(), init=False)
    _pops: Sequence[PopHandle] = field(default=(), init=False)

    # --- SEARCHING, SUBSCRIBING, PAUSED and LOADING ----------------------------------------------

    def search(self) -> None:
        """Lease messages, wait for messages, or respond that there are none."""
        if self._consumer_has_left():
            self._respond_empty("the consumer has left")
        elif not self._run_search():
            error = self._search.unavailable
            if error and (not self.may_wait or self.broker.monotonic_ms() >= self.until_ms):
                self._fail(error)
            else:
                self.wait(min(self._search.blocked_ms, default=None))

    def _run_search(self, expected: QueueQuery | None = None) -> bool:
        """Search the queues and enter the next state. Return False if there are no messages.

        `expected` is the query for a message that is about to be stored.
        """
        request = self.request
        if self.broker.new_subscriptions.add(
            request.consumer_group, request.topic, self._on_subscribed
        ):
            self.state = PopState.SUBSCRIBING
            return True
        if (deaths_max := self.gate.deaths_max(request)) is None:
            return self._withhold(suspects.RECHECK_MS)
        if self.queues.is_superseded(request):
            if self.queues.has_new_tags(request):
                self.until_ms = self.broker.monotonic_ms()  # As in `wait`, report them promptly.
            return self._withhold(SUPERSEDED_RECHECK_MS)
        tags = frozenset(self.queues.group_tags(request))
        reserved = self.queues.reserved(request, self.context)
        # A filter may have been added or may have expired.
        has_new_filter = tags != self._group_tags or reserved != self._reserved
        self._reserved = reserved
        if has_new_filter and not self._revalidate():
            return True
        if self.state is not PopState.PAUSED or deaths_max != self._deaths_max or has_new_filter:
            self._deaths_max, self._group_tags = deaths_max, tags
            self._allowance = self.broker.quotas.reads.allowance(
                self.request.consumer_group, self._user, max(1, self.request.max_msg_nums)
            )
            queries = self._queries()
            if expected and self._accepts_any_message():  # A filter may have been added.
                queries = chain(queries, [expected])
            self._search = Search(
                selection=self.queues.selection,
                queries=queries,
                messages_max=max(1, self._allowance),
                one_queue=bool(self.request.one_queue),
                changes=self._count_changes(),
            )
        self.state = PopState.SEARCHING
        match self._search.run():
            case SearchResult.FOUND if not self._allowance and any(
                part.count for part in self._search.parts
            ):
                self._throttle()
            case SearchResult.FOUND:
                self._is_alone = self.gate.must_be_alone(self._search.parts[0])
                if self._is_alone and not self.gate.isolate(request):
                    return self._withhold(suspects.RECHECK_MS)
                self._lease()
            case SearchResult.NOT_CACHED:
                self._load()
            case SearchResult.INTERRUPTED:
                self._pause()
            case SearchResult.EMPTY if self._search.is_full:
                self._respond_full()
            case SearchResult.EMPTY if self._search.blocked_ms and deaths_max < inf:
                return self._withhold(RECHECK_MS)  # Nothing announces that a cohort has room.
            case SearchResult.EMPTY if self._may_leave_other_tags() and self._is_forwarded():
                return self._withhold(RECHECK_MS)  # To a follower, their messages seem available.
            case SearchResult.EMPTY:
                self._record_empty_search()
                return False
        return True

    def _may_leave_other_tags(self) -> bool:
        filters_retries = self.message_filter is not None and not self.request.order
        may_leave = self._group_tags or self._reserved or filters_retries
        return bool(self._search.blocked_ms and may_leave)

    def _is_forwarded(self) -> bool:
        return FORWARDED_BY in self.context.frame.fields

    def _withhold(self, wait_ms: int) -> bool:
        """Wait without messages, for example for a suspect. Return True, as `_run_search` does."""
        self.broker.held_pops.release(self._held_pulls)
        self._hold(self.broker.now_ms() + wait_ms)
        return True

    def _on_subscribed(self, error: Exception | None) -> None:
        if error is None:
            self._on_resumed()
        else:
            self._fail(error)

    def _queries(self) -> Iterator[QueueQuery]:
        """Return the queues to search. A queue whose records have just been loaded comes first."""
        queries = self.queues.queries(self.request, self.message_filter)
        if self._deaths_max < inf:
            queries = (query._replace(deaths_max=self._deaths_max) for query in queries)
        if self._group_tags:
            others = self.queues.other_tags(self.request)
            queries = (query._replace(other_tags=others) for query in queries)
        if self._reserved is not None:
            queries = (query._replace(reserved=self._reserved) for query in queries)
        if self._loaded is None:
            return queries
        (group_queue, reader), self._loaded = self._loaded, None
        loaded_first = sorted(queries, key=lambda query: query.group_queue != group_queue)
        return (query._replace(reader=reader) for query in loaded_first)

    def _count_changes(self) -> int:
        unblocks = self.broker.held_pops.unblocks if self.request.order else 0
        return self.broker.state.queues.messages_total + unblocks

    def _record_empty_search(self) -> None:
        if not self.may_wait and self.message_filter is not None:
            self._skip_unmatched()
        if self._search.changes != self._count_changes():
            # A message may have become available in a queue that the search has already checked.
            self._search.blocked_ms.append(self.broker.now_ms() + RECHECK_MS)
        elif self.message_filter is None and not (self.request.order or self._search.blocked_ms):
            self.broker.held_pops.record_empty_search(self.request)

    def _skip_unmatched(self) -> None:
        """Propose an entry that skips the messages that did not match the filter.

        The outcome does not matter, because the next pop would propose the same skip.
        """
        selection = self.queues.selection
        skips = map(selection.skipped, self.queues.queries(self.request, self.message_filter))
        if parts := [*islice(filter(None, skips), LEASE_REQUESTS_MAX)]:
            propose_leases(selection, self.request, parts)

    def _pause(self) -> None:
        self.state = PopState.PAUSED
        self.broker.held_pops.call_soon(self._on_resumed, self._owner)

    def _load(self) -> None:
        search, query = self._search, self._search.uncached
        if query.reader is not None and query.group_queue == self._last_loaded:
            # The queue needs further records, usually because another pop took the loaded ones.
            reader = query.reader
            self._lost_races += 1
        else:
            reader = self.broker.reader.remembering()
        if self._lost_races > LOST_RACES_MAX:
            self._respond_empty("other consumers popped the messages first")
            return
        self.state = PopState.LOADING
        self._loaded, self._last_loaded = (query.group_queue, reader), query.group_queue
        load: Callable[[], object]
        try:
            if search.unread is None:
                load = self.queues.selection.loader_for(query, reader, search.messages_max)
            else:
                load = partial(search.unread.read, reader, nowait=False)
        except ArchiveUnavailable as error:
            self._on_load_failed(error)
            return
        threads = threads_for(search.miss, self.broker.cold_reads)
        threads.submit(
            load, self._on_loaded, self._on_load_failed, self._owner, chunk_of(search.miss)
        )

    def _on_loaded(self, _result: object) -> None:
        is_late = self.broker.monotonic_ms() > self.until_ms + LATE_MS
        if is_late and isinstance(self._search.miss, BucketReadNeeded):
            self._respond_empty("the archive responded too slowly")
        else:
            self._on_resumed()

    def _on_load_failed(self, error: Exception) -> None:
        self._loaded = None
        if isinstance(error, ArchiveUnavailable):
            self._search.pass_over(error)
            self._pause()  # The search continues with the next queue.
        elif isinstance(error, MessagesTrimmed) and self._lost_races < LOST_RACES_MAX:
            self._lost_races += 1
            self._on_resumed()  # The messages may be in the archive now.
        else:
            self._fail(error)

    def _on_resumed(self) -> None:
        """Search again after an interruption, during which anything may have changed."""
        if not self._revalidate():
            return
        if self.broker.leadership.leads:
            self.search()
        else:
            self._respond_empty("this member is no longer the leader")

    # --- WAITING ---------------------------------------------------------------------------------

    def wait(self, blocked_until_ms: int | None = None) -> None:
        """Suspend the pop until a message arrives or an ordered queue is unblocked."""
        # The consumer must learn of a new tag promptly, because it informs the other broker groups.
        if self.may_wait and not self.queues.has_new_tags(self.request):
            self._hold(blocked_until_ms)
        else:
            self._respond_empty("no message was found")

    def _hold(self, blocked_until_ms: int | None) -> None:
        broker = self.broker
        if broker.monotonic_ms() >= self.until_ms:
            self._respond_empty("no message was found")
        elif not broker.held_pops.admits(self._owner):
            self._respond_full("too many long polls are waiting on this broker")
        elif not self.deferred.abandoned:
            self.state = PopState.WAITING
            deadline_ms = self.until_ms
            if blocked_until_ms is not None:
                free_in_ms = max(0, blocked_until_ms - broker.now_ms())
                if self.request.order and free_in_ms > RECHECK_MS:
                    # An ordered message returns to its own queue, and not as a retry.
                    group = self.request.consumer_group
                    free_in_ms += broker.held_pops.yield_ms(self.context.connection, group)
                deadline_ms = min(deadline_ms, broker.monotonic_ms() + free_in_ms)
            self._held_pulls = broker.held_pops.hold(
                self.request,
                self.context,
                self._owner,
                deadline_ms,
                self._on_arrival,
                self._on_wait_ended,
                self._on_message_expected if self._accepts_any_message() else None,
            )

    def _on_message_expected(self, queue_id: int) -> None:
        """Try to lease a message in its own round (see `early_leases`), or continue to wait."""
        if not (self._is_waiting() and self.broker.leadership.leads) or self._consumer_has_left():
            return
        if expected := self.queues.query_for_next_message(self.request, queue_id):
            self._search_while_waiting(expected)

    def _on_arrival(self) -> bool:
        """Try to lease new messages without giving up the wait. Return whether the wait is over."""
        broker = self.broker
        if not self._is_waiting() or self.request.order or self._consumer_has_left():
            return True  # An ordered pop must recompute how long its queue is blocked.
        if self.queues.has_new_tags(self.request):
            return True
        if not broker.leadership.leads:
            if not self.queues.available(self.request):
                return False
            broker.held_pops.release(self._held_pulls)
            self._forward()
            return True
        if broker.held_pops.is_known_empty(self.request):
            return False
        # Only a new wait can have an earlier deadline.
        return self._search_while_waiting() or bool(self._search.blocked_ms)

    def _search_while_waiting(self, expected: QueueQuery | None = None) -> bool:
        """Like `_run_search`, but end the wait only if the pop enters another state."""
        held_pulls = self._held_pulls
        if not self._run_search(expected):
            self.state = PopState.WAITING
            return False
        self.broker.held_pops.release(held_pulls)
        return True

    def _on_wait_ended(self) -> None:
        """Continue after a timeout, or after a change to a queue, the topic or the leader."""
        broker = self.broker
        broker.held_pops.release(self._held_pulls)
        if not self._is_waiting():
            return
        if broker.held_pops.ending:
            self.until_ms = broker.monotonic_ms()
        if broker.monotonic_ms() >= self.until_ms:
            self.may_wait = False
        if broker.leadership.leads:
            if self._revalidate():
                self.search()
        elif self.may_wait and not self._consumer_has_left() and self._seems_available():
            self._forward()
        else:
            self._respond_empty("no message was found")

    def _seems_available(self) -> bool:
        return self.queues.knows(self.request) and self.queues.available(self.request)

    def _is_waiting(self) -> bool:
        return self.state is PopState.WAITING and not self.deferred.abandoned

    def _forward(self) -> None:
        self.state = PopState.DONE
        try:
            self.broker.leadership.relay(self.context)
        except Refused as error:
            self._fail(error)

    # --- THROTTLED -------------------------------------------------------------------------------

    @property
    def _user(self) -> str:
        return self.broker.quotas.user_of(self.context)

    @property
    def _owner(self) -> str:
        return self.broker.owner_of(self.context, group=self.request.consumer_group)

    def _throttle(self) -> None:
        self.state = PopState.THROTTLED
        group = self.request.consumer_group
        self.broker.quotas.reads.wait(group, self._user, self.deferred, self._on_resumed)

    def _charge(self, part: SelectedMessages, sign: int) -> None:
        """Charge the quotas before a lease is committed, so that concurrent pops see the charge."""
        group = self.request.consumer_group
        if not part.are_missing:
            self.broker.quotas.reads.charge(group, self._user, sign * part.count, sign * part.size)

    # --- LEASING ---------------------------------------------------------------------------------

    def _lease(self) -> None:
        self.state = PopState.LEASING
        selection, parts = self.queues.selection, self._search.parts
        for part in parts:
            self._charge(part, +1)
        self.gate.lease_requests.append(parts[0])
        propose_leases(selection, self.request, parts, self._on_leased, self._on_lease_failed)

    def _on_lease_failed(self, error: Exception) -> None:
        self.gate.lease_requests.remove(self._search.parts[0])
        self._fail(error)

    def _on_leased(self, stamped_ms: int, outcomes: LeaseResults) -> None:
        self.gate.lease_requests.remove(self._search.parts[0])
        self._stamped_ms = stamped_ms
        results: list[PopResponse] = []
        lost_race = False
        for leased, outcome in zip(self._search.parts, outcomes, strict=True):
            if isinstance(outcome, Reason):
                lost_race = True
                self._charge(leased, -1)
                continue
            part = self._locate(leased) if leased.is_early else leased
            if part.are_missing:
                # If this acknowledgement is lost, a later pop leases the messages again.
                ack = PopHandle(*part.group_queue, part.offsets[0], stamped_ms), part.offsets
                self.broker.pop_batch.ack_all([ack], lambda: None, lambda _error: None)
            elif part.count:
                results.append(PopResponse(part, outcome))
        if results:
            self._results = results
            self._read()
        elif self.deferred.abandoned:
            self.state = PopState.DONE
        elif Reason.TABLE_FULL in outcomes:
            self._respond_full()
        elif Reason.UNKNOWN_GROUP in outcomes and self._lost_races:
            # The group does not exist, and the attempt to create it has failed.
            self._fail(GroupNotFound(self.request.consumer_group))
        elif lost_race and self._lost_races >= LOST_RACES_MAX:
            self._respond_empty("other consumers popped the messages first")
        else:
            self._lost_races += lost_race
            self._on_resumed()

    def _locate(self, early: SelectedMessages) -> SelectedMessages:
        """Find the message that an early lease has received, and charge the quotas for its size."""
        part = located(self.broker.queues, early)
        self._charge(early, -1)
        self._charge(part, +1)
        return part

    # --- READING ---------------------------------------------------------------------------------

    def _read(self) -> None:
        self.state = PopState.READING
        self._pops = pops = [
            PopHandle(
                *result.part.group_queue, result.part.lease_request.runs[0][0], self._stamped_ms
            )
            for result in self._results
        ]
        if self.deferred.abandoned or self._consumer_has_left():
            self.owners.release_undelivered(pops)
            self._respond_empty("the consumer has left")
            return
        self.owners.record_pops(self.consumer, self.request, pops)
        if self._search.has_suspect:
            self.gate.record_suspect(pops[0])
            if self._is_alone and self.request.confirms_suspects:
                self.owners.await_confirmation(self.consumer, pops[0])
        self.broker.cold_reads.read(
            self._read_records, self._on_read, self._on_read_failed, self._owner
        )

    def _on_read_failed(self, error: Exception) -> None:
        """Read from the archive if the log was trimmed after the messages were selected."""
        if not isinstance(error, MessagesTrimmed):
            self._fail(error)
            return
        try:
            self._results = [
                PopResponse(self._located_again(part), counts) for part, counts in self._results
            ]
        except Refused as refusal:
            self._fail(refusal)
        else:
            self.broker.cold_reads.read(self._read_records, self._on_read, self._fail, self._owner)

    def _located_again(self, part: SelectedMessages) -> SelectedMessages:
        index = index_of(self.broker, part.group_queue[1])
        spans = spans_of(index, part.group_queue, part.lease_request.runs)
        if sum(len(span.chosen) for span in spans) != part.count:
            raise MessagesTrimmed
        return evolve(part, spans=spans)

    def _read_records(self, *, nowait: bool) -> list[bytes]:
        """Return the records of each leased queue. This method may run in a worker thread."""
        return [result.part.read(self.broker.reader, nowait=nowait) for result in self._results]

    def _on_read(self, bodies: list[bytes]) -> None:
        broker, request, results = self.broker, self.request, self._results
        if broker.guard.checks:
            for result, body in zip(results, bodies, strict=True):
                check_popped_access(broker, self.context, result.part.group_queue[1], body)
        leased_queues = (result.part.group_queue for result in results)
        if self.sequences.is_abandoned(request) or self.queues.has_lost(request, leased_queues):
            self.owners.release_undelivered(self._pops)
            self._respond_empty("the consumer has left")
            return
        self.sequences.record_delivery(request, self._pops)
        remaining_count = self.queues.count_left(request, self.message_filter)
        response = build_response(
            request,
            broker.config.broker_name,
            self._stamped_ms,
            results,
            bodies,
            remaining_count,
            is_alone=self._is_alone,
            group_tags=self.queues.group_tags(request),
        )
        self._count_delivery(len(response.body))
        self.state = PopState.DONE
        self.deferred.respond(response)

    def _count_delivery(self, size: int) -> None:
        broker, request, messages = self.broker, self.request, 0
        for part, _counts in self._results:
            messages += part.count
            if not isinstance(request, LitePop):
                broker.client_table.pulled(*part.group_queue, part.lease_request.next_offset)
        broker.rates.pulls_found.total += 1
        broker.rates.count_delivered(request.topic, request.consumer_group, messages, size)

    # --- DONE ------------------------------------------------------------------------------------

    def _respond_empty(
        self, remark: str, code: ResponseCode = ResponseCode.POLLING_TIMEOUT
    ) -> None:
        self.state = PopState.DONE
        if not self.deferred.abandoned:
            self.broker.rates.pulls_missed.total += 1
            tags = self.queues.group_tags(self.request)
            self.deferred.respond(empty_response(self.request, code, remark, tags))

    def _respond_full(self, remark: str = "too many messages are in flight") -> None:
        self._respond_empty(remark, ResponseCode.POLLING_FULL)

    def _fail(self, error: Exception) -> None:
        self.state = PopState.DONE
        self.deferred.refuse(error)

    # --- checks that several states use ----------------------------------------------------------

    def _revalidate(self) -> bool:
        """Validate the request again. If it has become invalid, fail the pop and return False."""
        try:
            requested_filter = self.queues.validate(self.request)
            if self._reserved is not None:
                requested_filter = self._reserved.wanted_by_anyone
            self.message_filter = filter_for_pop(
                self.broker, self.context, self.request, requested_filter
            )
        except Refused as error:  # For example, the topic was deleted.
            self._fail(error)
            return False
        return True

    def _accepts_any_message(self) -> bool:
        is_filtered = self.message_filter is not None or self._group_tags or self._reserved
        return not (is_filtered or self.request.order)

    def _consumer_has_left(self) -> bool:
        consumer, held_pops = self.consumer, self.broker.held_pops
        has_left = consumer.closed or held_pops.has_left(consumer, self.request, self.departures)
        return has_left or self.sequences.is_abandoned(self.request)


def _ignore(*_outcome: object) -> None:
    """Do nothing. This is the default callback."""


def propose_leases(
    selection: PopSelection,
    request: PopMessage,
    parts: Sequence[SelectedMessages],
    on_result: PopCallback = _ignore,
    on_error: ErrorCallback = _ignore,
) -> None:
    """Add a pop of the selected messages to the next log entry. One callback is called later.

    The selection's cursors are kept in step with the outcome.
    """
    cursors = [*map(selection.mark_proposed, parts)]

    def release_cursors(outcomes: LeaseResults) -> None:
        for part, cursor, outcome in zip(parts, cursors, outcomes, strict=True):
            selection.mark_completed(part, cursor, succeeded=not isinstance(outcome, Reason))

    def on_applied(stamped_ms: int, outcomes: LeaseResults) -> None:
        release_cursors(outcomes)
        on_result(stamped_ms, outcomes)

    def on_lost(error: Exception) -> None:
        release_cursors((Reason.OUTDATED,) * len(parts))
        on_error(error)

    selection.broker.pop_batch.pop(_pop_command(request, parts), on_applied, on_lost)


def _pop_command(request: PopMessage, parts: Sequence[SelectedMessages]) -> Pop:
    group, invisible_ms = request.consumer_group, request.invisible_time
    attempt_id = (request.attempt_id or "") if request.order else ""
    lease_requests = tuple(part.lease_request for part in parts)
    if isinstance(first := lease_requests[0], FairLeaseRequest):  # `Search` returns it alone.
        return FairPop(
            group=group,
            invisible_ms=invisible_ms,
            ordered=False,
            attempt_id="",
            lease_requests=(first,),
        )
    if any(isinstance(lease_request, DeferringLeaseRequest) for lease_request in lease_requests):
        return DeferringPop(
            group=group,
            invisible_ms=invisible_ms,
            ordered=True,
            attempt_id=attempt_id,
            lease_requests=tuple(map(_as_keyed, lease_requests)),
        )
    pop = Pop(
        group=group,
        invisible_ms=invisible_ms,
        ordered=request.order,
        attempt_id=attempt_id,
        lease_requests=lease_requests,
    )
    return SortingPop.of(pop) if SortingLeaseRequest in map(type, lease_requests) else pop


def _as_keyed(lease_request: LeaseRequest) -> DeferringLeaseRequest:
    """Convert a request for messages that were popped in order per queue, which admits nothing."""
    return (
        lease_request
        if isinstance(lease_request, DeferringLeaseRequest)
        else DeferringLeaseRequest(**asdict(lease_request, recurse=False), admitted=())
    )
