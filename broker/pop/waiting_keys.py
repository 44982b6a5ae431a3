"""Predicts a queue's admitted and deferred messages after the lease requests in flight.

A wrong prediction costs only time, because the state machine then declines the pop.
"""

from collections.abc import Sequence

from attrs import define, field

from dledger_py.broker.pop.selected import SelectedMessages
from dledger_py.broker.state.lease_requests import DeferringLeaseRequest
from dledger_py.broker.state.ordered_pops import OrderedQueue
from dledger_py.broker.state.pops import PopQueue


@define(eq=False)
class WaitingKeys:
    """The messages of each key, as one selection sees them."""

    order: OrderedQueue
    deferred: dict[int, int]
    admitted: dict[int, list[int]] = field(factory=dict)
    """The admitted offsets of the keys that `offsets` was called for. They may differ from `order`.
    """
    moved: set[int] = field(factory=set)
    """The keys whose entry in `deferred` may differ from that in `order`."""
    added_count: int = 0
    """How many messages will be admitted in addition to those in `order`."""

    @classmethod
    def predict(cls, queue: PopQueue, proposed: Sequence[SelectedMessages]) -> WaitingKeys:
        """Apply the lease requests. Some may have been applied to `queue` before their callback."""
        keys = cls(queue.order, dict(queue.order.deferred))
        for part in proposed:
            if not isinstance(request := part.lease_request, DeferringLeaseRequest):
                continue
            for refill in request.refills:
                if keys.deferred.get(refill.key) == refill.first_offset:
                    keys.admit(refill.key, *refill.offsets)
                    keys.moved.add(refill.key)
                    keys.deferred[refill.key] = refill.next_offset
                    if refill.next_offset >= request.first_offset:
                        del keys.deferred[refill.key]
            if request.next_offset > queue.next_offset:
                for offset, key in request.admitted:
                    keys.admit(key, offset)
                for offset, key in request.passed:
                    keys.moved.add(key)
                    keys.deferred.setdefault(key, offset)
            if part.is_fair:
                leased = set(part.offsets)
                for key in set(part.served):
                    keys.admitted[key] = [item for item in keys.offsets(key) if item not in leased]
        return keys

    def __bool__(self) -> bool:
        is_untouched = not self.order.by_key.keys() <= self.admitted.keys()
        return is_untouched or bool(self.deferred) or any(self.admitted.values())

    def offsets(self, key: int) -> list[int]:
        """Return the offsets of a key's admitted messages in ascending order."""
        if (offsets := self.admitted.get(key)) is None:
            sequence = self.order.by_key.get(key)
            offsets = self.admitted[key] = list(sequence.held) if sequence else []
        return offsets

    def first_offset(self, key: int) -> int | None:
        """Return the offset of a key's first admitted message, or from which it is deferred."""
        if key not in self.admitted and key in self.order.by_key:
            return next(iter(self.order.by_key[key].held))
        return offsets[0] if (offsets := self.admitted.get(key)) else self.deferred.get(key)

    def sort_offset(self, key: int) -> int:
        """Like `first_offset`, but return 0 if the key has no messages left."""
        return self.first_offset(key) or 0

    def deferred_between(self, first: int, last: int) -> set[int]:
        """Return the keys that are deferred from an offset in this inclusive range."""
        keys = set(self.order.indexes().deferred_offset.keys_between(first, last)) - self.moved
        return keys | {key for key in self.moved if first <= self.deferred.get(key, -1) <= last}

    def admit(self, key: int, *offsets: int) -> None:
        """Add messages to the end of a key's sequence."""
        self.offsets(key).extend(offsets)
        self.added_count += len(offsets)
