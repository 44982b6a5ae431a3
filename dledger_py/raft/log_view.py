"""The Raft core's in-memory view of the log.

The view contains the first and last index, the term of every entry, the configurations, and the
most recent entries (the tail).

Invariants:
- The term of every entry, starting with `first_index - 1`, is available without a disk read. Terms
  are run-length encoded, so memory use grows with the number of elections and not with the number
  of entries.
- The size of the tail is limited. Entries that are not yet durable always stay in the tail, because
  they could not be read back from disk.
- The latest configuration in the log applies from the moment it is appended, unless it is later
  truncated (§6).
- Only `truncate` removes entries from the end. Its caller must check that none of those entries is
  committed. Only `trim_before` removes entries from the beginning. Its caller must check that all
  of those entries are committed.

See also: writes.py, which tracks durability, and raft.py, which tracks the commit index.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise
from operator import attrgetter

from dledger_py.raft.membership import Configuration, decode
from dledger_py.raft.types import Entry, Index, Kind, NodeId, Term
from dledger_py.terms import epoch_of

ENTRY_OVERHEAD_BYTES = 64
"""The approximate size of an `Entry` object without its payload.

This overhead is added to the size of every entry, so that the limits also apply to empty entries.
"""

_PAYLOAD = attrgetter("payload")


class LogView:
    """The indices, terms and most recent entries of one member's log."""

    __slots__ = (
        "_configurations",
        "_run_starts",
        "_run_terms",
        "_tail",
        "configuration",
        "configuration_index",
        "first_index",
        "last_index",
        "last_term",
        "tail_bytes",
        "tail_first",
    )

    def __init__(
        self,
        *,
        first_index: Index = 1,
        last_index: Index = 0,
        terms: Iterable[tuple[Index, Term]] = (),
        previous_term: Term = 0,
        tail: Sequence[Entry] = (),
        configurations: Iterable[tuple[Index, Configuration]] = (),
    ) -> None:
        """Create a view of a log that was recovered from disk and is therefore entirely durable.

        - `terms` is an ordered list of `(first index, term)` runs. The first run starts at
          `first_index`.
        - `previous_term` is the term of entry `first_index - 1`, or 0 if the log starts at index 1.
        - `tail` contains the most recent entries and may be empty.
        - `configurations` is an ordered list of `(index, configuration)` pairs for the CONFIG
          entries (see `membership.decode`). The first pair may have index 0 or an index below
          `first_index`, in which case it gives the configuration in effect at the start of the log.
        """
        runs = list(terms)
        if last_index >= first_index and (not runs or runs[0][0] != first_index):
            raise ValueError(f"the first term range {runs[:1]} must start at index {first_index}")
        if any(b[0] <= a[0] or b[1] <= a[1] for a, b in pairwise(runs)):
            raise ValueError(f"term ranges must increase in both index and term, got {runs}")
        if tail and (tail[-1].index != last_index or tail[0].index != last_index - len(tail) + 1):
            raise ValueError(f"log tail {tail[0].index}..{tail[-1].index} must end at {last_index}")
        history = list(configurations)
        indices = [index for index, _ in history]
        if any(b <= a for a, b in pairwise(indices)) or max(indices, default=0) > last_index:
            raise ValueError(
                f"configuration indices must increase and must not exceed {last_index}, got "
                f"{indices}"
            )
        self._configurations: list[tuple[Index, Configuration]] = history
        self.first_index = first_index
        self.last_index = last_index
        self._run_starts: list[Index] = [first_index - 1, *(start for start, _ in runs)]
        self._run_terms: list[Term] = [previous_term, *(term for _, term in runs)]
        self.last_term = self._run_terms[-1]
        self._tail: list[Entry] = list(tail)
        self.tail_first: Index = last_index - len(self._tail) + 1
        self.tail_bytes = sum(size_of(entry) for entry in self._tail)
        self._use_latest()

    def set_initial_configuration(self, configuration: Configuration) -> None:
        """Set the configuration that applies before the first entry, if none is known yet.

        **Raises** ValueError if the log has been trimmed and no configuration is known, because a
        trimmed entry may have changed the configuration.
        """
        if not self._configurations or self._configurations[0][0] >= self.first_index:
            if self.first_index > 1:
                raise ValueError(
                    f"the log starts at index {self.first_index}, so the preceding configuration "
                    "is required"
                )
            self._configurations.insert(0, (self.first_index - 1, configuration))
            self._use_latest()

    def forget_old_configurations(self, commit: Index) -> None:
        """Discard the configurations that precede the latest committed configuration.

        No truncation can make them current again.
        """
        history = self._configurations
        while len(history) > 1 and history[1][0] <= commit:
            del history[0]

    def committed_configuration(self, commit: Index) -> tuple[Index, Configuration]:
        """Return the index of the latest committed configuration, and the configuration itself."""
        self.forget_old_configurations(commit)
        return self._configurations[0]

    def uncommitted_promotion(self, commit: Index) -> tuple[Index, Configuration] | None:
        """Return the configuration that starts the last epoch, if its index is after `commit`."""
        for index, configuration in reversed(self._configurations):
            if index > commit and epoch_of(self.term_at(index - 1)) < epoch_of(self.term_at(index)):
                return index, configuration
        return None

    def may_campaign(self, node: NodeId, commit: Index) -> bool:
        """Check whether `node` is a voter, or a former voter whose removal may be uncommitted.

        A leader may append its own removal and then lose leadership before that entry is replicated
        (thesis §4.2.2). The former leader then has the most up-to-date log, so it denies its vote
        to the other members. If they need that vote, no member can win unless the former leader
        stands for election itself.
        """
        self.forget_old_configurations(commit)
        return any(node in configuration.all_voters for _, configuration in self._configurations)

    def _use_latest(self) -> None:
        self.configuration: Configuration | None = None
        self.configuration_index: Index = 0
        if self._configurations:
            self.configuration_index, self.configuration = self._configurations[-1]

    def terms_from(self, index: Index) -> tuple[tuple[Index, Term], ...]:
        """Return `index` with its term, followed by the first index of each later term."""
        starts = (index, *(start for start in self._run_starts if start > index))
        return tuple((start, self.term_at(start)) for start in starts)

    def term_at(self, index: Index) -> Term:
        """Return the term at `index`, which must be between `first_index - 1` and `last_index`."""
        starts = self._run_starts
        if index >= starts[-1]:
            assert index <= self.last_index, (
                f"index {index} is after the end of the log ({self.last_index})"
            )
            return self._run_terms[-1]
        run = bisect_right(starts, index) - 1
        assert run >= 0, f"index {index} is before the start of the log ({self.first_index})"
        return self._run_terms[run]

    def matches(self, index: Index, term: Term) -> bool:
        """Check whether the entry at `index` has `term` (the consistency check of §5.3)."""
        return self.first_index - 1 <= index <= self.last_index and self.term_at(index) == term

    def matches_or_is_trimmed(self, index: Index, term: Term) -> bool:
        """Check whether this log matches the current leader's log up to `index`.

        `term` is the term of the leader's entry at `index`. Trimmed entries always match, because
        they were committed.
        """
        return index < self.first_index - 1 or self.matches(index, term)

    def last_index_up_to_term(self, index: Index, term: Term) -> Index:
        """Return the highest index, up to `index`, at which the term is at most `term`.

        Return `index` itself if it is before the start of the log, and `first_index - 1` if all
        entries have higher terms.
        """
        index = min(index, self.last_index)
        run = bisect_right(self._run_starts, index) - 1
        if run < 0:
            return index
        if self._run_terms[run] <= term:
            return index
        while self._run_terms[run] > term:
            if run == 0:
                return self.first_index - 1
            index = self._run_starts[run] - 1
            run -= 1
        return index

    def is_up_to_date(self, last_index: Index, last_term: Term) -> bool:
        """Check whether a log with this last entry is at least as up-to-date as ours (§5.4.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def append(self, entry: Entry) -> None:
        """Append one entry to the end of the log."""
        index = entry.index
        term = entry.term
        assert index == self.last_index + 1, f"entry {index} does not follow {self.last_index}"
        if term != self.last_term:
            assert term > self.last_term, (
                f"entry {index} has term {term}, but the previous entry has term {self.last_term}"
            )
            self._run_starts.append(index)
            self._run_terms.append(term)
            self.last_term = term
        self.last_index = index
        self._tail.append(entry)
        self.tail_bytes += len(entry.payload) + ENTRY_OVERHEAD_BYTES
        if entry.kind == Kind.CONFIG:
            self._configurations.append((index, decode(entry.payload)))
            self._use_latest()

    def truncate(self, first: Index) -> None:
        """Remove the entry at index `first` and all later entries."""
        assert self.first_index <= first <= self.last_index, (
            f"cannot truncate at {first}: the log contains entries "
            f"{self.first_index}..{self.last_index}"
        )
        retained_count = max(first - self.tail_first, 0)
        self.tail_bytes -= sum(size_of(entry) for entry in self._tail[retained_count:])
        del self._tail[retained_count:]
        while self._run_starts[-1] >= first:
            self._run_starts.pop()
            self._run_terms.pop()
        if self.configuration_index >= first:
            while self._configurations and self._configurations[-1][0] >= first:
                self._configurations.pop()
            self._use_latest()
        self.last_term = self._run_terms[-1]
        self.last_index = first - 1
        self.tail_first = self.last_index - len(self._tail) + 1

    def trim_before(self, first_index: Index) -> None:
        """Discard the entries before `first_index`, which may be as high as `last_index + 1`.

        The latest configuration among the discarded entries is retained.
        """
        if first_index <= self.first_index:
            return
        assert first_index <= self.last_index + 1, (
            f"cannot trim before {first_index}: the log contains entries "
            f"{self.first_index}..{self.last_index}"
        )
        run = bisect_right(self._run_starts, first_index - 1) - 1
        del self._run_starts[:run], self._run_terms[:run]
        self._run_starts[0] = first_index - 1
        self.first_index = first_index
        trimmed_count = first_index - self.tail_first
        if trimmed_count > 0:
            self.tail_bytes -= sum(size_of(entry) for entry in self._tail[:trimmed_count])
            del self._tail[:trimmed_count]
            self.tail_first = first_index

    def entries(self, first: Index, entries_max: int, bytes_max: int) -> tuple[Entry, ...]:
        """Return as many entries as the limits allow (at least one), starting at `first`.

        The entry at `first` must be in the tail.
        """
        start = first - self.tail_first
        assert start >= 0, f"entry {first} is before the start of the tail ({self.tail_first})"
        if first == self.last_index:
            return (self._tail[-1],)
        batch = self._tail[start : start + entries_max]
        budget_bytes = bytes_max
        for position, entry in enumerate(batch):
            budget_bytes -= len(entry.payload)
            if budget_bytes < 0 and position > 0:
                del batch[position:]
                break
        return tuple(batch)

    def shrink_tail(self, durable_index: Index, bytes_max: int) -> None:
        """Drop the oldest durable entries once the tail exceeds `bytes_max` plus a margin."""
        if self.tail_bytes <= with_margin(bytes_max):
            return
        droppable_count = min(durable_index - self.tail_first + 1, len(self._tail))
        if droppable_count > 0:
            payload_sizes = map(len, map(_PAYLOAD, self._tail[:droppable_count]))
            totals = list(accumulate(map(ENTRY_OVERHEAD_BYTES.__add__, payload_sizes)))
            count = min(bisect_left(totals, self.tail_bytes - bytes_max) + 1, droppable_count)
            del self._tail[:count]
            self.tail_first += count
            self.tail_bytes -= totals[count - 1]


def size_of(entry: Entry) -> int:
    """Return the size of an entry including its overhead, as used for the memory limits."""
    return len(entry.payload) + ENTRY_OVERHEAD_BYTES


def with_margin(bytes_max: int) -> int:
    """Return the size at which a tail is shrunk to `bytes_max`.

    The margin keeps the cost low, because entries are dropped in large, infrequent batches.
    """
    return bytes_max + bytes_max // 8
