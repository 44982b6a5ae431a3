"""The election timer (§5.2), which decides when a member without a leader requests votes.

All times are measured in ticks.

Invariants:
- A follower waits until its leader has been silent for one election timeout, or until its
  connection to the leader breaks. In both cases all followers start their timers at the same
  moment, so they request votes in configuration order, a few ticks apart. A random extra tick
  allows for differences between their clocks.
- In all other cases, a member does not know when its peers started their timers. It waits for a
  random period of between one and two election timeouts, so that split votes are rare.
- Requesting votes too early is harmless, because an election requires a majority of pre-votes.

See also: raft.py, which starts the pre-vote.
"""

from collections.abc import Callable

from dledger_py.raft.config import RaftConfig

RANK_DELAY_TICKS = 4
"""The gap between the election timeouts of consecutive members, in configuration order.

The gap allows for several round trips and a write to a busy disk.
"""


class ElectionTimer:
    """The election timer of one member."""

    __slots__ = (
        "_heartbeat_ticks",
        "_random",
        "_timeout_ticks",
        "elapsed",
        "last_message_tick",
        "timeout",
    )

    def __init__(self, config: RaftConfig, random: Callable[[int], int]) -> None:
        self._timeout_ticks = config.election_timeout_ticks
        self._heartbeat_ticks = config.heartbeat_ticks
        self._random = random
        self.elapsed = 0
        """The number of ticks since this member last heard from the leader or granted a vote."""
        self.timeout = 0
        """The value of `elapsed` at which this member requests votes."""
        self.last_message_tick = 0
        """The tick at which this member last received a message from any other member."""

    def restart(self) -> None:
        """Restart the timer with a random timeout of one to two election timeouts."""
        self.elapsed = 0
        self.timeout = self._timeout_ticks + self._random(self._timeout_ticks)

    def start_soon(self, rank: int) -> None:
        """Set the timer to expire within a few ticks, because there is no leader.

        `rank` is this member's position in the configuration. The rank staggers the timers, so that
        one member is elected before the next timer expires.
        """
        self.elapsed = 0
        self.timeout = self._delay_ticks(rank)

    def follow(self, rank: int) -> None:
        """Set the timer to one election timeout plus a delay that depends on `rank`.

        This method is used while there is a leader. With purely random timeouts, the first of two
        followers would time out after 1.3 election timeouts on average, and after two in the worst
        case.
        """
        self.elapsed = 0
        self.timeout = self._timeout_ticks + self._delay_ticks(rank)

    def is_alone(self, now: int) -> bool:
        """Check whether all other members have been silent for at least an election timeout.

        In that case, a leader is unlikely to be elected soon.
        """
        return now - self.last_message_tick > self._timeout_ticks

    def retry_election_soon(self) -> None:
        """Shorten the timeout after a split vote, so that the next election starts soon."""
        # With only one possible delay, two candidates would split the vote again and again.
        spread = max(2, self._heartbeat_ticks, self._timeout_ticks // 4)
        self.timeout = min(self.timeout, self.elapsed + 1 + self._random(spread))

    def _delay_ticks(self, rank: int) -> int:
        return 1 + rank * RANK_DELAY_TICKS + self._random(2)
