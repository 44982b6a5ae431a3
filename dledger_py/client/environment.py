"""The client's external dependencies: the network, the wall clock and randomness for ids.

Simulations replace the defaults. Sleeping and jitter are not included, because simulations control
the event loop's clock and the `random` module directly.
"""

import os
import secrets
import time
from collections.abc import Awaitable, Callable

import anyio
from anyio.abc import ByteStream
from attrs import frozen

Dial = Callable[[str, int], Awaitable[ByteStream]]
"""A function that connects to a host and port. The stream must provide
`SocketAttribute.local_address`, and every failure must be an OSError.
"""


async def dial(host: str, port: int) -> ByteStream:
    """Open a TCP connection. **Raises** OSError if that fails."""
    return await anyio.connect_tcp(host, port)


@frozen(kw_only=True)
class ClientEnvironment:
    """The network, clock and source of randomness that a client uses."""

    dial: Dial = dial

    now_s: Callable[[], float] = time.time
    """Returns Unix time in seconds. It is used for timestamps, not for measuring durations."""

    pid: Callable[[], int] = os.getpid
    """Returns the process id, which is part of the client id and of unique message ids."""

    randbits: Callable[[int], int] = secrets.randbits
    """Returns the given number of random bits, which must differ between processes."""


DEFAULT_ENVIRONMENT = ClientEnvironment()
