"""Calls an async function in the event loop, and a plain function in a thread."""

import inspect
from collections.abc import Awaitable
from typing import Any

from dledger_py.client import Client, Message
from dledger_py.client.bridge import Bridge
from dledger_py.worker.signatures import Argument, Signature
from dledger_py.worker.threads import Threads


class Caller:
    """Passes each function the kind of client and message that it can use."""

    def __init__(self, client: Client, bridge: Bridge, threads: Threads) -> None:
        self.client = client
        self._bridge = bridge
        self._sync_client = bridge.client(client)
        self._threads = threads

    async def call_hook(self, signature: Signature) -> None:
        """Call a hook. An async one runs in this task, so handlers inherit its context."""
        if signature.is_async:
            await signature.call(None, None, self.client)
        elif (rest := await self.call_in_thread(signature, None, None)) is not None:
            await rest

    async def call_in_thread(
        self, signature: Signature, body: object, message: Message | list[Message] | None
    ) -> Awaitable[Any] | None:
        """Call a plain function, whose thread continues to run after a cancellation.

        If it is a decorator of an async function, return the call that is still to be awaited.
        """
        sync_message: object = None
        if message is not None and signature.takes(Argument.MESSAGE):
            convert = self._bridge.message
            sync_message = (
                [*map(convert, message)] if isinstance(message, list) else convert(message)
            )
        result = await self._threads.run(signature.call, body, sync_message, self._sync_client)
        return result if result is not None and inspect.isawaitable(result) else None
