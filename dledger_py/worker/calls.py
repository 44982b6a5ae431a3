"""Calls an async function in the event loop, and a plain function in a thread."""

import inspect

from dledger_py.client import Client, Message
from dledger_py.client.bridge import Bridge
from dledger_py.worker.signatures import Argument, Signature
from dledger_py.worker.threads import ThreadCall, Threads


class Caller:
    """Passes each function the kind of client and message that it can use."""

    def __init__(self, client: Client, bridge: Bridge, threads: Threads) -> None:
        self.client = client
        self._bridge = bridge
        self._sync_client = bridge.client(client)
        self.threads = threads

    async def call_hook(self, signature: Signature) -> None:
        """Call a hook. An async one runs in this task, so handlers inherit its context."""
        if signature.is_async:
            await signature.call(None, None, self.client)
            return
        result = await self.threads.run(signature.call, None, None, self._sync_client)
        if inspect.isawaitable(result):  # The hook is a decorator of an async function.
            await result

    def start_in_thread(
        self, signature: Signature, body: object, message: Message | list[Message]
    ) -> ThreadCall:
        """Start a call of a plain handler."""
        sync_message: object = None
        if signature.takes(Argument.MESSAGE):
            convert = self._bridge.message
            sync_message = (
                [*map(convert, message)] if isinstance(message, list) else convert(message)
            )
        return self.threads.start(signature.call, body, sync_message, self._sync_client)
