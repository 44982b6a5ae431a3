"""Sends a query to as many name servers as it takes. Clients, tools, proxies and brokers use it.

Invariants:

* While the preferred name server responds promptly and completely, no query waits for another.
* A name server may be cut off from some brokers, so "no route" and an incomplete response prove
  nothing. The other name servers are then queried too, and the responses are combined.
* A name server stays the preferred one until it fails, is slow, or has missed a change of
  leader. Only a comparison can reveal that, so long-running callers make one regularly.

See also: docs/decisions/incomplete-routes.md.
"""

from collections.abc import Awaitable, Callable, Sequence
from math import inf
from typing import Any, Final

import anyio
from attrs import define, field

from dledger_py.client.errors import ClientClosed, ClientError, MalformedAnswer, ResponseError
from dledger_py.client.transport.connection import Reply
from dledger_py.remoting.commands.combined_routes import (
    BODY_TYPES,
    Body,
    combine,
    is_complete,
    superseded,
)
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body, encode_body
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Header, Request

HEAD_START_S: Final = 0.25
"""How long the preferred name server may take before the others are queried too."""

OTHERS_WAIT_S: Final = 1.0
"""How long the others may take after a response. This allows for connecting to a distant site."""

SILENCE_MEMORY_S: Final = 10.0
"""For how long a name server that was silent is not waited for, once another has responded."""


@define(eq=False)
class NameServerQueries:
    """Sends queries, and remembers which name servers have failed or been silent."""

    _failed_at: dict[str, float] = field(factory=dict, init=False)
    _silent_at: dict[str, float] = field(factory=dict, init=False)

    async def query[HeaderT: Header | None](
        self,
        addresses: Sequence[str],
        request: Request[HeaderT],
        send: Callable[[str], Awaitable[Reply[HeaderT]]],
        *,
        compare: bool = False,
    ) -> Reply[HeaderT]:
        """Return the combined response to *request*, which `send(address)` sends to one server.

        With *compare*, even a complete response is compared with those of the other name servers.

        **Raises** the most informative ClientError if no name server returns a result.
        """
        if len(addresses) == 1:
            return await send(addresses[0])
        for table in (self._failed_at, self._silent_at):
            for removed in table.keys() - set(addresses):
                del table[removed]
        order = sorted(addresses, key=lambda address: self._failed_at.get(address, -inf))
        now = anyio.current_time()
        silent = {name for name, at in self._silent_at.items() if 0 <= now - at < SILENCE_MEMORY_S}
        query = _Query(request, send, awaited=set(order) - silent, trusts_one=not compare)
        first_ended = anyio.Event()

        async def attempt(address: str) -> None:
            started_at = anyio.current_time()
            try:
                await query.send_to(address)
                first_ended.set()
            finally:
                self._record(address, query, started_at)

        with query.scope:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(attempt, order[0])
                with anyio.move_on_after(HEAD_START_S):
                    await first_ended.wait()
                for address in () if query.scope.cancel_called else order[1:]:
                    tasks.start_soon(attempt, address)
        self._failed_at |= dict.fromkeys(superseded(query.bodies), anyio.current_time())
        return query.result(order)

    def _record(self, address: str, query: _Query[Any], started_at: float) -> None:
        now = anyio.current_time()
        if query.has_responded(address):
            self._silent_at.pop(address, None)
        elif now - started_at >= HEAD_START_S:
            self._silent_at[address] = self._failed_at[address] = now
        elif address in query.errors:
            self._failed_at[address] = now


@define(eq=False)
class _Query[HeaderT: Header | None]:
    """The responses to one query. It cancels `scope` when no more are worth waiting for."""

    request: Request[HeaderT]
    send: Callable[[str], Awaitable[Reply[HeaderT]]]
    awaited: set[str]
    trusts_one: bool
    scope: anyio.CancelScope = field(factory=anyio.CancelScope)
    replies: dict[str, Reply[HeaderT]] = field(factory=dict)
    bodies: dict[str, Body] = field(factory=dict)
    errors: dict[str, ClientError] = field(factory=dict)

    async def send_to(self, address: str) -> None:
        try:
            reply = await self.send(address)
            if kind := BODY_TYPES.get(self.request.code):
                self.bodies[address] = decode_body(
                    kind, reply.body, dialect_bytes_max=len(reply.body)
                )
            self.replies[address] = reply
            if kind is None or (self.trusts_one and is_complete(self.bodies[address])):
                self.scope.cancel()
        except MalformedBody as error:
            self.errors[address] = MalformedAnswer(address, str(error))
        except ClientError as error:
            self.errors[address] = error
        self.awaited.discard(address)
        if self.replies or any(map(self.has_responded, self.errors)):
            self.scope.deadline = min(self.scope.deadline, anyio.current_time() + OTHERS_WAIT_S)
            if not self.awaited:
                self.scope.cancel()

    def has_responded(self, address: str) -> bool:
        """Check for a result or a refusal, except from a name server that is loading its users."""
        error = self.errors.get(address)
        if isinstance(error, ResponseError):
            return error.code != ResponseCode.SERVICE_NOT_AVAILABLE
        return address in self.replies

    def result(self, order: Sequence[str]) -> Reply[HeaderT]:
        responders = [address for address in order if address in self.replies]
        if not responders:
            raise min((self.errors[at] for at in order if at in self.errors), key=_error_rank)
        first = self.replies[responders[0]]
        if len(self.bodies) < 2:
            return first
        body = encode_body(combine([self.bodies[address] for address in responders]))
        return Reply(first.header, body, first.code, first.remark)


def _error_rank(error: ClientError) -> int:
    """Rank the errors of the name servers. The lowest is the most informative."""
    if isinstance(error, ClientClosed):
        return 0
    if isinstance(error, ResponseError):
        ranks: dict[int, int] = {
            ResponseCode.TOPIC_NOT_EXIST: 1,
            ResponseCode.SERVICE_NOT_AVAILABLE: 3,
        }
        return ranks.get(error.code, 2)
    return 4 + error.retryable
