"""Resolves the entries of the `namesrv` setting to the addresses of name servers.

Name servers share no state, so a broker must register with every address that a host name resolves
to. Names are resolved again periodically. If resolution fails, the previous addresses are kept.
"""

import socket
from collections import Counter
from collections.abc import Iterable
from typing import Final

import structlog
import trio
from attrs import define, field, frozen

from dledger_py.ledger.config import split_address
from dledger_py.runtime.addresses import is_ip, join_address

log = structlog.get_logger()

# The interval between DNS lookups. A new name server receives registrations only after a lookup has
# found it.
RESOLVE_INTERVAL_S: Final = 5.0
# The shorter interval used while lookups are failing or an address is unreachable.
RESOLVE_RETRY_INTERVAL_S: Final = 0.5


@frozen
class NameServerAddress:
    """One IP address of a `namesrv` entry."""

    entry: str
    ip: str

    @property
    def is_ipv6(self) -> bool:
        return ":" in self.ip

    def __str__(self) -> str:
        host, port = split_address(self.entry, owner="namesrv")
        return self.entry if host == self.ip else f"{host}/{join_address(self.ip, port)}"


@define(eq=False)
class NameServerName:
    """One `namesrv` entry and its current addresses."""

    entry: str
    addresses: tuple[NameServerAddress, ...] = ()
    host: str = field(init=False)
    port: int = field(init=False)
    _failing: bool = False
    _refresh_requested: trio.Event = field(factory=trio.Event)

    def __attrs_post_init__(self) -> None:
        self.host, self.port = split_address(self.entry, owner="namesrv")

    async def resolve(self) -> None:
        """Update `addresses`. Repeated failures are logged only once."""
        if is_ip(self.host):
            self.addresses = (NameServerAddress(self.entry, self.host),)
            return
        self._refresh_requested = trio.Event()
        try:
            address_infos = await trio.socket.getaddrinfo(
                self.host, self.port, type=socket.SOCK_STREAM
            )
        except (OSError, UnicodeError) as error:
            if not self._failing:
                reason = f"cannot resolve {self.host!r} yet"
                log.warning("registrar.failed", name_server=self.entry, reason=f"{reason}: {error}")
            self._failing = True
            return
        ips = sorted({str(address[0]) for *_, address in address_infos})
        addresses = tuple(NameServerAddress(self.entry, ip) for ip in ips)
        if addresses != self.addresses:
            log.info("registrar.resolved", name_server=self.entry, addresses=ips)
        self.addresses, self._failing = addresses, False

    def request_refresh(self) -> None:
        """Resolve the name again soon, because an unreachable name server may have moved."""
        self._refresh_requested.set()

    async def wait_stale(self) -> None:
        """Wait until the name should be resolved again."""
        if is_ip(self.host):
            await trio.sleep_forever()
        await trio.sleep(RESOLVE_RETRY_INTERVAL_S)
        if not self._failing:
            with trio.move_on_after(RESOLVE_INTERVAL_S - RESOLVE_RETRY_INTERVAL_S):
                await self._refresh_requested.wait()

    def is_alternative(self, address: NameServerAddress) -> bool:
        """Check whether `address` is IPv6 and the name also has IPv4 addresses.

        Servers often do not listen on the IPv6 address of such a name. `localhost` is a common
        example.
        """
        return address.is_ipv6 and not all(other.is_ipv6 for other in self.addresses)


def count_servers(addresses: Iterable[NameServerAddress]) -> int:
    """Count the name servers, assuming that each may have both an IPv4 and an IPv6 address."""
    counts = Counter((address.entry, address.is_ipv6) for address in addresses)
    entries = {entry for entry, _ in counts}
    return sum(max(counts[entry, False], counts[entry, True]) for entry in entries)
