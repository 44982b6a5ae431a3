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

    def call(
        self, signature: Signature, body: object, message: Message | list[Message] | None
    ) -> Awaitable[Any]:
        """Call the function. If a plain function is cancelled, its thread continues to run."""
        if signature.is_async:
            result: Awaitable[Any] = signature.call(body, message, self.client)
            return result
        return self._call_in_thread(signature, body, message)

    async def _call_in_thread(
        self, signature: Signature, body: object, message: Message | list[Message] | None
    ) -> None:
        sync_message: object = None
        if message is not None and signature.takes(Argument.MESSAGE):
            convert = self._bridge.message
            sync_message = (
                [*map(convert, message)] if isinstance(message, list) else convert(message)
            )
        result = await self._threads.run(signature.call, body, sync_message, self._sync_client)
        if result is not None and inspect.isawaitable(result):
            await result  # A plain decorator wraps an async function, which has not run yet.
