"""The name servers that the entries of the setting `namesrv` stand for.

Name servers share nothing, so a broker must register at every address of a name. A name is resolved
again from time to time, and keeps its addresses while it cannot be resolved.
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

RESOLVE_S: Final = 5.0  # until then, clients of a new name server find no routes there
RESOLVE_MIN_S: Final = 0.5  # while the name has no address, or one that cannot be reached


@frozen
class NameServerAddress:
    """One address of an entry."""

    entry: str
    ip: str

    @property
    def is_ipv6(self) -> bool:
        return ":" in self.ip

    def __str__(self) -> str:
        host, port = split_address(self.entry, of="namesrv")
        return self.entry if host == self.ip else f"{host}/{join_address(self.ip, port)}"


@define(eq=False)
class NameServerName:
    """One entry, and its current addresses."""

    entry: str
    addresses: tuple[NameServerAddress, ...] = ()
    host: str = field(init=False)
    port: int = field(init=False)
    _failing: bool = False
    _suspected: trio.Event = field(factory=trio.Event)

    def __attrs_post_init__(self) -> None:
        self.host, self.port = split_address(self.entry, of="namesrv")

    async def resolve(self) -> None:
        """Update `addresses`. A failure is logged once."""
        if is_ip(self.host):
            self.addresses = (NameServerAddress(self.entry, self.host),)
            return
        self._suspected = trio.Event()
        try:
            found = await trio.socket.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            if not self._failing:
                reason = f"the broker waits for the name {self.host!r}, which has no address"
                log.warning("registrar.failed", name_server=self.entry, reason=f"{reason}: {error}")
            self._failing = True
            return
        ips = sorted({str(address[0]) for *_, address in found})
        addresses = tuple(NameServerAddress(self.entry, ip) for ip in ips)
        if addresses != self.addresses:
            log.info("registrar.resolved", name_server=self.entry, addresses=ips)
        self.addresses, self._failing = addresses, False

    def suspect_change(self) -> None:
        """An address cannot be reached, perhaps because its name server has moved."""
        self._suspected.set()

    async def wait_stale(self) -> None:
        """Wait until the name should be resolved again."""
        if is_ip(self.host):
            await trio.sleep_forever()
        await trio.sleep(RESOLVE_MIN_S)
        if not self._failing:
            with trio.move_on_after(RESOLVE_S - RESOLVE_MIN_S):
                await self._suspected.wait()

    def is_alternative(self, address: NameServerAddress) -> bool:
        """Whether this is an IPv6 address of a name that has IPv4 addresses too. Servers often do
        not listen there, as with `localhost`."""
        return address.is_ipv6 and not all(other.is_ipv6 for other in self.addresses)


def count_servers(addresses: Iterable[NameServerAddress]) -> int:
    """How many name servers these are, if each may have one address in each family."""
    counts = Counter((address.entry, address.is_ipv6) for address in addresses)
    entries = {entry for entry, _ in counts}
    return sum(max(counts[entry, False], counts[entry, True]) for entry in entries)
