"""The messages that a pop leases from a queue, as they appear in its command.

See also: `lease_checks` validates a lease request, and `pops` puts its messages in flight.
"""

from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import Final, NamedTuple

from attrs import frozen

from dledger_py.broker.state.ordered_pops import Refill

Run = tuple[int, int]
"""(first offset, number of offsets)."""

_COUNT: Final = itemgetter(1)


def offsets_to_runs(offsets: Iterable[int]) -> tuple[Run, ...]:
    """Run-length encode ascending offsets. For example, 3, 4, 5, 9 becomes (3, 3), (9, 1)."""
    if type(offsets) is range and offsets and offsets.step == 1:
        return ((offsets.start, len(offsets)),)
    runs: list[Run] = []
    first = end = 0
    for offset in offsets:
        if offset != end:
            if end != first:
                runs.append((first, end - first))
            first = offset
        end = offset + 1
    if end != first:
        runs.append((first, end - first))
    return tuple(runs)


def runs_to_offsets(runs: Sequence[Run]) -> Sequence[int]:
    """Expand runs into their offsets. This is the inverse of `offsets_to_runs`."""
    if len(runs) == 1:
        first, count = runs[0]
        return range(first, first + count)
    return tuple(offset for first, count in runs for offset in range(first, first + count))


def count_offsets(runs: Sequence[Run]) -> int:
    """Return the total number of offsets in the runs."""
    return sum(map(_COUNT, runs))


@frozen(kw_only=True)
class LeaseRequest:
    """The messages that a pop leases from one queue."""

    topic: str
    queue_id: int
    first_offset: int
    """The group's position in the queue before the pop."""
    next_offset: int
    """The group's position after the pop. Any earlier messages that are not leased are skipped."""
    runs: tuple[Run, ...]
    """The leased offsets in ascending order. If there are none, the group only skips messages."""


class Aside(NamedTuple):
    """Messages that no consumer receives. They return as retries, without an attempt."""

    delay_ms: int
    offsets: tuple[int, ...]


@frozen(kw_only=True)
class SortingLeaseRequest(LeaseRequest):
    """An unordered lease request that sets aside some messages instead of skipping them."""

    aside: tuple[Aside, ...] = ()


@frozen(kw_only=True)
class KeyedLeaseRequest(LeaseRequest):
    """The messages that a keyed pop admits and leases in one queue.

    `first_offset` and `next_offset` delimit the messages that the pop examined. The leased offsets
    may precede them, if an earlier pop admitted those messages.
    """

    admitted: tuple[tuple[int, int], ...]
    """The (offset, key) of each examined message that matches the filter, in offset order."""


@frozen(kw_only=True)
class DeferringLeaseRequest(KeyedLeaseRequest):
    """A keyed lease request that can also defer and refill keys."""

    passed: tuple[tuple[int, int], ...] = ()
    """The first (offset, key) of each key whose examined messages were not all admitted."""
    refills: tuple[Refill, ...] = ()


@frozen(kw_only=True)
class FairLeaseRequest(DeferringLeaseRequest):
    """A request whose leased messages leave their keys' sequences and form a checkpoint."""
