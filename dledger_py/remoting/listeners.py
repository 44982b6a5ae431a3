"""Opens the sockets on which a server listens for clients.

A parent process can reserve a port by binding a socket with SO_REUSEADDR without listening. On
Linux, exactly one server can then listen on the reserved port. SO_REUSEPORT is not used, because it
would let two brokers share a port without an error.
"""

import errno
from typing import Final

from dledger_py.runtime.addresses import join_address
from dledger_py.runtime.host import Host, Socket
from dledger_py.runtime.port_checks import bind_and_listen

BACKLOG: Final = 1024  # the same as in RocketMQ's Netty server


class AddressUnavailable(Exception):
    """Raised when the server cannot listen on its address. Nothing has been started."""


async def open_listener(machine: Host, host: str, port: int) -> Socket:
    """Open a listening socket.

    **Raises** AddressUnavailable if the address cannot be resolved or bound.
    """
    try:
        family, address = await machine.resolve(host, port)
        listener = machine.socket(family)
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
