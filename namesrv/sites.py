"""What a name server knows about standby sites: their members, and the latest promotions.

This module does no I/O and reads no clock.

Invariants: A promotion is remembered after the promoted members have disconnected, so the old site
cannot take back its routes while the new one restarts. Another broker group with the same name,
such as a copy or a restored backup, neither supersedes the original nor is superseded by it.
"""

from typing import Final

from attrs import define, field, frozen

from dledger_py.namesrv.records import ConnectionId, RegistrationOrigin, RegistrationRefused
from dledger_py.remoting.commands.routes import BrokerData
from dledger_py.terms import epoch_of

PROMOTIONS_MAX: Final = 4096  # One for each broker group that a name server can have.
STANDBYS_MAX: Final = 8 * PROMOTIONS_MAX


@frozen(kw_only=True)
class Standby:
    """A registered member that is not in any route."""

    cluster: str
    broker_name: str
    address: str
    expires_ms: int


@frozen
class _Promotion:
    origin: RegistrationOrigin
    term: int


@define
class SiteTable:
    """The standby members by connection, and the promotions by broker name."""

    _standbys: dict[ConnectionId, Standby] = field(factory=dict, init=False)
    _promotions: dict[str, _Promotion] = field(factory=dict, init=False)

    @property
    def has_standbys(self) -> bool:
        return bool(self._standbys)

    def superseding_term(self, name: str, origin: RegistrationOrigin, term: int) -> int | None:
        """Record a member's term. Return its group's term instead if that is in a later epoch."""
        known = self._promotions.get(name)
        if known and origin.is_same_group(known.origin) and epoch_of(term) < epoch_of(known.term):
            return known.term
        if epoch_of(term) and origin.directory_ids:
            self._promotions.pop(name, None)
            self._promotions[name] = _Promotion(origin, term)
            if len(self._promotions) > PROMOTIONS_MAX:
                del self._promotions[next(iter(self._promotions))]
        return None

    def register(self, connection: ConnectionId, standby: Standby) -> None:
        """Add or renew a member. **Raises** RegistrationRefused if there are too many."""
        if connection not in self._standbys and len(self._standbys) >= STANDBYS_MAX:
            raise RegistrationRefused(f"too many standby members (the limit is {STANDBYS_MAX})")
        self._standbys[connection] = standby

    def unregister(self, connection: ConnectionId) -> None:
        self._standbys.pop(connection, None)

    def groups(self, *, now_ms: int) -> dict[str, BrokerData]:
        """Return the live members of each broker group, numbered from 1."""
        members: dict[tuple[str, str], set[str]] = {}
        for standby in self._standbys.values():
            if standby.expires_ms >= now_ms:
                members.setdefault((standby.broker_name, standby.cluster), set()).add(
                    standby.address
                )
        return {
            name: BrokerData(
                cluster=cluster,
                broker_name=name,
                broker_addrs=dict(enumerate(sorted(addresses), 1)),
            )
            for (name, cluster), addresses in sorted(members.items())
        }
