"""A TCP load balancer that behaves like a Kubernetes Service.

It has its own host name and port, and sends each connection to the next backend that accepts it.
"""

from collections import deque
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

import trio


@asynccontextmanager
async def open_balancer(backends: Sequence[str]) -> AsyncIterator[str]:
    """Run the load balancer and yield its address."""
    turns = deque(backends)

    async def serve(client: trio.SocketStream) -> None:
        turns.rotate()
        for backend in tuple(turns):
            host, _, port = backend.rpartition(":")
            try:
                server = await trio.open_tcp_stream(host, int(port))
            except OSError:
                continue
            async with server, trio.open_nursery() as copying:
                copying.start_soon(_copy, client, server, copying.cancel_scope)
                copying.start_soon(_copy, server, client, copying.cancel_scope)
            return

    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, serve, listeners)
        yield f"localhost:{listeners[0].socket.getsockname()[1]}"
        nursery.cancel_scope.cancel()


async def _copy(source: trio.Stream, target: trio.Stream, connection: trio.CancelScope) -> None:
    with suppress(trio.BrokenResourceError):
        async for data in source:
            await target.send_all(data)
    connection.cancel()
