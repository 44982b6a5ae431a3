"""One follower as its leader sees it: how far it matches, what was sent, and how it gets entries.

    Streaming     appends are sent ahead of their answers, within a window of messages and bytes;
                  the state a new leader starts in, because most followers match
    Probing       the follower refused or its connection broke: one empty append per heartbeat or
                  refusal, until one is accepted
    CatchingUp    like streaming, but the next entry is no longer in memory and has to be read
                  from disk first
    TooFarBehind  the next entry is trimmed: every heartbeat tells the follower so, until it has
                  that entry by other means (far_behind.py)

See also: sending (replication.py).
"""

from collections import deque
from enum import StrEnum

from attrs import define, field

from dledger_py.raft.types import Index, NodeId, Round


class ProgressState(StrEnum):
    """How a follower gets entries."""

    STREAMING = "streaming"
    PROBING = "probing"
    CATCHING_UP = "catching-up"
    TOO_FAR_BEHIND = "too-far-behind"


SERVED = (ProgressState.STREAMING, ProgressState.CATCHING_UP)
"""States in which the leader sends entries without asking first."""


@define(eq=False)
class FollowerProgress:
    """What one leader has sent to one follower in one term. The answers are in `roles.Leader`."""

    peer: NodeId
    next: Index
    """The first entry not sent yet, as far as the leader knows."""

    window_max: int
    window: int
    """Unanswered appends allowed. A refusal takes it down to one, and progress doubles it again: on
    a link that loses or reorders, most of a full window would be refused and sent again.
    """

    state: ProgressState = ProgressState.STREAMING
    sent_at: int = 0
    """Tick of the last append, with or without entries."""

    commit_sent: Index = 0
    """The commit index that append carried."""

    probed_round: Round = 0
    """Refusals of appends up to this round were handled; a late or repeated one must not start
    over.
    """

    reading: Index = 0
    """`first` of the unanswered `ReadEntries`; 0 if there is none."""

    in_flight: deque[tuple[Index, int]] = field(factory=deque)
    """(last index, payload bytes) of every unanswered append that carried entries."""

    in_flight_bytes: int = 0

    def sent(self, last_index: Index, size_bytes: int) -> None:
        """An append with entries up to `last_index` is on its way."""
        self.next = last_index + 1
        self.in_flight.append((last_index, size_bytes))
        self.in_flight_bytes += size_bytes

    def accepted(self, match: Index) -> None:
        """The follower matches and is durable up to `match`."""
        in_flight = self.in_flight
        while in_flight and in_flight[0][0] <= match:
            self.in_flight_bytes -= in_flight.popleft()[1]
            if self.window < self.window_max:
                self.window = min(2 * self.window, self.window_max)
        if self.next <= match:
            self.next = match + 1
        if self.state not in SERVED and match >= self.next - 1:
            self.state = ProgressState.STREAMING

    def probe_from(self, next_index: Index, round: Round) -> None:
        """Forget what is in flight, and find out whether the follower matches just below
        `next_index`.
        """
        self.state = ProgressState.PROBING
        self.next = next_index
        self.probed_round = round
        self.reading = 0
        self.window = 1
        self.in_flight.clear()
        self.in_flight_bytes = 0
