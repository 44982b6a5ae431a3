"""Searches a topic's queues for the messages of one pop, in time slices.

See also: `queues` determines the order of the queues, `selection` examines a single queue, and
`operation` acts on the result.
"""

from collections.abc import Iterator, Sequence
from enum import Enum, auto
from operator import or_
from typing import Final

from attrs import define, evolve, field

from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.pop.handovers import with_keys
from dledger_py.broker.pop.running_keys import keys_of
from dledger_py.broker.pop.selected import (
    RECHECK_MS,
    UNAVAILABLE_MS,
    InFlightLimitReached,
    QueueBlocked,
    QueueQuery,
    SelectedMessages,
)
from dledger_py.broker.pop.selection import PopSelection
from dledger_py.broker.pop.setting_aside import pass_leading, set_aside, was_tried
from dledger_py.broker.store.message_reader import FetchedRecords
from dledger_py.remoting.commands.pop import RESPONSE_BYTES_MAX, SUSPECT_DEATHS, Origin, parse_count
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import decode_records

LEASE_REQUESTS_MAX: Final = 1_024
"""The maximum number of queues in one proposed pop.

A pop reaches this limit only when it skips trimmed or non-matching messages in many queues. A topic
can have 65,536 queues, which is too many for one log entry.
"""

LEFT_OFFSETS_MAX: Final = 64
"""How many reserved messages a keyed pop may find in one queue before the whole queue waits."""

SEARCH_MS_MAX: Final = 10
"""How long a pop may search before it yields to the event loop. A search takes this long only with
thousands of queues, or with hundreds of queues and a filter that rarely matches.
"""


class SearchResult(Enum):
    """The reason why `Search.run` returned."""

    FOUND = auto()
    """`Search.parts` contains the messages to lease."""
    NOT_CACHED = auto()
    """The records of `Search.uncached` must be read from disk first."""
    INTERRUPTED = auto()
    """The time slice has ended. Call `run` again to continue with the next queue."""
    EMPTY = auto()
    """No queue has a message for this pop."""


@define(eq=False, kw_only=True)
class Search:
    """One pass over the queues of a pop."""

    selection: PopSelection
    queries: Iterator[QueueQuery]
    messages_max: int
    one_queue: bool
    """Whether all messages must come from the same queue."""
    changes: int
    """The number of stored messages and wake-ups when the search started."""
    uncached: QueueQuery = field(init=False)
    """The query whose records are not cached, if the result is `NOT_CACHED`."""
    miss: BlockingIOError = field(init=False)
    """The error that `uncached` caused."""
    unread: SelectedMessages | None = field(default=None, init=False)
    """The messages that `uncached` selected, unless the selection itself needs records."""
    unavailable: ArchiveUnavailable | None = field(default=None, init=False)
    """The reason why a queue was passed over, if its archived messages could not be read."""
    parts: list[SelectedMessages] = field(factory=list, init=False)
    blocked_ms: list[int] = field(factory=list, init=False)
    """The times at which ordered queues with messages in flight will be unblocked."""
    is_full: bool = field(default=False, init=False)
    """Whether any queue has reached its limit of messages in flight."""
    _messages: int = field(default=0, init=False)
    _bytes: int = field(default=0, init=False)

    @property
    def has_suspect(self) -> bool:
        """Whether the search has found a suspect, which is then its only message."""
        return bool(self.parts) and self.parts[0].is_suspect

    def run(self) -> SearchResult:
        """Examine queues until the response is full, the time slice ends or no queue is left."""
        monotonic_ms = self.selection.broker.monotonic_ms
        until_ms = monotonic_ms() + SEARCH_MS_MAX
        for query in self.queries:
            try:
                is_complete = self._examine(query)
            except BlockingIOError as error:
                self.uncached, self.miss = query, error.with_traceback(None)
                return self._found_or(SearchResult.NOT_CACHED)
            except ArchiveUnavailable as error:
                self.pass_over(error)
                is_complete = False
            if is_complete:
                return SearchResult.FOUND
            if monotonic_ms() >= until_ms:
                return self._found_or(SearchResult.INTERRUPTED)
        return self._found_or(SearchResult.EMPTY)

    def pass_over(self, error: ArchiveUnavailable) -> None:
        """Leave a queue's messages for later, because the archive is unavailable."""
        self.unavailable, self.unread = error, None
        self.blocked_ms.append(self.selection.broker.now_ms() + UNAVAILABLE_MS)

    def _found_or(self, result: SearchResult) -> SearchResult:
        return SearchResult.FOUND if self.parts else result

    def _examine(self, query: QueueQuery) -> bool:
        """Add a queue's messages to `parts`, and return whether the response is complete."""
        if query.expects_message and self.parts:
            return True
        try:
            part = self._select(query, self.messages_max - self._messages)
        except InFlightLimitReached:
            self.is_full = True
            return False
        if isinstance(part, QueueBlocked):
            self.blocked_ms.append(part.until_ms)
            return False
        if part is None:
            return False
        if part.is_fair and self.parts:
            return True  # It needs its own command, and lower priorities must not overtake it.
        if part.is_suspect:
            if query.has_suspects:
                part = self._with_records(query, part)
                (record,) = decode_records(part.read(self.selection.broker.reader, nowait=True))
                deaths = parse_count(record.property(props.CONSUMER_DEATHS))
                part = evolve(part, deaths=max(deaths, SUSPECT_DEATHS))
            if part.deaths > query.deaths_max:
                self.blocked_ms.append(self.selection.broker.now_ms() + RECHECK_MS)
                return False
            self.parts.clear()  # Nothing has been leased yet.
            self._messages = self._bytes = 0
        # Previously failed messages get a separate response. Otherwise, a second failure would stop
        # the consumer before it reached the other queues' messages. An ordered retry also gets
        # one, because another queue of the same response could contain its key.
        is_retry = query.ordered and query.origin is not Origin.TOPIC and part.count > 0
        is_separate = part.follows_failure or is_retry
        if is_separate and self._messages:
            return False
        if part.is_archived:
            part = self._with_records(query, part)
        self.parts.append(part)
        self._messages += part.count
        self._bytes += part.size
        return (
            is_separate
            or part.is_fair
            or part.is_suspect
            or (self.one_queue and self._messages > 0)
            or self._messages >= self.messages_max
            or self._bytes >= RESPONSE_BYTES_MAX
            or len(self.parts) >= LEASE_REQUESTS_MAX
        )

    def _select(self, query: QueueQuery, limit: int) -> SelectedMessages | QueueBlocked | None:
        """Select messages. With order per queue, stop at a key that another queue is running."""
        part = self.selection.select(query, limit, RESPONSE_BYTES_MAX - self._bytes)
        if isinstance(part, QueueBlocked):
            return self._handover(query) or part
        if (
            query.retry_tags
            and query.message_filter is None
            and part
            and part.count
            and not part.keys
        ):
            return self._filter_retries(query, part)
        if query.reserved and part and part.count:
            part = self._with_records(query, part)
            records = decode_records(part.read(self.selection.broker.reader, nowait=True))
            if offsets := [r.queue_offset for r in records if query.reserved.includes_record(r)]:
                return self._leave_reserved(query, part, offsets, limit)
        elif query.other_tags and not query.ordered and part and part.count and not part.keys:
            return set_aside(self.selection, query, part, limit, RESPONSE_BYTES_MAX - self._bytes)
        if not (query.ordered and part and part.count) or part.keys:
            return part
        if (running := self.selection.running_keys(query)) is None:
            return part
        part = self._with_records(query, part)
        for count, key in enumerate(keys_of(part.read(self.selection.broker.reader, nowait=True))):
            if key in running:
                blocked = QueueBlocked(self.selection.broker.now_ms() + RECHECK_MS)
                return self._select(query, count) if count else blocked
        return part

    def _leave_reserved(
        self, query: QueueQuery, part: SelectedMessages, offsets: Sequence[int], limit: int
    ) -> SelectedMessages | QueueBlocked | None:
        """Select again, because `part` includes reserved messages at these offsets."""
        if part.keys:
            if len(query.left_offsets) < LEFT_OFFSETS_MAX:
                left_offsets = query.left_offsets.union(offsets)
                return self._select(query._replace(left_offsets=left_offsets), limit)
        elif count := part.offsets.index(offsets[0]):
            return self._select(query, count)
        return self.selection.wait_at_reserved(query.group_queue)

    def _filter_retries(
        self, query: QueueQuery, part: SelectedMessages
    ) -> SelectedMessages | QueueBlocked | None:
        """Keep the messages that were set aside from a consumer that lacks their tag."""
        tags, (span,) = query.retry_tags, part.spans
        assert tags is not None
        are_own = [tags.is_own(span.units, index) for index in span.chosen]
        if all(are_own):
            return part
        body = self._with_records(query, part).read(self.selection.broker.reader, nowait=True)
        records, reserved = decode_records(body), query.reserved
        are_reserved = [bool(reserved and reserved.includes_record(record)) for record in records]
        are_wanted = [
            is_own or (was_tried(record) and not is_reserved)
            for is_own, is_reserved, record in zip(are_own, are_reserved, records, strict=True)
        ]
        if all(are_wanted):
            return part
        if count := are_wanted.index(False):
            return self._select(query, count)
        are_needed = [*map(or_, are_wanted, are_reserved, strict=True)]
        return pass_leading(self.selection, query, part, are_needed)

    def _handover(self, query: QueueQuery) -> SelectedMessages | None:
        part, broker = self.selection.unblock(query), self.selection.broker
        if part is None or not query.keyed:
            return part
        queue = broker.state.pops.get(query.group_queue)
        assert queue is not None
        records = self._with_records(query, part).read(broker.reader, nowait=True)
        return with_keys(part, list(queue.order.held), records)

    def _with_records(self, query: QueueQuery, part: SelectedMessages) -> SelectedMessages:
        """Read the records before they are leased, so that a failed read costs no attempt.

        **Raises** `BlockingIOError` if the records must be loaded first, or `ArchiveUnavailable`.
        """
        self.unread = part
        body = part.read(query.reader or self.selection.broker.reader, nowait=True)
        self.unread = None
        next_offset = part.lease_request.next_offset
        return evolve(
            part, fetched=FetchedRecords(body=body, messages=part.count, next_offset=next_offset)
        )
