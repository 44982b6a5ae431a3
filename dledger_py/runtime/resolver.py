"""Resolves the names of other servers, isolating the process from slow or failing DNS.

Invariants:
- At most one lookup per name is in progress, in a thread that does not count against Trio's thread
  limit. Otherwise, timed-out connection attempts could use up all threads and block disk reads.
- A lookup continues after its caller times out, and the next caller gets the result. A lookup that
  takes longer than the connect timeout therefore delays a connection but does not prevent it.
- During a temporary DNS failure, a name keeps its last known addresses.
"""

import socket
from collections import OrderedDict
from copy import copy
from typing import Any, Final

import trio
from attrs import define, field

NAMES_MAX: Final = 1024  # The cache size. A cluster has a few dozen names.

_Query = tuple[bytes | None, bytes | str | int | None, int, int, int, int]
"""The arguments of `getaddrinfo`."""


@define(eq=False)
class _Lookup:
    done: trio.Event = field(factory=trio.Event)
    addresses: list[Any] | None = None
    """The resolved addresses, or the previous result while this lookup is in progress."""
    error: OSError | None = None
    delivered: bool = False


@define(eq=False)
class SharedResolver(trio.abc.HostnameResolver):
    """A resolver for `trio.socket.set_custom_hostname_resolver`.

    Trio calls it only for host names, never for IP addresses.
    """

    _lookups: OrderedDict[_Query, _Lookup] = field(factory=OrderedDict)

    async def getaddrinfo(
        self,
        host: bytes | None,
        port: bytes | str | int | None,
        family: int = 0,
        type: int = 0,
        proto: int = 0,
        flags: int = 0,
    ) -> list[Any]:
        query = (host, port, family, type, proto, flags)
        lookup = self._lookups.get(query)
        if lookup is None or lookup.delivered:
            lookup = self._lookups[query] = _Lookup(addresses=lookup.addresses if lookup else None)
            trio.lowlevel.spawn_system_task(_look_up, query, lookup)
            if len(self._lookups) > NAMES_MAX:
                self._lookups.popitem(last=False)
        await lookup.done.wait()
        lookup.delivered = True
        if lookup.addresses is None:
            assert lookup.error is not None
            raise copy(lookup.error)
        return list(lookup.addresses)  # Trio reorders the list, so return a copy.

    async def getnameinfo(self, sockaddr: Any, flags: int) -> tuple[str, str]:
        return await trio.to_thread.run_sync(
            socket.getnameinfo, sockaddr, flags, abandon_on_cancel=True
        )


async def _look_up(query: _Query, lookup: _Lookup) -> None:
    try:
        lookup.addresses = await trio.to_thread.run_sync(
            socket.getaddrinfo, *query, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1)
        )
    except (OSError, RuntimeError) as error:  # RuntimeError means that no thread could be started.
        lookup.error = error if isinstance(error, OSError) else OSError(str(error))
        if lookup.error.errno != socket.EAI_AGAIN:
            lookup.addresses = None
    lookup.done.set()
