"""The configuration in a hello, and its order relative to other configurations.

A promotion starts a second history, whose indexes may be lower than those that the old site has
used. Configurations are therefore ordered by their epoch first (see `dledger_py.terms`).

A hello has no field for the epoch, and a new field would prevent a rolling upgrade. However, a
`Fork` shows that the epoch of its term has ended. Older releases send the real forks, which give a
lower bound. To state its exact epoch, a sender replaces them with one fork in the previous epoch.

See also: `members`, which uses the data directory ids of the newest configuration that it knows.
"""

from collections.abc import Mapping

from attrs import evolve, frozen

from dledger_py.ledger.membership import member_info
from dledger_py.ledger.membership.member_info import Details, Fork
from dledger_py.raft import membership
from dledger_py.terms import epoch_of, first_term_of


@frozen
class Roster:
    """The position of a configuration, and the metadata of its members."""

    epoch: int
    index: int
    details: Mapping[str, Details]

    def directory_id_of(self, name: str) -> int:
        """Return the member's data directory id, or 0 if none is recorded."""
        return self.details[name].directory_id if name in self.details else 0

    def is_newer_than(self, other: Roster) -> bool:
        return (self.epoch, self.index) > (other.epoch, other.index)


def encode_roster(configuration: bytes, epoch: int) -> bytes:
    """Reduce a configuration's metadata to the directory ids, and add the epoch."""
    decoded, details = membership.decode(configuration), []
    fork = Fork(commit=0, index=0, term=first_term_of(epoch - 1)) if epoch else None
    for name, raw in decoded.details:
        reduced = Details(address="", directory_id=member_info.decode(raw).directory_id, fork=fork)
        details.append((name, member_info.encode(reduced)))
        fork = None
    return membership.encode(evolve(decoded, details=tuple(details)))


def decode_roster(configuration: bytes, index: int) -> Roster:
    """Decode the configuration in a hello. **Raises** ValueError if it is malformed."""
    encoded = membership.decode(configuration).details
    details = {str(name): member_info.decode(raw) for name, raw in encoded}
    epochs = (epoch_of(member.fork.term) + 1 for member in details.values() if member.fork)
    return Roster(max(epochs, default=0), index, details)
