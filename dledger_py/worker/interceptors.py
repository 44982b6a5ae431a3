"""Lets `dledger_py.tasks` act before and after a handler's call. It is not public."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Protocol

from dledger_py.client import Message
from dledger_py.client.worker_consumer import proven_deaths

if TYPE_CHECKING:
    from dledger_py.worker.handlers import Handler

type Call = Callable[[object], Awaitable[BaseException | None]]
"""Calls the handler with a body, within its time limit, and returns the error if it fails."""


class Interceptor(Protocol):
    """Surrounds each delivery of a handler that has no `batch`. It runs in the event loop."""

    async def intercept(
        self, handler: Handler, body: Any, message: Message, call: Call
    ) -> BaseException | None:
        """Use *call* at most once, and return the delivery's error, or None to acknowledge it.

        It must not use *call* if the message has a `fatal_reason`.
        """


def fatal_reason(handler: Handler, message: Message) -> str | None:
    """Say why *message* must become a dead letter, if its consumer died on its last attempt."""
    if handler.attempts is None or message.delivery_attempt <= handler.attempts:
        return None
    if not (deaths := proven_deaths(message)):
        return None
    return f"its consumer died {deaths} times in a row while it held this message"
