"""Checks whether a server can listen at its addresses, before it opens its data.

It waits for names that do not exist yet. Then it listens at all addresses for a moment and closes
them again. If another process takes a port in between, the server finds out when it listens itself.
"""

import errno
import socket
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from ipaddress import ip_address
from math import inf
from typing import Final

import structlog
import trio
from attrs import define, frozen

from dledger_py.runtime.addresses import is_ip, is_local, join_address, look_up, own_address_of, pin
from dledger_py.runtime.host import Socket
from dledger_py.runtime.owner_lookup import holder_of

log = structlog.get_logger()

RESOLVE_PAUSE_S: Final = 0.5
REMINDER_S: Final = 30.0  # between two log lines about the same wait
STALE_S: Final = 60.0
"""How long a name may point to another machine before that counts as a wrong setting. The name of
a replaced pod keeps its old address for as long as the DNS caches it, which is usually 30 s."""


@frozen(kw_only=True)
class ListenAddress:
    """An address to listen at, and the setting that says so."""

    setting: str
    host: str
    port: int


class CannotListen(Exception):
    """Refused: a server cannot listen at an address. Nothing was started. The message is one
    sentence for an operator."""

    def __init__(self, wanted: ListenAddress, reason: str, *, absent: bool = False) -> None:
        address = join_address(wanted.host, wanted.port)
        super().__init__(f"cannot listen at {address} ({wanted.setting}): {reason}")
        self.wanted = wanted
        self.absent = absent
        """Whether this machine does not have the address."""


@define(eq=False)
class NameWaiter:
    """Waits for the host names of a server, which may appear some time after its start."""

    reason: str = ""
    """What it waits for, as a sentence; empty until a name was missing."""

    async def wait_resolved(self, wanted: ListenAddress) -> None:
        """Wait without a limit until the name has an address."""
        await self._wait(wanted, stale_s=0)

    async def wait_local(self, wanted: ListenAddress) -> None:
        """Also wait, for `STALE_S` at most, until that is an address of this machine."""
        await self._wait(wanted, stale_s=STALE_S)

    async def _wait(self, wanted: ListenAddress, *, stale_s: float) -> None:
        host = wanted.host
        if is_ip(host):
            return
        logged_s, stale_until_s = -inf, inf
        while True:
            try:
                found = await trio.to_thread.run_sync(look_up, host, abandon_on_cancel=True)
            except socket.gaierror as error:
                problem = f"has no address ({error.strerror}); check the name and the DNS"
            except OSError:
                return  # waiting does not help, and `listen_at` reports it
            else:
                stale_until_s = min(stale_until_s, trio.current_time() + stale_s)
                if any(map(is_local, found)) or trio.current_time() >= stale_until_s:
                    break
                problem = f"has the address {found[0].ip}, which this machine does not have"
            reason = f"the server waits for the name {host!r} ({wanted.setting}), which {problem}"
            if reason != self.reason or trio.current_time() >= logged_s + REMINDER_S:
                self.reason, logged_s = reason, trio.current_time()
                log.warning("address.waiting", host=host, reason=reason)
            await trio.sleep(RESOLVE_PAUSE_S)
        pin(host, found)
        if logged_s > -inf:
            log.info("address.resolved", host=host, addresses=[address.ip for address in found])


def check_listening(addresses: Sequence[ListenAddress]) -> None:
    """**Blocks** for the resolver, if hosts are names. **Raises** CannotListen."""
    with ExitStack() as sockets:
        for wanted in addresses:
            sockets.enter_context(listen_at(wanted))


def is_here(host: str) -> bool:
    """Whether this machine has the address. **Blocks** for the resolver. False if it has no
    answer."""
    try:
        return is_local(own_address_of(host))
    except OSError:
        return False


def is_loopback(host: str) -> bool:
    """Whether the address is reachable from this machine only. **Blocks** for the resolver."""
    try:
        return ip_address(own_address_of(host).ip).is_loopback
    except OSError:
        return False


def listen_at(wanted: ListenAddress) -> socket.socket:
    """A listening socket. **Blocks** for the resolver. **Raises** CannotListen."""
    try:
        address = own_address_of(wanted.host)
        opened = socket.socket(address.family, socket.SOCK_STREAM)
    except OSError as error:
        raise CannotListen(wanted, f"the host has no address here: {error.strerror}") from error
    try:
        bind_and_listen(opened, address.family, address.with_port(wanted.port), socket.SOMAXCONN)
    except OSError as error:
        raise _explained(wanted, error) from error
    return opened


def bind_and_listen(listener: Socket, family: int, address: object, backlog: int) -> None:
    """Listen, at `[::]` for both address families. **Raises** OSError, and closes the socket."""
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            with suppress(OSError):
                listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        listener.bind(address)
        listener.listen(backlog)
    except BaseException:
        listener.close()
        raise


def _explained(wanted: ListenAddress, error: OSError) -> CannotListen:
    match error.errno:
        case errno.EADDRINUSE:
            holder = holder_of(wanted.port) or "another process, which cannot be seen from here"
            advice = "stop that process, or choose another port"
            return CannotListen(wanted, f"the port is in use by {holder}; {advice}")
        case errno.EADDRNOTAVAIL:
            return CannotListen(wanted, "this machine has no such address", absent=True)
        case errno.EACCES:
            return CannotListen(wanted, "the port needs privileges; choose one above 1023")
        case _:
            return CannotListen(wanted, error.strerror or str(error))
