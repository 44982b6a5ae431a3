"""The unacknowledged messages of a queue that is consumed in order.

By default, the whole queue is one sequence. While any of its popped messages is neither
acknowledged nor expired, other pops receive nothing. An unacknowledged message stays at its offset,
and the next pop returns it again with a count of failed attempts. The count is incremented only for
the first unacknowledged message, because an ordered consumer stops at the first failure.

A *keyed* pop applies the same rules to each message group separately. To reach a message of a free
group, the pop must get past the messages of blocked groups. It *admits* these messages: they are
recorded here, and wait until their group is free. A *key* is the hash of a message group.

A key with a long backlog is *deferred*: pops pass its later messages, and only the offset of the
first one is recorded. A *refill* reads the queue again from that offset, and admits more of them.

A *fair* pop admits and defers messages in the same way, but is unordered. The messages that it
leases leave their sequences, so they block nothing.

Invariants: Messages are kept in offset order. Each pop takes a prefix of a sequence, so the popped
messages of a key precede its waiting messages, and those precede its deferred messages. Code that
changes what `KeyIndexes` records about a key calls `OrderedQueue.mark_changed`.

See also: `pops` contains the table of all queues, and `pop.keyed_selection` chooses the messages.
"""

from collections.abc import Iterator, Mapping, Sequence, Set
from itertools import chain, islice, takewhile
from math import inf
from operator import attrgetter
from typing import Final, NamedTuple

from attrs import define, field

from dledger_py.broker.state.handles import PopId, StoredError
from dledger_py.broker.state.sorted_index import SortedIndex
from dledger_py.remoting.commands.pop import SUSPECT_DEATHS

NEVER_POPPED: Final = -1
"""The `pop_ms` of a message that has been admitted but not delivered."""

_UNTIL_MS: Final = attrgetter("until_ms")


class Refill(NamedTuple):
    """The messages of a deferred key that a pop has found by reading the queue again."""

    key: int
    first_offset: int
    """The offset at which the key was deferred."""
    next_offset: int
    """The offset at which the key is deferred afterwards, unless it has caught up."""
    offsets: tuple[int, ...]


@define
class OrderedMessage:
    """An unacknowledged message that is consumed in order."""

    pop_ms: int
    until_ms: int
    count: int
    """The number of attempts that failed before this pop."""
    changed: bool = field(default=False, eq=False, kw_only=True)
    """Whether the consumer changed the invisible time, as in `Checkpoint.changed`."""
    released: bool = field(default=False, kw_only=True)
    """True if the consumer did not try to process the message. Either the consumer released it, or
    the latest pop did not include it.
    """
    failed: bool = field(default=False, kw_only=True)
    """Whether the consumer has reported a failure, so that `until_ms` ends a retry delay."""
    deaths: int = field(default=0, kw_only=True)
    """How many consumers in a row have died while they held the message."""
    error: StoredError | None = field(default=None, kw_only=True)
    key: int | None = field(default=None, kw_only=True)
    """The hash of the message group, if a keyed pop admitted the message."""
    first_offset: int | None = field(default=None, kw_only=True)
    """The first offset of the handle, if a keyed pop delivered the message. It distinguishes pops
    that have the same timestamp.
    """

    @property
    def is_suspect(self) -> bool:
        """Whether the message may be the cause of its consumers' deaths."""
        return self.deaths >= SUSPECT_DEATHS

    @property
    def is_returned(self) -> bool:
        """Whether no consumer has the message. One whose connection has closed may still run it."""
        return self.failed or (self.released and not self.deaths)

    def is_from(self, pop_id: PopId) -> bool:
        """Check whether this pop delivered the message."""
        return self.pop_ms == pop_id.pop_ms and self.first_offset in (None, pop_id.first_offset)

    def interrupt(self, alone_deaths: int) -> None:
        """Record that the consumer may have died, which is an attempt if the message was alone."""
        self.released = self.deaths < alone_deaths
        self.deaths += 1

    def deliver(self, stamped_ms: int, invisible_ms: int, first_offset: int | None = None) -> None:
        """Record that a pop has returned the message."""
        self.pop_ms, self.until_ms = stamped_ms, stamped_ms + invisible_ms
        self.first_offset, self.changed, self.released = first_offset, False, False
        self.failed = False


@define
class OrderedState:
    """The unacknowledged messages of one sequence: a queue, or a message group within a queue."""

    attempt_id: str = ""
    """The id of the latest pop. A pop with the same id is a retry after a lost response."""
    held: dict[int, OrderedMessage] = field(factory=dict)
    """The messages, keyed by offset in ascending order."""

    def is_retry(self, attempt_id: str) -> bool:
        """Check whether a pop with this id repeats the latest pop."""
        return bool(attempt_id) and attempt_id == self.attempt_id

    def blocked_until_ms(self) -> int:
        """Return the time when the sequence becomes unblocked, or 0 if nothing is in flight."""
        return max(map(_UNTIL_MS, self.popped()), default=0)

    def popped(self) -> Iterator[OrderedMessage]:
        """Yield the messages that have been delivered at least once."""
        return takewhile(lambda message: message.pop_ms != NEVER_POPPED, self.held.values())

    def count_failure(self) -> None:
        """Count a failed attempt for the message at which the consumer stopped.

        All messages are then marked as released until they are popped again.
        """
        first = next(iter(self.held.values()))
        first.count += not first.released
        for message in self.popped():
            message.released = True


@define(eq=False)
class KeyIndexes:
    """Finds keys without examining the blocked ones. The indexes are derived, and never stored."""

    outdated: set[int]
    """The keys that have changed since they were indexed."""
    unblock_ms: SortedIndex[int] = field(factory=SortedIndex)
    pop_ms: SortedIndex[int] = field(factory=SortedIndex)
    attempt_id: SortedIndex[str] = field(factory=SortedIndex)
    deferred_offset: SortedIndex[int] = field(factory=SortedIndex)
    drained: set[int] = field(factory=set)

    def update(self, key: int, sequence: OrderedState | None, deferred_offset: int | None) -> None:
        """Replace what the indexes record about a key."""
        for index in (self.unblock_ms, self.pop_ms, self.attempt_id, self.deferred_offset):
            index.discard(key)
        self.drained.discard(key)
        if sequence is not None:
            self.unblock_ms.put(key, sequence.blocked_until_ms())
            self.pop_ms.put(key, *{message.pop_ms for message in sequence.popped()})
            if sequence.attempt_id:
                self.attempt_id.put(key, sequence.attempt_id)
        if deferred_offset is not None:
            self.deferred_offset.put(key, deferred_offset)
            if sequence is None:
                self.drained.add(key)


@define
class OrderedQueue(OrderedState):
    """The unacknowledged messages of a whole queue."""

    by_key: dict[int, OrderedState] = field(factory=dict)
    """The same messages, grouped by key. This is empty unless keyed pops admitted the messages."""
    deferred: dict[int, int] = field(factory=dict)
    """For each deferred key, the offset from which its messages have not been admitted."""
    _indexes: KeyIndexes | None = field(default=None, init=False, eq=False, repr=False)

    def indexes(self) -> KeyIndexes:
        """Return the current indexes. Do not keep the result across a change."""
        if self._indexes is None:
            self._indexes = KeyIndexes({*self.by_key, *self.deferred})
        indexes = self._indexes
        for key in indexes.outdated:
            indexes.update(key, self.by_key.get(key), self.deferred.get(key))
        indexes.outdated.clear()
        return indexes

    def mark_changed(self, key: int | None) -> None:
        """Record that a key must be indexed again. Drop the indexes if rebuilding is cheaper."""
        if self._indexes is not None and key is not None:
            self._indexes.outdated.add(key)
            if len(self._indexes.outdated) > len(self.by_key) + len(self.deferred):
                self._indexes = None

    @property
    def is_active(self) -> bool:
        """Whether any message is unacknowledged or deferred."""
        return bool(self.held or self.deferred)

    @property
    def places(self) -> int:
        """The number of messages, plus one for each key that needs room for its refill."""
        return len(self.held) + len(self.drained_keys())

    def drained_keys(self) -> Set[int]:
        """Return the deferred keys that have no admitted messages left."""
        return self.indexes().drained if self.deferred else frozenset()

    def first_offset(self, default: int) -> int:
        """Return the offset of the first unacknowledged or deferred message."""
        first_held = next(iter(self.held), default)
        if not self.deferred:
            return first_held
        return min(first_held, self.indexes().deferred_offset.lowest())

    def has_lease(self, now_ms: int) -> bool:
        """Check whether a consumer may still be handling any of the messages."""
        return any(not held.is_returned and held.until_ms > now_ms for held in self.popped())

    def precedes_deferred(self, offset: int) -> bool:
        """Check whether no deferred message can come before this offset."""
        return not self.deferred or offset < self.indexes().deferred_offset.lowest()

    @property
    def allows_keyed_pops(self) -> bool:
        """Whether the key of every message is known. Otherwise, the queue is a single sequence."""
        return bool(self.by_key) or not self.held

    @property
    def is_undelivered(self) -> bool:
        """Whether no ordered pop has delivered any of the messages, so that nothing is blocked."""
        if not self.by_key:
            return not self.held
        return self.indexes().unblock_ms.lowest_above(0) is None

    def popped(self) -> Iterator[OrderedMessage]:
        if self.by_key:
            return chain.from_iterable(sequence.popped() for sequence in self.by_key.values())
        return iter(self.held.values())

    def delivered_by(self, pop_id: PopId) -> Iterator[tuple[int, OrderedMessage]]:
        """Yield the messages that are in flight under this handle, with their offsets."""
        sequences: list[OrderedState] = [self]
        if self.by_key:
            sequences = [self.by_key[key] for key in self.indexes().pop_ms.keys_with(pop_id.pop_ms)]
        for sequence in sequences:
            for offset, message in zip(sequence.held, sequence.popped(), strict=False):
                if message.is_from(pop_id):
                    yield offset, message

    def wholly_blocked_until_ms(self) -> int | None:
        """Return until when no pop can succeed, or None if the queue is not consumed in order.

        The result is 0 if the queue is consumed per key, because some keys may be free.
        """
        if self.by_key or self.deferred:
            return 0
        return max(map(_UNTIL_MS, self.held.values())) if self.held else None

    def unblock_times_ms(self) -> list[int]:
        """Return the time at which each sequence becomes unblocked."""
        sequences = self.by_key.values() or ([self] if self.held else [])
        return [sequence.blocked_until_ms() for sequence in sequences]

    def admit(self, offset: int, key: int) -> None:
        """Add a message to the end of its key's sequence."""
        self.held[offset] = OrderedMessage(NEVER_POPPED, 0, 0, released=True)
        self.assign_key(offset, key)

    def defer(self, key: int, offset: int, end: float = inf) -> None:
        """Defer a key from this offset on, or stop deferring it if the offset has reached `end`."""
        self.deferred[key] = offset
        if offset >= end:
            del self.deferred[key]
        self.mark_changed(key)

    def forget_attempts_and_deferrals(self) -> None:
        """Prepare for a reset, after which a repeated pop must not receive its messages again."""
        self.deferred.clear()
        for sequence in (self, *self.by_key.values()):
            sequence.attempt_id = ""
        self._indexes = None

    def refill(self, refills: Sequence[Refill], end: int) -> None:
        """Admit deferred messages. `end` is the offset that the look-ahead has reached."""
        for refill in refills:
            for offset in refill.offsets:
                self.admit(offset, refill.key)
            self.defer(refill.key, refill.next_offset, end)
        # Only the messages from the first refilled offset on can be out of order.
        first = min(refill.first_offset for refill in refills)
        for offset in sorted(takewhile(first.__le__, reversed(self.held))):
            self.held[offset] = self.held.pop(offset)

    def may_refill(self, refill: Refill, end: int) -> bool:
        """Check that a refill continues where its key was deferred."""
        return (
            self.deferred.get(refill.key) == refill.first_offset
            and refill.next_offset <= end
            and self.held.keys().isdisjoint(refill.offsets)
        )

    def assign_key(self, offset: int, key: int) -> None:
        """Record the key of a message. Call this in offset order."""
        message = self.held[offset]
        message.key = key
        if key not in self.by_key:
            self.by_key[key] = OrderedState()
        self.by_key[key].held[offset] = message
        self.mark_changed(key)

    def remove(self, offset: int) -> None:
        """Remove a message."""
        key = self.held.pop(offset).key
        if key is not None:
            del self.by_key[key].held[offset]
            if not self.by_key[key].held:
                del self.by_key[key]
            self.mark_changed(key)

    def excuse_successors(self, offset: int) -> None:
        """Keep a message's failure from being counted for the next one, before it is trimmed."""
        key = self.held[offset].key
        for message in (self if key is None else self.by_key[key]).popped():
            message.released = True

    def may_pop_keyed(
        self, offsets: Sequence[int], admitted: Mapping[int, int], stamped_ms: int, attempt_id: str
    ) -> bool:
        """Check that the offsets are prefixes of free sequences, once `admitted` has been added.

        `admitted` maps offsets to keys.
        """
        leased: dict[int | None, list[int]] = {}
        for offset in offsets:
            key = self.held[offset].key if offset in self.held else admitted.get(offset)
            leased.setdefault(key, []).append(offset)
        added: dict[int, list[int]] = {}
        for offset, key in admitted.items():
            added.setdefault(key, []).append(offset)
        for key, key_offsets in leased.items():
            if key is None:
                return False
            sequence = self.by_key.get(key) or OrderedState()
            if sequence.blocked_until_ms() > stamped_ms and not sequence.is_retry(attempt_id):
                return False
            prefix = islice(chain(sequence.held, added.get(key, ())), len(key_offsets))
            if key_offsets != list(prefix):
                return False
        return True

    def pop_keyed(
        self, offsets: Sequence[int], *, stamped_ms: int, invisible_ms: int, attempt_id: str
    ) -> tuple[int, ...]:
        """Deliver the messages that `may_pop_keyed` accepted, and return their failed attempts."""
        messages = [self.held[offset] for offset in offsets]
        for key in dict.fromkeys(message.key for message in messages):
            assert key is not None
            sequence = self.by_key[key]
            if not sequence.is_retry(attempt_id):
                sequence.count_failure()
            else:  # The lost response may have contained more messages of this key.
                for message in sequence.popped():
                    message.until_ms, message.released = min(message.until_ms, stamped_ms), True
            sequence.attempt_id = attempt_id
            self.mark_changed(key)
        self.attempt_id = ""
        for message in messages:
            message.deliver(stamped_ms, invisible_ms, offsets[0])
        return tuple(message.count for message in messages)
