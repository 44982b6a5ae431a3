"""Selects the messages for a pop that keeps order per message group.

The selection first takes the free keys among the messages that earlier pops admitted. If the pop
has room for more keys, it *looks ahead*: it reads the message group of each following message, and
admits the messages until it has enough free keys. The pop then receives the first message of each
free key, followed by later messages of the same keys if there is room.

Invariants: The look-ahead never passes a message without admitting it, unless the filter excludes
the message. At the limits below, a queue delivers only the messages that it has already admitted.

See also: `state.ordered_pops` defines the terms and checks the claims, and
docs/decisions/order-per-message-group.md explains the design.
"""

from collections.abc import Iterator, Mapping, Sequence
from hashlib import blake2b
from itertools import islice, zip_longest
from typing import Final

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.message_access import matches
from dledger_py.broker.pop.selected import (
    RECHECK_MS,
    QueueBlocked,
    QueueQuery,
    SelectedMessages,
    leading_offsets,
    spans_of,
)
from dledger_py.broker.state.ordered_pops import OrderedQueue
from dledger_py.broker.state.pops import KEYED_MESSAGES_MAX, KeyedClaim, offsets_to_runs
from dledger_py.remoting.wire.properties import SHARDING_KEY

KEYED_MESSAGES_TOTAL_MAX: Final = 100_000
"""The number of admitted messages in all queues at which the look-ahead shrinks.

Each message takes about 300 bytes of memory, and a snapshot copies all of them in one step.
"""

KEYED_MESSAGES_MIN: Final = 32
"""How many messages a queue may admit regardless of the total. One blocked consumer group therefore
cannot stop the others.
"""

LOOK_AHEAD_STEP: Final = 512
"""The maximum number of messages that one selection examines. Examining them takes about 3 ms."""


def key_of(properties: Mapping[str, str]) -> int:
    """Return the 63-bit hash of a message's group. All messages without a group share one key.

    If two groups have the same hash, their messages wait for each other, but remain in order.
    """
    digest = blake2b(properties.get(SHARDING_KEY, "").encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") >> 1


def admission_room(broker: BrokerContext, order: OrderedQueue) -> int:
    """Return how many more messages a queue may admit."""
    total_room = KEYED_MESSAGES_TOTAL_MAX - broker.state.pops.keyed_messages
    held = len(order.held)
    return min(KEYED_MESSAGES_MAX - held, max(total_room, KEYED_MESSAGES_MIN - held))


@define(eq=False, kw_only=True)
class KeyedSelection:
    """The selection for one keyed pop in one queue."""

    broker: BrokerContext
    query: QueueQuery
    order: OrderedQueue
    proposed: Sequence[SelectedMessages]
    """The claims that are in flight for this queue. Their keys count as blocked."""
    first_offset: int
    """The first offset that has not been admitted, including by the proposals in flight."""
    limit: int
    _next_offset: int = field(init=False)
    _reserved: frozenset[int] = field(default=frozenset(), init=False)
    _free: dict[int, list[int]] = field(factory=dict, init=False)
    """The leading offsets of each key that the pop may receive."""
    _admitted: list[tuple[int, int]] = field(factory=list, init=False)
    _blocked_ms: list[int] = field(factory=list, init=False)

    def select(self, bytes_max: int) -> SelectedMessages | QueueBlocked | None:
        """Return the messages to claim. The claim may only admit or skip messages.

        **Raises** `BlockingIOError` if records must be read from disk first.
        """
        self._next_offset = self.first_offset
        if self.proposed:
            self._reserved = self._reserved.union(*(part.keys for part in self.proposed))
            self._blocked_ms.append(self.broker.now_ms() + RECHECK_MS)
        self._find_free_keys()
        try:
            self._look_ahead()
        except (BlockingIOError, ArchiveUnavailable):
            if not self._has_result():
                raise
        if self._has_result():
            return self._selected(bytes_max)
        if self._next_offset < self.broker.queues.next_offset(*self.query.key[1:]):
            self._blocked_ms.append(self.broker.now_ms() + RECHECK_MS)  # A limit was reached.
        return QueueBlocked(min(self._blocked_ms)) if self._blocked_ms else None

    @property
    def _keys_max(self) -> int:
        return 1 if self.query.one_key else self.limit

    def _has_result(self) -> bool:
        return bool(self._free) or self._next_offset > self.first_offset

    def _find_free_keys(self) -> None:
        """Take the keys of a repeated pop first, and then those with the oldest messages."""
        now_ms, attempt_id = self.broker.now_ms(), self.query.attempt_id
        candidates = []
        for key, sequence in self.order.by_key.items():
            if key in self._reserved:
                continue
            offset, first = next(iter(sequence.held.items()))
            is_retry = sequence.is_retry(attempt_id)
            # Most blocked keys are blocked by their first message, which is quicker to check.
            until_ms = first.until_ms if first.until_ms > now_ms else sequence.blocked_until_ms()
            if is_retry or until_ms <= now_ms:
                candidates.append((not is_retry, offset, key))
            else:
                self._blocked_ms.append(until_ms)
        for _is_new, _offset, key in sorted(candidates)[: self._keys_max]:
            self._free[key] = list(islice(self.order.by_key[key].held, self.limit))

    def _look_ahead(self) -> None:
        """Admit the following messages until the pop has enough."""
        claims = (part.claim for part in self.proposed)
        pending = sum(len(claim.admitted) for claim in claims if isinstance(claim, KeyedClaim))
        room = admission_room(self.broker, self.order) - pending
        if self._is_satisfied() or room <= 0:
            return
        for offset, properties in self._following_messages():
            self._next_offset = offset  # The offsets may have gaps.
            if matches(self.query.message_filter, properties):
                key = key_of(properties)
                if key not in self._free and len(self._free) >= self._keys_max:
                    return
                self._admitted.append((self._next_offset, key))
                if key in self._free:
                    self._free[key].append(self._next_offset)
                elif key not in self.order.by_key and key not in self._reserved:
                    self._free[key] = [self._next_offset]
            self._next_offset += 1
            if self._is_satisfied() or len(self._admitted) >= room:
                return

    def _is_satisfied(self) -> bool:
        if self.query.one_key:
            return any(len(offsets) >= self.limit for offsets in self._free.values())
        return len(self._free) >= self.limit

    def _following_messages(self) -> Iterator[tuple[int, Mapping[str, str]]]:
        """Return the offsets and properties of the messages from `first_offset` on, lazily."""
        (_group, topic, queue_id), first = self.query.key, self.first_offset
        units = self.broker.queues.range(topic, queue_id, first, LOOK_AHEAD_STEP)
        if not units:
            self._next_offset = units.next_offset
        reader = self.query.reader or self.broker.reader
        messages = reader.read_properties(units, expected=self.limit, nowait=True)
        return zip(units.offsets, messages, strict=False)

    def _selected(self, bytes_max: int) -> SelectedMessages:
        query, index = self.query, self.broker.queues
        rounds = zip_longest(*self._free.values())
        turns = (offset for offsets in rounds for offset in offsets if offset is not None)
        leading, are_missing = leading_offsets(
            index, query.key, list(islice(turns, self.limit)), bytes_max
        )
        offsets = sorted(leading)
        _group, topic, queue_id = query.key
        claim = KeyedClaim(
            topic=topic,
            queue_id=queue_id,
            first_offset=self.first_offset,
            next_offset=self._next_offset,
            runs=offsets_to_runs(offsets),
            admitted=tuple(self._admitted),
        )
        spans = spans_of(index, query.key, claim.runs)
        return SelectedMessages(
            key=query.key,
            origin=query.origin,
            claim=claim,
            spans=spans,
            count=0 if are_missing else len(offsets),
            are_missing=are_missing,
            size=sum(span.size for span in spans),
            keys=frozenset(self._free).union(key for _offset, key in self._admitted),
        )
