"""Lets the administrative requests of one call, command or page share their connections.

Invariants:
- No connection outlives its `shared_connections` block, so an `Admin` never needs to be closed.
- A connection accepts new requests for only `REUSE_S`, and not after a request on it has ended
  without a response or has met a leader change. It is closed when its last request has ended.
- This module never repeats a request. If a connection breaks, the outcome is unknown.

See also: docs/decisions/admin-connections.md.
"""

import inspect
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from contextvars import ContextVar
from functools import partial, wraps
from math import inf
from typing import Final

import anyio
from attrs import define, field

from dledger_py.admin.requests.leader_changes import is_leader_change
from dledger_py.client.errors import ConnectionLost, ResponseError, Unreachable
from dledger_py.client.transport.connection import Connection
from dledger_py.client.transport.tasks import Starter, open_tasks

REUSE_S: Final = 1.0
"""For how long a connection accepts new requests.

A connection can die silently, and a stable address or a host name can start to lead to another
server. One handshake per second costs little, and bounds how long either goes unnoticed.
"""

type Opening = AbstractAsyncContextManager[Connection]


@asynccontextmanager
async def shared_connections() -> AsyncIterator[None]:
    """Let the `Admin` calls in an `async with` block share connections, and close them at its end.

    Without such a block, only the requests of one call share them. An inner block has no effect.
    """
    if _current_block() is not None:
        yield
        return
    async with open_tasks() as tasks:
        _BLOCK.set(block := _Block(tasks))
        try:
            yield
        finally:
            block.close()


def sharing_connections[**P, T](function: Callable[P, Awaitable[T]]) -> Callable[P, Awaitable[T]]:
    """Return an async function that calls *function* in a `shared_connections` block."""

    @wraps(function)
    async def call(*arguments: P.args, **options: P.kwargs) -> T:
        async with shared_connections():
            return await function(*arguments, **options)

    return call


def with_sharing_methods[T](cls: type[T]) -> type[T]:
    """Apply `sharing_connections` to a class's public async methods, including inherited ones."""
    for name, method in inspect.getmembers_static(cls, inspect.iscoroutinefunction):
        if not name.startswith("_"):
            setattr(cls, name, sharing_connections(method))
    return cls


def borrow(key: Hashable, connect: Callable[[], Opening]) -> Opening:
    """Provide a connection for one request. Only requests with equal keys share a connection."""
    block = _current_block()
    return connect() if block is None else block.borrow(key, connect)


@define(eq=False)
class _Shared:
    """A connection, or the attempt to open it, and the requests that use it."""

    connection: Connection | None = None
    failure: Unreachable | None = None
    attempt_ended: anyio.Event = field(factory=anyio.Event)
    expires_at: float = inf
    borrowers: int = 0
    in_use: anyio.CancelScope = field(factory=anyio.CancelScope)
    """The connection is closed when this scope is cancelled."""

    @property
    def is_reusable(self) -> bool:
        if self.in_use.cancel_called or anyio.current_time() >= self.expires_at:
            return False
        return self.connection is None or not (self.connection.closed or self.connection.is_closing)

    async def run(self, opening: Opening) -> None:
        try:
            with self.in_use:
                async with opening as self.connection:
                    self.expires_at = min(self.expires_at, anyio.current_time() + REUSE_S)
                    self.attempt_ended.set()
                    await self.connection.wait_closed()
        except Unreachable as error:
            self.failure = error
        finally:
            self.expires_at = -inf
            self.attempt_ended.set()

    async def wait_connected(self) -> Connection:
        if not self.attempt_ended.is_set():
            await self.attempt_ended.wait()
        if (error := self.failure) is not None:  # Callers add hints, so each gets its own error.
            raise type(error)(
                error.address, error.reason, hint=error.hint, at_once=error.at_once
            ) from error.__cause__
        if self.connection is None:
            raise _block_ended()
        return self.connection


@define(eq=False)
class _Block:
    """The connections of one `shared_connections` block."""

    _tasks: Starter
    thread_id: int | None = field(factory=threading.get_ident, init=False)
    """The thread that may use the block, or None after its end. Others inherit the context too."""
    _newest: dict[Hashable, _Shared] = field(factory=dict, init=False)
    _all: set[_Shared] = field(factory=set, init=False)

    @asynccontextmanager
    async def borrow(
        self, key: Hashable, connect: Callable[[], Opening]
    ) -> AsyncIterator[Connection]:
        shared = self._newest.get(key)
        if shared is None or not shared.is_reusable:
            opening = connect()
            shared = self._newest[key] = _Shared()
            self._all.add(shared)
            self._tasks.start_soon(self._run, key, shared, opening, name="shared connection")
        shared.borrowers += 1
        shared.in_use.deadline = inf
        try:
            yield await shared.wait_connected()
        except BaseException as error:
            if not isinstance(error, ResponseError) or is_leader_change(error):
                shared.expires_at = -inf
            raise
        finally:
            shared.borrowers -= 1
            if not shared.borrowers:
                shared.in_use.deadline = shared.expires_at

    async def _run(self, key: Hashable, shared: _Shared, opening: Opening) -> None:
        await shared.run(opening)
        self._all.remove(shared)
        if self._newest.get(key) is shared:
            del self._newest[key]

    def close(self) -> None:
        """End the block, and fail the requests of any task that outlives it."""
        self.thread_id = None
        for shared in self._all:
            shared.attempt_ended.set()
            if shared.connection is not None:
                shared.connection.end(_block_ended)


_BLOCK: Final[ContextVar[_Block | None]] = ContextVar("shared_connections", default=None)

_block_ended: Final = partial(ConnectionLost, "the block that shared the connection has ended")


def _current_block() -> _Block | None:
    block = _BLOCK.get()
    return block if block is not None and block.thread_id == threading.get_ident() else None
