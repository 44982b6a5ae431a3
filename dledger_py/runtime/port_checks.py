"""Checks that a server can listen on its addresses before it opens its data directory.

The check waits for host names that do not resolve yet. It then opens a listening socket on each
address and closes the sockets again. If another process takes a port afterwards, the server gets
the error when it opens its real listener.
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

from dledger_py.runtime.addresses import (
    is_ip,
    is_local,
    join_address,
    look_up,
    pin,
    resolve_local_address,
)
from dledger_py.runtime.host import Socket
from dledger_py.runtime.owner_lookup import port_owner

log = structlog.get_logger()

RESOLVE_PAUSE_S: Final = 0.5
REMINDER_INTERVAL_S: Final = 30.0  # How often to log that the server is still waiting.
STALE_DNS_TIMEOUT_S: Final = 60.0
"""How long to tolerate a name that resolves to another machine before reporting an error.

After a pod is replaced, DNS caches return its old address for a while, usually 30 s.
"""


@frozen(kw_only=True)
class ListenAddress:
    """An address to listen on, and the name of the corresponding setting."""

    setting: str
    host: str
    port: int


class CannotListen(Exception):
    """Raised when a server cannot listen on an address. Nothing has been started.

    The message is a single sentence that can be shown to an operator.
    """

    def __init__(self, listen_address: ListenAddress, reason: str, *, absent: bool = False) -> None:
        address = join_address(listen_address.host, listen_address.port)
        super().__init__(f"cannot listen on {address} ({listen_address.setting}): {reason}")
        self.absent = absent
        """True if the address does not belong to this machine."""


@define(eq=False)
class NameWaiter:
    """Waits for a server's host names to resolve, which may happen some time after startup."""

    reason: str = ""
    """The reason why the server is waiting. Empty until a name fails to resolve."""

    async def wait_resolved(self, listen_address: ListenAddress) -> None:
        """Wait, without a timeout, until the name resolves."""
        await self._wait(listen_address, stale_s=0)

    async def wait_local(self, listen_address: ListenAddress) -> None:
        """Wait until the name resolves to an address of this machine.

        Stop waiting if the name has resolved to other addresses for `STALE_DNS_TIMEOUT_S`.
        """
        await self._wait(listen_address, stale_s=STALE_DNS_TIMEOUT_S)

    async def _wait(self, listen_address: ListenAddress, *, stale_s: float) -> None:
        host = listen_address.host
        if is_ip(host):
            return
        logged_s, stale_until_s = -inf, inf
        while True:
            try:
                addresses = await trio.to_thread.run_sync(look_up, host, abandon_on_cancel=True)
            except socket.gaierror as error:
                problem = f"does not resolve ({error.strerror}); check the name and the DNS"
            except OSError:
                return  # Waiting would not help, and `listen_at` reports the error.
            else:
                stale_until_s = min(stale_until_s, trio.current_time() + stale_s)
                if any(map(is_local, addresses)) or trio.current_time() >= stale_until_s:
                    break
                problem = f"resolves to {addresses[0].ip}, which is not an address of this machine"
            reason = (
                f"the server is waiting for the name {host!r} ({listen_address.setting}), "
                f"which {problem}"
            )
            if reason != self.reason or trio.current_time() >= logged_s + REMINDER_INTERVAL_S:
                self.reason, logged_s = reason, trio.current_time()
                log.warning("address.waiting", host=host, reason=reason)
            await trio.sleep(RESOLVE_PAUSE_S)
        pin(host, addresses)
        if logged_s > -inf:
            log.info("address.resolved", host=host, addresses=[address.ip for address in addresses])


def check_listening(addresses: Sequence[ListenAddress]) -> None:
    """Check that all the addresses can be bound at the same time.

    **Blocks** on the resolver if a host is a name. **Raises** CannotListen if an address cannot be
    bound.
    """
    with ExitStack() as sockets:
        for listen_address in addresses:
            sockets.enter_context(listen_at(listen_address))


def is_local_host(host: str) -> bool:
    """Check whether the host is this machine. Return False if the name does not resolve.

    **Blocks** on the resolver.
    """
    try:
        return is_local(resolve_local_address(host))
    except OSError:
        return False


def is_loopback(host: str) -> bool:
    """Check whether the host is a loopback address. **Blocks** on the resolver."""
    try:
        return ip_address(resolve_local_address(host).ip).is_loopback
    except OSError:
        return False


def listen_at(listen_address: ListenAddress) -> socket.socket:
    """Open a listening socket. **Blocks** on the resolver. **Raises** CannotListen on failure."""
    try:
        address = resolve_local_address(listen_address.host)
        listener = socket.socket(address.family, socket.SOCK_STREAM)
    except OSError as error:
        raise CannotListen(
            listen_address, f"the host has no usable address: {error.strerror}"
        ) from error
    try:
        bind_and_listen(
            listener, address.family, address.with_port(listen_address.port), socket.SOMAXCONN
        )
    except OSError as error:
        raise _listen_error(listen_address, error) from error
    return listener


def bind_and_listen(listener: Socket, family: int, address: object, backlog: int) -> None:
    """Bind the socket and listen. A socket bound to `[::]` accepts both IPv4 and IPv6.

    **Raises** OSError on failure, after closing the socket.
    """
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


def _listen_error(listen_address: ListenAddress, error: OSError) -> CannotListen:
    match error.errno:
        case errno.EADDRINUSE:
            holder = port_owner(listen_address.host, listen_address.port)
            holder = holder or "an unidentified process"
            advice = "stop that process, or choose another port"
            return CannotListen(listen_address, f"the port is in use by {holder}; {advice}")
        case errno.EADDRNOTAVAIL:
            return CannotListen(listen_address, "this machine has no such address", absent=True)
        case errno.EACCES:
            return CannotListen(
                listen_address, "the port requires privileges; choose a port above 1023"
            )
        case _:
            return CannotListen(listen_address, error.strerror or str(error))
