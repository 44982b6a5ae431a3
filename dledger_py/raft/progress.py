"""The replication state that a leader keeps for each follower.

A follower is in one of four states:

- *Streaming:* the leader pipelines appends, within a window that limits the number of messages and
  bytes in flight. A new leader starts all followers in this state, because their logs usually match
  the leader's.
- *Probing:* the follower has rejected an append, or its connection broke. The leader sends an empty
  append at each heartbeat and after each rejection, until the follower accepts one.
- *Catching up:* this is like streaming, except that the next entry is not in memory and must first
  be read from disk.
- *Too far behind:* the next entry has been trimmed. The leader notifies the follower in every
  heartbeat until the follower has obtained the entry by other means (see far_behind.py).

See also: replication.py, which sends the entries.
"""

from collections import deque
from enum import StrEnum

from attrs import define, field

from dledger_py.raft.types import Index, NodeId, Round


class ProgressState(StrEnum):
    """The replication state of a follower, as tracked by the leader."""

    STREAMING = "streaming"
    PROBING = "probing"
    CATCHING_UP = "catching-up"
    TOO_FAR_BEHIND = "too-far-behind"


REPLICATING_STATES = (ProgressState.STREAMING, ProgressState.CATCHING_UP)
"""The states in which the leader sends entries without probing first."""


@define(eq=False)
class FollowerProgress:
    """Tracks what the leader has sent to one follower in the current term.

    The follower's responses are tracked in `roles.Leader`.
    """

    peer: NodeId
    next: Index
    """The index of the next entry to send (`nextIndex` in the Raft paper)."""

    window_max: int
    window: int
    """The current limit on unacknowledged appends.

    A rejection reduces the window to one, and each acknowledged append doubles it. If the window
    stayed at its full size on a link that loses or reorders messages, most appends would be
    rejected and sent again.
    """

    state: ProgressState = ProgressState.STREAMING
    sent_at: int = 0
    """The tick at which the last append or heartbeat was sent."""

    commit_sent: Index = 0
    """The commit index that was sent with the last append."""

    probed_round: Round = 0
    """The latest round for which rejections have been handled.

    A delayed or duplicated rejection must not restart probing.
    """

    pending_read_index: Index = 0
    """The first index of the pending `ReadEntries` request, or 0 if there is none."""

    in_flight: deque[tuple[Index, int]] = field(factory=deque)
    """The last index and payload size of every unacknowledged append that contained entries."""

    in_flight_bytes: int = 0

    def sent(self, last_index: Index, size_bytes: int) -> None:
        """Record that an append with entries up to `last_index` has been sent."""
        self.next = last_index + 1
        self.in_flight.append((last_index, size_bytes))
        self.in_flight_bytes += size_bytes

    def accepted(self, match: Index) -> None:
        """Record that the follower's log is durable and matches the leader's up to `match`."""
        in_flight = self.in_flight
        while in_flight and in_flight[0][0] <= match:
            self.in_flight_bytes -= in_flight.popleft()[1]
            if self.window < self.window_max:
                self.window = min(2 * self.window, self.window_max)
        if self.next <= match:
            self.next = match + 1
        if self.state not in REPLICATING_STATES and match >= self.next - 1:
            self.state = ProgressState.STREAMING

    def probe_from(self, next_index: Index, round: Round) -> None:
        """Forget the appends in flight, and start probing at the entry before `next_index`."""
        self.state = ProgressState.PROBING
        self.next = next_index
        self.probed_round = round
        self.pending_read_index = 0
        self.window = 1
        self.in_flight.clear()
        self.in_flight_bytes = 0
