"""The legal situations in which `pytest --awkward` puts every cluster that a test opens.

See also: docs/internals/testing.md, under "The awkward cluster".
"""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum

from attrs import define


class Situation(StrEnum):
    FOLLOWER = "follower"
    """A broker group has at least three members, and its stable address leads to the followers."""
    GROUPS = "groups"
    """The cluster has a second broker group."""
    GAP = "gap"
    """The log has had a loss, so the offsets of every queue jump from 0 to about 2**51."""
    SLOW_LINK = "slow-link"
    """Clients reach the servers over a link with little bandwidth and a long round trip."""


@define
class Switch:
    """The situations of this process. There are none unless `--awkward` names some."""

    situations: frozenset[Situation] = frozenset()
    opened_count: int = 0
    closed_count: int = 0

    def __contains__(self, situation: Situation) -> bool:
        return situation in self.situations

    def members(self, requested: int) -> int:
        """Return the number of members for a broker group of which a test wants `requested`."""
        return max(requested, 3) if Situation.FOLLOWER in self else requested

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Record that an awkward cluster is open, so that the tests which use none are known."""
        self.opened_count += 1
        try:
            yield
        finally:
            self.closed_count += 1


SWITCH = Switch()


def parse_situations(text: str) -> frozenset[Situation]:
    """Parse a list such as "follower,gap"."""
    return frozenset(map(Situation, text.split(",")))
