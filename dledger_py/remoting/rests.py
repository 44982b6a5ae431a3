"""Reads a connection in batches while it carries nothing but throttled requests.

Waking up for a few requests costs the server far more than rejecting them. After each read, such a
connection therefore *rests*, which means that the server does not read from it for a moment.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio
from attrs import define

if TYPE_CHECKING:
    from dledger_py.remoting.connections import ConnectionTable
    from dledger_py.remoting.inbound import InboundConnection

THROTTLED_NS: Final = 1_000_000_000
"""How long all requests must have been throttled. Other requests are thus rarely delayed."""

REST_S: Final = 0.025

READ_BYTES_MAX: Final = 128 * 1024
"""After a larger read, more data may be waiting, and a rest would let it pile up."""


@define(eq=False)
class Rests:
    """Decides when one connection rests."""

    is_resting: bool = False
    _was_throttled: bool = False
    _other_requests: int = 1
    """The requests that were not throttled since the last read that had a throttled one."""
    _since_ns: int = 0

    def mark_throttled(self, requests: int) -> None:
        self._other_requests -= requests
        self._was_throttled = True

    def is_due(self, requests: int, size_bytes: int, clock_ns: Callable[[], int]) -> bool:
        """Record a read whose requests have been dispatched, and check whether a rest follows."""
        self._other_requests += requests
        if not self._was_throttled:
            return False
        self._was_throttled = False
        if self._other_requests:
            self._other_requests, self._since_ns = 0, clock_ns()
            return False
        return size_bytes <= READ_BYTES_MAX and clock_ns() - self._since_ns >= THROTTLED_NS


async def rest(server: ConnectionTable, connection: InboundConnection) -> None:
    """Pause the connection, and let a flush resume it after `REST_S`."""
    if connection.paused or connection.closed:
        return
    connection.paused = connection.rests.is_resting = True
    server.watch(connection)
    await trio.sleep(REST_S)
    connection.rests.is_resting = False
    if not (connection.dirty or connection.closed):
        server.mark_dirty(connection)
