"""A load balancer whose target the test chooses."""

from contextlib import suppress

import trio
from attrs import define


@define
class Balancer:
    """Relays each new connection to `target`."""

    port: int
    target: tuple[str, int] = ("", 0)

    @property
    def address(self):
        return f"127.0.0.1:{self.port}"

    async def relay(self, client):
        async def copy(source, sink):
            with suppress(trio.BrokenResourceError):
                async for data in source:
                    await sink.send_all(data)
            nursery.cancel_scope.cancel()

        server = await trio.open_tcp_stream(*self.target)
        async with server, trio.open_nursery() as nursery:
            nursery.start_soon(copy, client, server)
            nursery.start_soon(copy, server, client)
