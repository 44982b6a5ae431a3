"""Selects the messages for a pop that keeps order per message group.

The selection first takes the free keys among the messages that earlier pops admitted. If the pop
has room for more keys, it *looks ahead*: it reads the message group of each following message, and
admits the messages until it has enough free keys. The pop then receives the first message of each
free key, followed by later messages of the same keys if there is room.

A key that already has its share of admitted messages is deferred, so that a long backlog cannot
fill the queue's places. When such a key has no admitted messages left, the selection refills it.

A key whose first message has another consumer's tag is admitted, but is not free for this pop.
The look-ahead stops at a reserved message (see `consume.reserved_messages`).

Invariants: The look-ahead never passes a message unless the filter excludes the message or its key
is deferred. At the limits below, a queue delivers only the keys that it has already admitted.

See also: `state.ordered_pops` defines the terms and checks the lease requests, and
docs/decisions/order-per-message-group.md explains the design.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, islice, takewhile, zip_longest
from typing import Final

from attrs import define, evolve, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.message_access import matches
from dledger_py.broker.pop.key_scan import KeyScan
from dledger_py.broker.pop.running_keys import RunningKeys
from dledger_py.broker.pop.selected import (
    RECHECK_MS,
    QueueBlocked,
    QueueQuery,
    SelectedMessages,
    leading_offsets,
    spans_of,
)
from dledger_py.broker.state.lease_requests import DeferringLeaseRequest, offsets_to_runs
from dledger_py.broker.state.ordered_pops import (
    OrderedMessage,
    OrderedQueue,
    OrderedState,
    Refill,
)
from dledger_py.broker.state.pops import KEYED_MESSAGES_MAX, Pops
from dledger_py.broker.store.message_reader import MessageReader
from dledger_py.limits import room

KEYED_MESSAGES_TOTAL_MAX: Final = 100_000
"""The limit on admitted messages, which the groups share. Beyond it, the look-ahead shrinks.

Each message takes about 300 bytes of memory, and each key about 1 kB with its indexes. A snapshot
copies all of them in one step.
"""

KEYED_MESSAGES_MIN: Final = 32
"""How many messages a queue may admit regardless of the total. One blocked consumer group therefore
cannot stop the others.
"""

KEY_SHARE: Final = 128
"""How many admitted messages a key may have. The share is one if half of the places are taken."""

OTHER_TAG_RECHECK_MS: Final = 2_000
"""How often a waiting pop checks whether a tag that blocks a key has expired."""


def admission_room(pops: Pops, group: str, order: OrderedQueue) -> int:
    """Return how many more messages a queue may admit."""
    admitted = pops.keyed_messages
    total_room = room(KEYED_MESSAGES_TOTAL_MAX, total=admitted.total, used=admitted.of(group))
    held = order.places if order.deferred else len(order.held)
    return min(KEYED_MESSAGES_MAX - held, max(total_room, KEYED_MESSAGES_MIN - held))


def deliverable_prefix(sequence: OrderedState, offsets: Sequence[int]) -> list[int]:
    """Return the leading offsets that one pop may receive. A suspect has a pop to itself."""
    prefix = list(takewhile(lambda offset: not sequence.held[offset].is_suspect, offsets))
    return prefix or [offsets[0]]


@define(eq=False, kw_only=True)
class KeyedSelection:
    """The selection for one keyed pop in one queue."""

    broker: BrokerContext
    query: QueueQuery
    order: OrderedQueue
    proposed: Sequence[SelectedMessages]
    """The lease requests that are in flight for this queue. Their keys count as blocked."""
    running: RunningKeys | None
    first_offset: int
    """The first offset that has not been admitted, including by the proposals in flight."""
    limit: int
    _next_offset: int = field(init=False)
    _reserved: frozenset[int] = field(default=frozenset(), init=False)
    _free: dict[int, list[int]] = field(factory=dict, init=False)
    """The leading offsets of each key that the pop may receive."""
    _admitted: list[tuple[int, int]] = field(factory=list, init=False)
    _passed: dict[int, int] = field(factory=dict, init=False)
    """The first offset that the look-ahead has passed, for each key."""
    _refills: tuple[Refill, ...] = field(default=(), init=False)
    _suspect: OrderedMessage | None = field(default=None, init=False)
    _blocked_ms: list[int] = field(factory=list, init=False)

    def __attrs_post_init__(self) -> None:
        self._next_offset = self.first_offset
        if self.query.left_offsets:
            self._blocked_ms.append(self.broker.now_ms() + RECHECK_MS)
        if self.proposed:
            self._reserved = self._reserved.union(*(part.keys for part in self.proposed))
            self._blocked_ms.append(self.broker.now_ms() + RECHECK_MS)

    def select(self, bytes_max: int) -> SelectedMessages | QueueBlocked | None:
        """Return the messages to lease. The lease request may only admit or skip messages.

        **Raises** `BlockingIOError` if records must be read from disk first.
        """
        self._find_free_keys()
        if self._suspect is not None:
            return self._selected(bytes_max)
        miss = self._attempt(self._refill) if self.order.deferred else None
        if type(miss) is BlockingIOError and self.query.reader is None:
            raise miss  # Otherwise, busy keys could starve the deferred ones.
        miss = self._attempt(self._look_ahead) or miss
        if self._free or self._refills or self._next_offset > self.first_offset:
            return self._selected(bytes_max)
        if miss is not None:
            raise miss
        if self._next_offset < self.broker.queues.next_offset(*self.query.group_queue[1:]):
            self._blocked_ms.append(self.broker.now_ms() + RECHECK_MS)  # A limit was reached.
        return QueueBlocked(min(self._blocked_ms)) if self._blocked_ms else None

    def select_refill(self) -> SelectedMessages:
        """Return a lease request that only refills keys, for a pop that is not keyed."""
        self._refill()
        self._free.clear()
        return evolve(self._selected(0), follows_failure=True)  # It cannot share a log entry.

    def loader(self, reader: MessageReader) -> Callable[[], object]:
        """Return a function that reads the records that `select` needs into `reader`."""
        # The first `limit` messages are enough, unless their keys are blocked or repeated.
        count = None if self.query.reader or self.order.deferred else self.limit
        starts = (self._refill_offset(), self.first_offset)
        units = [self._scan(start).window() for start in starts if start is not None]
        windows = [reader.read_properties(window, expected=self.limit) for window in units]
        return lambda: [list(islice(window, count)) for window in windows]

    @staticmethod
    def _attempt(step: Callable[[], None]) -> Exception | None:
        """Run a step, and return the error if it stopped at records that are not available."""
        try:
            step()
        except (BlockingIOError, ArchiveUnavailable) as error:
            return error
        return None

    @property
    def _keys_max(self) -> int:
        return 1 if self.query.one_key else self.limit

    def _find_free_keys(self) -> None:
        """Take the keys of a repeated pop first, and then those with the oldest messages."""
        by_key, held = self.order.by_key, self.order.held
        if not by_key:
            return
        now_ms, indexes = self.broker.now_ms(), self.order.indexes()
        if (until_ms := indexes.unblock_ms.lowest_above(now_ms)) is not None:
            self._blocked_ms.append(until_ms)
        repeated = set(indexes.attempt_id.keys_with(self.query.attempt_id))
        unblocked = set(indexes.unblock_ms.keys_up_to(now_ms)) - repeated
        offsets = self._first_offsets(repeated) + self._first_offsets(unblocked)
        others = self._for_others(offsets) if self.query.other_tags else ()
        room = self._keys_max
        for offset in offsets:
            first = held[offset]
            if (
                offset in others
                or offset in self.query.left_offsets
                or not (room or first.is_suspect)
            ):
                continue
            assert first.key is not None
            if self._runs_elsewhere(first.key):
                continue
            if not first.is_suspect:
                sequence = by_key[first.key]
                leading = list(islice(sequence.held, self.limit))
                self._free[first.key] = deliverable_prefix(sequence, leading)
                room -= 1
            elif first.deaths > self.query.deaths_max:
                self._blocked_ms.append(now_ms + RECHECK_MS)
            else:
                self._free, self._suspect = {first.key: [offset]}, first
                return

    def _first_offsets(self, keys: set[int]) -> list[int]:
        """Return the first offset of each key that is not reserved, in ascending order."""
        by_key = self.order.by_key
        return sorted([next(iter(by_key[key].held)) for key in keys - self._reserved])

    def _for_others(self, offsets: Iterable[int]) -> set[int]:
        """Return the offsets that have other consumers' tags, and arrange to check them again."""
        assert self.query.other_tags is not None
        _group, topic, queue_id = self.query.group_queue
        if found := self.query.other_tags.among(self.broker.queues, topic, queue_id, offsets):
            self._blocked_ms.append(self.broker.now_ms() + OTHER_TAG_RECHECK_MS)
        return found

    def _runs_elsewhere(self, key: int) -> bool:
        """Check whether the key must wait for another queue, and if so, arrange to check again."""
        if self.running is None or key not in self.running:
            return False
        self._blocked_ms.append(self.broker.now_ms() + RECHECK_MS)
        return True

    def _room(self) -> int:
        """Return how many more messages the queue may admit, after the lease requests in flight."""
        lease_requests = [
            part.lease_request
            for part in self.proposed
            if isinstance(part.lease_request, DeferringLeaseRequest)
        ]
        refills = chain(self._refills, *(lease_request.refills for lease_request in lease_requests))
        pending = sum(len(lease_request.admitted) for lease_request in lease_requests)
        pending += sum(len(refill.offsets) for refill in refills)
        group = self.query.group_queue[0]
        return admission_room(self.broker.state.pops, group, self.order) - pending

    def _share(self, room: int) -> int:
        """Return how many admitted messages one key may have."""
        return KEY_SHARE if room > KEYED_MESSAGES_MAX // 2 else 1

    def _refill_offset(self) -> int | None:
        """Return the lowest offset at which a key that needs a refill is deferred."""
        keys = self.order.drained_keys() - self._reserved
        return min(map(self.order.deferred.__getitem__, keys), default=None)

    def _refill(self) -> None:
        """Read the queue again for the oldest drained key, and for others that are nearby."""
        if (first := self._refill_offset()) is None:
            return
        queue = self.broker.state.pops.get(self.query.group_queue)
        assert queue is not None
        deferred, by_key = self.order.deferred, self.order.by_key
        found = defaultdict[int, list[int]](list)
        stopped_at: dict[int, int] = {}
        room, scan = self._room(), self._scan(first, queue.next_offset)
        for offset, key, properties in scan:
            if deferred.get(key, -1) < first or key in self._reserved or key in stopped_at:
                scan.pass_over(properties)
            elif offset >= deferred[key] and matches(self.query.message_filter, properties):
                count = len(found[key]) + (len(by_key[key].held) if key in by_key else 0)
                if count >= self._share(room):
                    stopped_at[key] = offset
                    if deferred[key] == first:
                        break
                else:
                    found[key].append(offset)
                    room -= 1
        self._refills = tuple(
            Refill(key, deferred[key], next_offset, tuple(found[key]))
            for key in self.order.indexes().deferred_offset.keys_between(first, scan.next_offset)
            if key not in self._reserved
            and (next_offset := stopped_at.get(key, scan.next_offset)) > deferred[key]
        )
        for refill in self._refills:
            is_free = refill.key not in by_key and not self._runs_elsewhere(refill.key)
            is_free &= self.query.left_offsets.isdisjoint(refill.offsets[:1])
            if refill.offsets and is_free and len(self._free) < self._keys_max:
                self._free[refill.key] = list(refill.offsets[: self.limit])

    def _look_ahead(self) -> None:
        """Admit the following messages until the pop has enough."""
        if self._is_satisfied() or (room := self._room()) <= 0:
            return
        by_key, being_deferred, counts = self.order.by_key, set[int](), Counter[int]()
        for part in self.proposed:
            if isinstance(part.lease_request, DeferringLeaseRequest):
                being_deferred.update(key for _offset, key in part.lease_request.passed)
                counts.update(key for _offset, key in part.lease_request.admitted)
        share, scan = self._share(room), self._scan(self.first_offset)
        others = self._for_others(scan.window().offsets) if self.query.other_tags else ()
        for offset, key, properties in scan:
            is_known = key in by_key
            is_deferred = key in self.order.deferred or key in being_deferred
            if is_deferred or counts[key] + (len(by_key[key].held) if is_known else 0) >= share:
                self._passed.setdefault(key, offset)
                scan.pass_over(properties)
            elif matches(self.query.message_filter, properties):
                if self.query.reserved and self.query.reserved.includes(properties):
                    break
                if key not in self._free and len(self._free) >= self._keys_max:
                    break
                self._admitted.append((offset, key))
                counts[key] += 1
                if key not in self._free:
                    is_first = not is_known and counts[key] == 1 and key not in self._reserved
                    if is_first and offset not in others and not self._runs_elsewhere(key):
                        self._free[key] = [offset]
                elif not is_known or self._free[key][-1] >= next(reversed(by_key[key].held)):
                    self._free[key].append(offset)
            self._next_offset = offset + 1
            if self._is_satisfied() or len(self._admitted) >= room:
                return
        self._next_offset = scan.next_offset

    def _is_satisfied(self) -> bool:
        if self.query.one_key:
            return any(len(offsets) >= self.limit for offsets in self._free.values())
        return len(self._free) >= self.limit

    def _scan(self, first: int, end: float = math.inf) -> KeyScan:
        reader = self.query.reader or self.broker.reader
        return KeyScan(self.broker, self.query.group_queue, reader, first, end, expected=self.limit)

    def _selected(self, bytes_max: int) -> SelectedMessages:
        query, index = self.query, self.broker.queues
        free: Iterable[Iterable[int]] = self._free.values()
        if left := query.left_offsets:
            free = [takewhile(lambda offset: offset not in left, offsets) for offsets in free]
        rounds = zip_longest(*free)
        turns = (offset for offsets in rounds for offset in offsets if offset is not None)
        leading, are_missing = leading_offsets(
            index, query.group_queue, list(islice(turns, self.limit)), bytes_max
        )
        offsets = sorted(leading)
        _group, topic, queue_id = query.group_queue
        lease_request = DeferringLeaseRequest(
            topic=topic,
            queue_id=queue_id,
            first_offset=self.first_offset,
            next_offset=self._next_offset,
            runs=offsets_to_runs(offsets),
            admitted=tuple(self._admitted),
            passed=tuple((offset, key) for key, offset in self._passed.items()),
            refills=self._refills,
        )
        spans = spans_of(index, query.group_queue, lease_request.runs)
        return SelectedMessages(
            group_queue=query.group_queue,
            origin=query.origin,
            lease_request=lease_request,
            spans=spans,
            count=0 if are_missing else len(offsets),
            are_missing=are_missing,
            size=sum(span.size for span in spans),
            is_suspect=self._suspect is not None and not are_missing,
            deaths=0 if self._suspect is None else self._suspect.deaths,
            keys=frozenset(self._free).union(
                (key for _offset, key in self._admitted), (refill.key for refill in self._refills)
            ),
        )
