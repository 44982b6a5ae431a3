"""Popping: gives messages of any queue to one consumer of a group, for a limited time.

The time is the invisible time that the consumer asks for (`invisible_time`). Only the leader gives
messages out: it selects them (`selection`), and answers once the log says that they are taken, so
no later leader gives them to another consumer. If the answer is lost, the messages are redelivered
after their invisible time.

A pop that finds nothing is held until a message arrives for it, or until the client's waiting time
is over. Followers hold pops too, and forward one to the leader when there seems to be a message for
it; the leader does not hold a forwarded pop.

See also: how an answer is encoded (`answers`); how consumers acknowledge (`acknowledgements`).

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
from dledger_py.broker.message_access import filter_for_pop, require_popped
from dledger_py.broker.pop.batch import Failed, Outcomes, Taken
from dledger_py.broker.pop.owners import PopOwners
from dledger_py.broker.pop.queues import PopQueues
from dledger_py.broker.pop.responses import PopResponse, answer_of, empty_answer
from dledger_py.broker.pop.selection import RECHECK_MS, Blocked, Full, QueueQuery, Selected
from dledger_py.broker.state.commands.pops import Pop
from dledger_py.broker.state.replies import Reason
from dledger_py.broker.store.message_reader import BYTES_MAX
from dledger_py.remoting.commands.pop import (
    PopMessage,
    PopReply,
)
from dledger_py.remoting.router import Answer, DeferredResponse, Refused, RequestContext, handles
from dledger_py.remoting.wire.codes import ResponseCode

LOST_RACES_MAX: Final = 16
"""How often a pop selects again because its messages were taken before it was applied."""

CLAIMS_MAX: Final = 1_024
"""Queues of one pop at a time. Most of them yield no message, only a new offset: what lay before
was trimmed, or nothing matched. A topic has up to 65,536 queues, too many for one log entry."""

SEARCH_MS_MAX: Final = 10
"""How long a pop searches before the event loop serves other requests; then it continues. Only
thousands of queues, or hundreds with filters that match little, take so long."""

EMPTY_MAX: Final = 10_000
"""Entries of `PopHandler._empty_after`. Beyond that it is cleared, and held pops search once
more.
"""


@define(eq=False)
class _Search:
    """The progress of a pop through the queues."""

    queues: Iterator[QueueQuery]
    messages_total: int
    """How many messages were stored when the search began."""
    blocked_ms: list[int] = field(factory=list)
    """When queues are free again that are consumed in order and have messages in flight."""
    full: bool = False
    """Whether a queue has so many messages in flight that no more can be taken."""


@define(eq=False, kw_only=True)
class _Pop:
    """One pop, from its request to its answer."""

    request: PopMessage
    context: RequestContext
    deferred: DeferredResponse[PopReply]
    message_filter: MessageFilter
    until_ms: int
    """When the client's waiting time is over, on the monotonic clock."""
    may_wait: bool
    departures: int
    """`HeldPops.departures` when the request arrived."""
    lost_races: int = 0
    held: list[HeldPull] = field(factory=list)
    search: _Search | None = None
    """A search to continue."""

    @property
    def is_over(self) -> bool:
        return self.deferred.completed or self.deferred.abandoned

    @property
    def key(self) -> tuple[str, str, int]:
        return self.request.consumer_group, self.request.topic, self.request.queue_id


@frozen
class _NothingFound:
    """No message can be taken. If queues are blocked, the time when the first is free again."""

    blocked_until_ms: int | None = None


@define(eq=False)
class PopHandler:
    """Code 200050."""

    broker: BrokerContext
    pop_queues: PopQueues
    owners: PopOwners
    _empty_after: dict[tuple[str, str, int], int] = field(factory=dict, init=False)
    """By group, topic and queue id: the number of the arrival after which a search found nothing.
    Of many pops that wait for one message, all but two are spared the search."""

    @handles(PopMessage)
    def pop(
        self, request: PopMessage, context: RequestContext
    ) -> Answer[PopReply] | DeferredResponse[PopReply]:
        """Give out messages, or hold the request until there are any."""
        broker = self.broker
        wait_ms = broker.held_pops.wait_ms(request.poll_time)
        leads = broker.leadership.leads
        if not leads and not self.pop_queues.knows(request):
            return broker.leadership.relay(context)  # the leader may know more
        pop = _Pop(
            request=request,
            context=context,
            deferred=context.deferred(),
            message_filter=self._admit(request, context),
            until_ms=broker.monotonic_ms() + wait_ms,
            may_wait=wait_ms > 0 and FORWARDED_BY not in context.frame.fields,
            departures=broker.held_pops.departures,
        )
        if leads:
            self._take_or_wait(pop)
        elif pop.may_wait and not self.pop_queues.available(request):
            self._wait_or_answer_empty(pop, None)
        else:
            return broker.leadership.relay(context)
        return pop.deferred

    def _admit(self, request: PopMessage, context: RequestContext) -> MessageFilter:
        """Check the request, and return its filter. **Raises** the refusal."""
        return filter_for_pop(self.broker, context, request, self.pop_queues.admit(request))

    # --- waiting ---------------------------------------------------------------------------------

    def _wait_or_answer_empty(self, pop: _Pop, blocked_until_ms: int | None) -> None:
        broker = self.broker
        if not pop.may_wait or broker.monotonic_ms() >= pop.until_ms:
            self._answer_empty(pop, ResponseCode.POLLING_TIMEOUT, "no message was found")
        elif not broker.held_pops.polls.has_room():
            self._answer_empty(pop, ResponseCode.POLLING_FULL, "too many requests are held")
        elif not pop.deferred.abandoned:
            deadline_ms = pop.until_ms
            if blocked_until_ms is not None:
                free_in_ms = max(0, blocked_until_ms - broker.now_ms())
                deadline_ms = min(deadline_ms, broker.monotonic_ms() + free_in_ms)
            pop.held = broker.held_pops.hold(
                pop.request,
                pop.context,
                deadline_ms,
                lambda: self._try_held(pop),
                lambda: self._woken(pop),
            )

    def _try_held(self, pop: _Pop) -> bool:
        """Let a held pop take what has arrived. Returns whether it is held no longer."""
        broker = self.broker
        if pop.is_over or pop.request.order or self._has_left(pop):
            return True  # a pop in order has to find out anew until when its queue is blocked
        if not broker.leadership.leads:
            if not self.pop_queues.available(pop.request):
                return False
            broker.held_pops.release(pop.held)
            self._relay(pop)
            return True
        if self._empty_after.get(pop.key) == broker.held_pops.arrivals:
            return False
        if self._try_to_take(pop) is not None:
            return False
        broker.held_pops.release(pop.held)
        return True

    def _woken(self, pop: _Pop) -> None:
        """Continue a held pop whose wait has ended: its time or that of a blocked queue is over,
        its topic has changed, or another member leads."""
        broker = self.broker
        broker.held_pops.release(pop.held)
        if pop.is_over:
            return
        if broker.held_pops.ending or broker.monotonic_ms() >= pop.until_ms:
            pop.may_wait = False
        if not broker.leadership.leads:
            pop.may_wait = False
            self._wait_or_answer_empty(pop, None)
            return
        try:
            pop.message_filter = self._admit(pop.request, pop.context)
        except Refused as error:  # the topic was deleted, or has fewer queues
            pop.deferred.refuse(error)
            return
        self._take_or_wait(pop)

    def _relay(self, pop: _Pop) -> None:
        try:
            self.broker.leadership.relay(pop.context)
        except Refused as error:
            pop.deferred.refuse(error)

    # --- taking ----------------------------------------------------------------------------------

    def _take_or_wait(self, pop: _Pop) -> None:
        """Take messages, or wait for some, or answer that there are none."""
        if self._has_left(pop):
            self._answer_empty(pop, ResponseCode.POLLING_TIMEOUT, "the consumer has left")
            return
        nothing = self._try_to_take(pop)
        if nothing is not None:
            self._wait_or_answer_empty(pop, nothing.blocked_until_ms)

    def _has_left(self, pop: _Pop) -> bool:
        return self.broker.held_pops.has_left(pop.context.connection, pop.request, pop.departures)

    def _try_to_take(self, pop: _Pop) -> _NothingFound | None:
        """Search for messages and take them. None if the pop will be answered, or continues by
        itself."""
        search = pop.search or _Search(
            self.pop_queues.queries(pop.request, pop.message_filter), self._messages_total()
        )
        pop.search = None
        parts: list[Selected] = []
        wanted = max(1, pop.request.max_msg_nums)
        left, bytes_left = wanted, BYTES_MAX
        until_ms = self.broker.monotonic_ms() + SEARCH_MS_MAX
        for query in search.queues:
            try:
                part = self.pop_queues.selection.select(query, left, bytes_left)
            except Full:
                search.full = True
                continue
            except BlockingIOError:
                if not parts:
                    self._read_then_search(pop, query)
                    return None
                break
            if isinstance(part, Blocked):
                search.blocked_ms.append(part.until_ms)
            elif part is not None and not (part.follows_failure and left < wanted):
                parts.append(part)
                left -= len(part.chosen)
                bytes_left -= part.size
                # A consumer that stops at a failure would not attempt the other queues' messages.
                is_alone = part.follows_failure or (pop.request.one_queue and part.chosen)
                if is_alone or left <= 0 or bytes_left <= 0 or len(parts) >= CLAIMS_MAX:
                    break
            if self.broker.monotonic_ms() >= until_ms:
                if parts:
                    break
                self._continue_later(pop, search)
                return None
        if parts:
            self._take_selected(pop, parts)
            return None
        return self._end_search(pop, search)

    def _continue_later(self, pop: _Pop, search: _Search) -> None:
        """Let the event loop serve other requests, then continue with the next queue."""
        pop.search = search
        self.broker.cold_reads.submit(
            _no_read, lambda _nothing: self._search_again(pop), pop.deferred.refuse
        )

    def _end_search(self, pop: _Pop, search: _Search) -> _NothingFound | None:
        if search.full:
            self._answer_empty(pop, ResponseCode.POLLING_FULL, "too many messages are in flight")
            return None
        if not pop.may_wait and pop.message_filter is not None:
            self._skip_unmatched(pop)
        if search.messages_total != self._messages_total():
            # A message may have arrived in a queue that the search had passed.
            search.blocked_ms.append(self.broker.now_ms() + RECHECK_MS)
        elif pop.message_filter is None and not pop.request.order:
            if len(self._empty_after) >= EMPTY_MAX:
                self._empty_after.clear()
            self._empty_after[pop.key] = self.broker.held_pops.arrivals
        return _NothingFound(min(search.blocked_ms, default=None))

    def _messages_total(self) -> int:
        return self.broker.state.queues.messages_total

    def _take_selected(self, pop: _Pop, parts: Sequence[Selected]) -> None:
        """Propose the pop of the selected messages, and answer when that is applied."""

        def decided(stamped_ms: int, outcomes: Outcomes) -> None:
            lost_races = any(isinstance(outcome, Reason) for outcome in outcomes)
            got = [
                PopResponse(part=part, counts=outcome)
                for part, outcome in zip(parts, outcomes, strict=True)
                if part.chosen and not isinstance(outcome, Reason)
            ]
            if got:
                self._read(pop, stamped_ms, got)
            elif pop.deferred.abandoned:
                return
            elif Reason.TABLE_FULL in outcomes:
                self._answer_empty(
                    pop, ResponseCode.POLLING_FULL, "too many messages are in flight"
                )
            elif Reason.UNKNOWN_GROUP in outcomes and pop.lost_races:
                pop.deferred.refuse(
                    GroupNotFound(pop.request.consumer_group)
                )  # the group cannot be created either
            elif lost_races and pop.lost_races >= LOST_RACES_MAX:
                self._answer_empty(pop, ResponseCode.POLLING_TIMEOUT, "others came first")
            else:
                pop.lost_races += lost_races
                self._search_again(pop)

        self._propose(pop.request, parts, decided, pop.deferred.refuse)

    def _propose(
        self, request: PopMessage, parts: Sequence[Selected], decided: Taken, failed: Failed
    ) -> None:
        cursors = [self.pop_queues.selection.mark_proposed(part) for part in parts]

        def complete(outcomes: Outcomes) -> None:
            for part, cursor, outcome in zip(parts, cursors, outcomes, strict=True):
                self.pop_queues.selection.mark_completed(
                    part, cursor, taken=not isinstance(outcome, Reason)
                )

        def taken(stamped_ms: int, outcomes: Outcomes) -> None:
            complete(outcomes)
            decided(stamped_ms, outcomes)

        def lost(error: Exception) -> None:
            complete((Reason.OUTDATED,) * len(parts))
            failed(error)

        command = Pop(
            group=request.consumer_group,
            invisible_ms=request.invisible_time,
            ordered=request.order,
            attempt_id=(request.attempt_id or "") if request.order else "",
            claims=tuple(part.claim for part in parts),
        )
        self.broker.pop_batch.pop(command, taken, lost)

    def _search_again(self, pop: _Pop) -> None:
        """Start again for a pop that got nothing."""
        try:
            pop.message_filter = self._admit(pop.request, pop.context)
        except Refused as error:
            pop.deferred.refuse(error)
            return
        if self.broker.leadership.leads:
            self._take_or_wait(pop)
        else:
            self._answer_empty(pop, ResponseCode.POLLING_TIMEOUT, "another member leads")

    def _skip_unmatched(self, pop: _Pop) -> None:
        """Propose how far no message matched the filter."""
        passed = map(
            self.pop_queues.selection.skipped,
            self.pop_queues.queries(pop.request, pop.message_filter),
        )
        parts = [*islice((part for part in passed if part is not None), CLAIMS_MAX)]
        if parts:
            self._propose(pop.request, parts, lambda _stamped_ms, _outcomes: None, _ignore)

    # --- reading ---------------------------------------------------------------------------------

    def _read_then_search(self, pop: _Pop, query: QueueQuery) -> None:
        """Read records from the disk that the filter has to see, then search again."""
        self.broker.cold_reads.submit(
            self.pop_queues.selection.reader_for(query),
            lambda _read: self._search_again(pop),
            pop.deferred.refuse,
        )

    def _read(self, pop: _Pop, stamped_ms: int, got: Sequence[PopResponse]) -> None:
        """Answer with the messages that were taken."""
        broker = self.broker
        taken = [(each.part.key, (next(iter(each.part.claim.runs))[0], stamped_ms)) for each in got]
        if pop.deferred.abandoned or self._has_left(pop):
            self.owners.give_back_undelivered(taken)
            if not pop.deferred.abandoned:
                self._answer_empty(pop, ResponseCode.POLLING_TIMEOUT, "the consumer has left")
            return
        self.owners.took(pop.context.connection, pop.request.consumer_group, taken)

        def read(*, nowait: bool) -> list[bytes]:
            return [each.read(broker.reader, nowait=nowait) for each in got]

        def found(bodies: list[bytes]) -> None:
            request = pop.request
            if broker.guard.checks:
                for popped, body in zip(got, bodies, strict=True):
                    require_popped(broker, pop.context, popped.part.key[1], body)
            left = self.pop_queues.count_left(request, pop.message_filter)
            answer = answer_of(request, broker.config.broker_name, stamped_ms, got, bodies, left)
            self._count_popped(pop, got, len(answer.body))
            pop.deferred.answer(answer)

        broker.cold_reads.read(read, found, pop.deferred.refuse)

    def _count_popped(self, pop: _Pop, got: Sequence[PopResponse], size: int) -> None:
        """Update the statistics."""
        broker = self.broker
        messages = sum(len(each.part.chosen) for each in got)
        broker.rates.pulls_found.total += 1
        broker.rates.handed_out(pop.request.topic, pop.request.consumer_group, messages, size)
        for each in got:
            group, topic, queue_id = each.part.key
            broker.client_table.pulled(group, topic, queue_id, each.part.claim.next_offset)

    def _answer_empty(self, pop: _Pop, code: ResponseCode, remark: str) -> None:
        self.broker.rates.pulls_missed.total += 1
        pop.deferred.answer(empty_answer(pop.request, code, remark))


def _no_read() -> None:
    """Continuing a search needs no data from the disk."""


def _ignore(_error: Exception) -> None:
    """The next pop proposes the same again."""
