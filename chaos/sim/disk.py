"""A simulated disk. A crash preserves all synced writes and a random prefix of the rest.

Invariants:
- Writes become durable in order. Within a write, the term and the vote become durable first, and
  any prefix of the entries may survive.
- `log`, `term` and `vote` contain only durable data. The invariant checks compare messages with
  this data, not with the core's state.
- A log may start at any index. The terms of trimmed entries are kept for the invariant checks, but
  are hidden from the core.
"""

from collections import deque
from random import Random

from attrs import frozen

from dledger_py.raft.log_view import LogView
from dledger_py.raft.membership import Configuration, decode
from dledger_py.raft.types import Entry, HardState, Index, Kind, NodeId, Persist, Term


@frozen(kw_only=True)
class State:
    """A durable state machine snapshot, with all entries up to `index` applied."""

    index: Index
    state: int


@frozen(kw_only=True)
class LogCopy:
    """The data that is transferred to a member that has fallen behind.

    It contains the part of the log that is known to be committed, and the matching state.
    """

    trimmed_terms: tuple[Term, ...]
    entries: tuple[Entry, ...]
    configuration: tuple[Index, Configuration]
    state: State

    @property
    def first_index(self) -> Index:
        return len(self.trimmed_terms) + 1

    @property
    def previous_term(self) -> Term:
        return self.trimmed_terms[-1] if self.trimmed_terms else 0

    @property
    def last_index(self) -> Index:
        return len(self.trimmed_terms) + len(self.entries)

    @property
    def last_term(self) -> Term:
        return self.entries[-1].term if self.entries else self.previous_term


class SimDisk:
    """One member's disk, which survives the member's restarts."""

    def __init__(self, initial_members: tuple[NodeId, ...]) -> None:
        self.term: Term = 0
        self.vote: NodeId | None = None
        self.commit: Index = 0
        self.log: list[Entry] = []
        self.trimmed_terms: list[Term] = []
        self.configuration: tuple[Index, Configuration] = (0, Configuration(voters=initial_members))
        """The last configuration before the start of the log, with its index."""
        self.state = State(index=0, state=0)
        self.queue: deque[Persist] = deque()
        self.flushing: deque[Persist] = deque()

    @property
    def first_index(self) -> Index:
        return len(self.trimmed_terms) + 1

    @property
    def last_index(self) -> Index:
        return len(self.trimmed_terms) + len(self.log)

    @property
    def committed(self) -> Index:
        """The highest index known to be committed, from the commit hint or the stored state."""
        return max(self.commit, self.state.index)

    def start_flush(self) -> bool:
        """Start flushing the queued writes. Return False if there are none or a flush is active."""
        if self.flushing or not self.queue:
            return False
        self.flushing, self.queue = self.queue, deque()
        return True

    def finish_flush(self) -> int:
        """Complete the flush, and return the id of the last write that it made durable."""
        write = 0
        while self.flushing:
            persist = self.flushing.popleft()
            self._store(persist, len(persist.entries))
            write = persist.write
        return write

    def crash(self, random: Random) -> None:
        """Keep a random prefix of the unsynced writes, and discard the rest."""
        pending_writes = [*self.flushing, *self.queue]
        self.flushing.clear()
        self.queue.clear()
        if not pending_writes:
            return
        survivors = random.randrange(len(pending_writes) + 1)
        for persist in pending_writes[:survivors]:
            self._store(persist, len(persist.entries))
        if survivors < len(pending_writes) and random.random() < 0.5:
            torn_write = pending_writes[survivors]
            self._store(torn_write, random.randrange(len(torn_write.entries) + 1))

    def log_view(self) -> LogView:
        """Return the log as a core would see it after recovery."""
        runs: list[tuple[Index, Term]] = []
        configurations = [self.configuration] if self.trimmed_terms else []
        for entry in self.log:
            if not runs or runs[-1][1] != entry.term:
                runs.append((entry.index, entry.term))
            if entry.kind == Kind.CONFIG:
                configurations.append((entry.index, decode(entry.payload)))
        return LogView(
            first_index=self.first_index,
            last_index=self.last_index,
            terms=runs,
            previous_term=self.trimmed_terms[-1] if self.trimmed_terms else 0,
            configurations=configurations,
        )

    def read(self, first: Index, max_bytes: int) -> tuple[Entry, ...]:
        """Return the durable entries from index `first`, or `()` if that entry was trimmed.

        Reading stops once `max_bytes` is reached, but at least one entry is returned.
        """
        entries: list[Entry] = []
        if first < self.first_index:
            return ()
        for entry in self.log[first - self.first_index :]:
            if entries and max_bytes <= 0:
                break
            entries.append(entry)
            max_bytes -= len(entry.payload)
        return tuple(entries)

    def has(self, index: Index, term: Term) -> bool:
        """Check whether the entry at `index` has this term and is durable or already trimmed."""
        trimmed_terms = self.trimmed_terms
        if index <= len(trimmed_terms):
            return index == 0 or trimmed_terms[index - 1] == term
        return index <= self.last_index and self.log[index - len(trimmed_terms) - 1].term == term

    def trim_before(self, first_index: Index, state: State) -> None:
        """Store `state` durably, and trim the entries before `first_index`."""
        count = first_index - self.first_index
        for entry in self.log[:count]:
            if entry.kind == Kind.CONFIG:
                self.configuration = (entry.index, decode(entry.payload))
            self.trimmed_terms.append(entry.term)
        del self.log[:count]
        self.state = state

    def copy(self, state: State) -> LogCopy:
        """Return a copy of the log up to the index of `state`, which must be committed."""
        return LogCopy(
            trimmed_terms=tuple(self.trimmed_terms),
            entries=tuple(self.log[: state.index - len(self.trimmed_terms)]),
            configuration=self.configuration,
            state=state,
        )

    def install(self, copy: LogCopy) -> None:
        """Replace the log with the copy, preserving the term and the vote."""
        hard_state = HardState(term=self.term, vote=self.vote)
        hard_state = hard_state_with(hard_state, copy.state.index, copy.last_term)
        self.term, self.vote, self.commit = hard_state.term, hard_state.vote, hard_state.commit
        self.trimmed_terms = list(copy.trimmed_terms)
        self.log = list(copy.entries)
        self.configuration = copy.configuration
        self.state = copy.state

    def _store(self, persist: Persist, entries: int) -> None:
        self.term = persist.term
        self.vote = persist.vote
        if persist.first is not None:
            del self.log[persist.first - self.first_index :]
            self.log.extend(persist.entries[:entries])


def hard_state_with(hard_state: HardState, commit: Index, last_term: Term) -> HardState:
    """Return the hard state to use after the member's log has been replaced with a copy.

    `hard_state` is the previous state. The copy is committed up to `commit`, and its last entry
    has the term `last_term`.
    """
    if last_term > hard_state.term:
        return HardState(term=last_term, vote=None, commit=commit)
    return HardState(term=hard_state.term, vote=hard_state.vote, commit=commit)
