"""Decides which of two configurations has the more recent data directory ids.

Within one log, that is the one with the higher index. A promotion starts a second history, in which
the indexes may be lower than those that the old site has used, so promotions are compared first. A
hello has no term, but a promotion leaves its `Fork` in the metadata of all members.

See also: `members`, which compares the configuration in a hello with the one in its log.
"""

from __future__ import annotations

from collections.abc import Mapping

from attrs import evolve, frozen

from dledger_py.ledger.membership import member_info
from dledger_py.ledger.membership.member_info import Details
from dledger_py.raft import membership


@frozen
class Roster:
    """The log index of a configuration, and the metadata of its members."""

    index: int
    details: Mapping[str, Details]

    @classmethod
    def decode(cls, index: int, configuration: bytes) -> Roster:
        """Decode a configuration. **Raises** ValueError if it is malformed."""
        details = membership.decode(configuration).details
        return cls(index, {name: member_info.decode(raw) for name, raw in details})

    def directory_id_of(self, name: str) -> int:
        """Return the member's data directory id, or 0 if none is recorded."""
        return self.details[name].directory_id if name in self.details else 0

    def is_newer_than(self, other: Roster, own_id: int) -> bool:
        """Compare two rosters on behalf of the member whose directory id is `own_id`."""
        return self.is_promoted_after(other, own_id) or (
            self.index > other.index and not other.is_promoted_after(self, own_id)
        )

    def is_promoted_after(self, other: Roster, own_id: int) -> bool:
        """Check whether this roster records a promotion that `other` has missed.

        Only the fork of the directory `own_id` counts. The other members may have been replaced in
        `other`, and their forks disappear with them.
        """
        own_fork = next((d.fork for d in self.details.values() if d.directory_id == own_id), None)
        return own_fork is not None and all(
            (fork.term, fork.index) < (own_fork.term, own_fork.index)
            for details in other.details.values()
            if (fork := details.fork)
        )


def shorten(configuration: bytes, receiver: str) -> bytes:
    """Reduce a configuration's metadata to what `receiver` needs for the comparison."""

    def shortened(name: str, details: Details) -> bytes:
        fork = details.fork if name == receiver else None
        return member_info.encode(Details(address="", directory_id=details.directory_id, fork=fork))

    decoded = membership.decode(configuration)
    details = ((name, shortened(name, member_info.decode(raw))) for name, raw in decoded.details)
    return membership.encode(evolve(decoded, details=tuple(details)))
