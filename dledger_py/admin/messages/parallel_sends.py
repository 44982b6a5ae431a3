"""Sends copies of stored messages in parallel, and keeps the order of those with the same key.

Invariants:
- A message is sent only after the earlier messages with its key have been acknowledged.
- A message that cannot be stored holds back only the later messages with its key.
- After any other failure, no further send starts, and those in flight are awaited.
"""

from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Hashable, Iterable
from typing import Final

import anyio
from attrs import define, field

from dledger_py.client import Message
from dledger_py.client.errors import ClientClosed, ClientError, QuotaExceeded, Refused

IN_FLIGHT_MAX: Final = 128
"""Enough sends to share replication rounds, and few enough not to delay other producers."""

type _Line = tuple[Hashable | None, deque[Message]]
"""A key and its unsent messages. A message without a key has its own line."""


@define(eq=False)
class ParallelSends:
    """The sends of one command. *key_of* returns None if a message's order does not matter."""

    key_of: Callable[[Message], Hashable | None]
    refusal: ClientError | ValueError | None = field(default=None, init=False)
    """The error of the first message that could not be stored."""
    left_out: int = field(default=0, init=False)
    """The number of messages that could not be stored, or were held back by such a message."""
    _blocked_keys: set[Hashable] = field(factory=set, init=False)
    _in_flight_max: int = field(default=IN_FLIGHT_MAX, init=False)

    async def send_all(
        self, messages: Iterable[Message], send: Callable[[Message], Awaitable[None]]
    ) -> None:
        """Call *send* for these messages, starting in this order.

        **Raises** the first error that is not a permanent refusal of a message.
        """
        lines: deque[_Line] = deque()
        by_key = defaultdict[Hashable, deque[Message]](deque)
        for message in messages:
            key = self.key_of(message)
            waiting = deque[Message]() if key is None else by_key[key]
            if not waiting:
                lines.append((key, waiting))
            waiting.append(message)
        errors = await self._send_lines(lines, send)
        if errors and self._in_flight_max > 1 and all(isinstance(e, QuotaExceeded) for e in errors):
            self._in_flight_max = 1  # The sends have waited for each other until they timed out.
            errors = await self._send_lines(lines, send)
        if errors:
            raise min(errors, key=lambda error: isinstance(error, Refused))

    async def _send_lines(
        self, lines: deque[_Line], send: Callable[[Message], Awaitable[None]]
    ) -> list[ClientError]:
        """Send until there is an error, and leave the unsent messages in *lines*."""
        errors: list[ClientError] = []

        async def work() -> None:
            while lines and not errors:
                key, waiting = line = lines.popleft()
                try:
                    await self._send_first(key, waiting, send)
                except ClientError as error:
                    errors.append(error)
                if waiting:
                    lines.appendleft(line)

        async with anyio.create_task_group() as tasks:
            for _ in range(min(len(lines), self._in_flight_max)):
                tasks.start_soon(work)
        return errors

    async def _send_first(
        self,
        key: Hashable | None,
        waiting: deque[Message],
        send: Callable[[Message], Awaitable[None]],
    ) -> None:
        if key in self._blocked_keys:
            self.left_out += 1
        else:
            try:
                await send(waiting[0])
            except (Refused, ValueError) as error:
                if isinstance(error, Refused) and (error.retryable or type(error) is ClientClosed):
                    raise
                self.refusal = self.refusal or error
                self.left_out += 1
                if key is not None:
                    self._blocked_keys.add(key)
        waiting.popleft()
