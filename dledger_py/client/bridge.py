"""Lets threads use an async client through the synchronous interface.

Only `dledger_py.worker` uses this module. It is not part of the public API.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from anyio.from_thread import BlockingPortal

from dledger_py.client import sync
from dledger_py.client.client import Client
from dledger_py.client.messages import Message
from dledger_py.client.transport.loop_thread import AnyioPortal, LoopThread
from dledger_py.client.transport.pending_call import Event, running_backend
from dledger_py.client.transport.thread_calls import open_thread_calls

__all__ = ["Bridge", "Event", "open_bridge", "running_backend"]


class Bridge:
    """Creates synchronous views, which any thread except the event loop's own may use."""

    def __init__(self, loop: LoopThread) -> None:
        self._loop = loop

    def client(self, client: Client) -> sync.Client:
        """Return a synchronous client that shares the connections of *client*."""
        return sync.Client(self._loop, client)

    def message(self, message: Message) -> sync.Message:
        """Return a synchronous view of a message that a consumer has delivered."""
        message._checked_source()  # This rejects a message that did not come from a consumer.
        return sync._to_sync_message(message, self._loop)


@asynccontextmanager
async def open_bridge() -> AsyncIterator[Bridge]:
    """Yield a bridge to the running event loop. After the block, its views raise ClientClosed."""
    portal = await BlockingPortal().__aenter__()
    try:
        async with open_thread_calls() as calls:
            loop = LoopThread(portal=AnyioPortal(portal, calls))
            try:
                yield Bridge(loop)
            finally:
                loop.ended = True
    finally:
        await portal.stop(cancel_remaining=True)
        await portal.__aexit__(None, None, None)  # The block's exception is not wrapped in a group.
