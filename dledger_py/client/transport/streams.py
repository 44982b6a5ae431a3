"""Opens the TCP or TLS stream to a server, and explains why that failed."""

import os
import socket
import ssl
import struct
from contextlib import suppress

import anyio
from anyio.abc import ByteStream

from dledger_py.client.environment import Dial
from dledger_py.client.errors import Unreachable
from dledger_py.client.transport.tls import start_tls


async def open_stream(
    dial: Dial, host: str, port: int, address: str, timeout_s: float, tls: ssl.SSLContext | None
) -> ByteStream:
    """Open a TCP or TLS stream. **Raises** Unreachable or TlsFailed if that fails."""
    name, _, ip = host.partition("/")
    try:
        with anyio.fail_after(timeout_s):
            stream = await dial(ip or name, port)
            return stream if tls is None else await start_tls(stream, tls, name, address)
    except TimeoutError as error:
        connection_kind = "connection" if tls is None else "TLS connection"
        raise Unreachable(
            address, f"the {connection_kind} timed out after {timeout_s:g} s"
        ) from error
    except OSError as error:
        reasons = error.__cause__ or error
        if isinstance(reasons, BaseExceptionGroup):
            reasons = reasons.exceptions[0]
        hint = ""
        if isinstance(reasons, ConnectionRefusedError):
            hint = "is the server running?"
        elif isinstance(reasons, socket.gaierror):
            hint = "is the host name correct?"
        raise Unreachable(
            address, describe_os_error(reasons), hint=hint, at_once=bool(hint)
        ) from error


def describe_os_error(error: BaseException) -> str:
    """Return the operating system's description of *error*, without the address."""
    if not isinstance(error, OSError) or error.errno is None:
        return str(error)
    # The resolver and Windows have their own error numbers, which `os.strerror` does not know.
    has_own_number = isinstance(error, socket.gaierror) or getattr(error, "winerror", None)
    return (error.strerror if has_own_number else os.strerror(error.errno)) or str(error)


def reset_on_close(raw_socket: socket.SocketType | None) -> None:
    """Make closing *raw_socket* discard the undelivered data and reset the connection."""
    if raw_socket is not None:
        with suppress(OSError):  # The socket is already broken, so nothing can arrive.
            raw_socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
