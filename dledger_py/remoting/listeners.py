"""Sockets that listen for clients.

Reserving ports: a parent process that hands out ports binds a socket with SO_REUSEADDR and never
listens. A server can then listen there, and a second server still fails (Linux). SO_REUSEPORT is
not used: it would let two brokers share a port without an error.
"""

import errno
from typing import Final

from dledger_py.runtime.addresses import join_address
from dledger_py.runtime.host import Host, Socket
from dledger_py.runtime.port_checks import bind_and_listen

BACKLOG: Final = 1024  # as RocketMQ's Netty server


class AddressUnavailable(Exception):
    """The server cannot listen on its address (refused: nothing was started)."""


async def open_listener(on: Host, host: str, port: int) -> Socket:
    """A listening socket. Raises: AddressUnavailable."""
    try:
        family, address = await on.resolve(host, port)
        listener = on.socket(family)
        bind_and_listen(listener, family, address, BACKLOG)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            reason = f"port {port} is in use, probably by another server"
        else:
            reason = str(error)
        raise AddressUnavailable(
            f"cannot listen on {join_address(host, port)}: {reason}"
        ) from error
    return listener
