"""Caches responses from brokers and name servers.

Invariants: at most one load per key is in progress, and it runs in a separate task. A cached value
is kept if the servers do not respond, but is dropped if they return an error.
"""

from collections.abc import Awaitable, Callable
from math import inf
from typing import Final

import trio
from attrs import define, field

from dledger_py.limits import LimitRecorder, ReachedLimits, Usage
from dledger_py.proxy.owners import CURRENT_OWNER
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import ProxyError

REFRESH_AFTER_S: Final = 1.0  # Older values are refreshed in the background.
STALE_AFTER_S: Final = 3.0  # Callers wait for the refresh of any value older than this.
STALE_TIMEOUT_S: Final = 0.5  # how long a caller waits before it uses the stale value
ENTRIES_MAX: Final = 10_000
LOADS_MAX: Final = 1_000  # concurrent loads, including those whose callers were cancelled


@define(eq=False)
class _Load:
    started_at: float
    owner: str
    done: trio.Event = field(factory=trio.Event)
    error: ProxyError | None = None
    is_outdated: bool = False


@define(eq=False)
class Cache[KeyT, ValueT]:
    """A cache that refreshes values with `load`. Its async methods propagate any ProxyError."""

    _nursery: trio.Nursery
    _load: Callable[[KeyT], Awaitable[ValueT]]
    _reached: LimitRecorder = field(factory=ReachedLimits)
    _entries: dict[KeyT, tuple[float, ValueT]] = field(factory=dict, init=False)
    _loads: dict[KeyT, _Load] = field(factory=dict, init=False)
    _usage: Usage[str] = field(factory=Usage, init=False)

    def peek(self, key: KeyT) -> ValueT | None:
        entry = self._entries.get(key)
        return entry[1] if entry else None

    async def get(self, key: KeyT) -> ValueT:
        """Return a recent value. For a key that is used regularly, this method does not block."""
        value = self.get_if_recent(key)
        return await self.current(key) if value is None else value

    def get_if_recent(self, key: KeyT) -> ValueT | None:
        """Like `get`, but return None instead of blocking."""
        entry = self._entries.get(key)
        if entry is None or (age_s := trio.current_time() - entry[0]) > STALE_AFTER_S:
            return None
        if age_s > REFRESH_AFTER_S and len(self._loads) < LOADS_MAX:
            self._start(key)
        return entry[1]

    async def current(self, key: KeyT) -> ValueT:
        """Fetch the current value, falling back to the cached value if the servers are slow."""
        while True:
            load = self._start(key)
            with trio.move_on_at(
                load.started_at + STALE_TIMEOUT_S if key in self._entries else inf
            ):
                await load.done.wait()
            if entry := self._entries.get(key):
                return entry[1]
            if load.error:
                raise ProxyError(load.error.code, str(load.error), load.error.broker_code)

    def discard(self, key: KeyT) -> None:
        """Forget a value that has changed, and ignore the result of a load that is in progress."""
        self._entries.pop(key, None)
        if load := self._loads.get(key):
            load.is_outdated = True

    def _start(self, key: KeyT) -> _Load:
        if key not in self._loads:
            owner = CURRENT_OWNER.get()
            if not self._usage.has_room(LOADS_MAX, owner):
                self._reached.record("proxy_lookups", owner)
                raise ProxyError(pb.TOO_MANY_REQUESTS, "flow limit")
            self._loads[key] = _Load(trio.current_time(), owner)
            self._usage.add(owner)
            self._nursery.start_soon(self._run, key)
        return self._loads[key]

    async def _run(self, key: KeyT) -> None:
        load = self._loads[key]
        value: ValueT | None
        try:
            value = await self._load(key)
        except ProxyError as error:
            load.error = error
            value = self.peek(key) if error.code == pb.PROXY_TIMEOUT else None
        self._entries.pop(key, None)
        if value is not None and not load.is_outdated:
            self._entries[key] = trio.current_time(), value
        if len(self._entries) > ENTRIES_MAX:
            del self._entries[next(iter(self._entries))]
        self._usage.add(load.owner, -1)
        self._loads.pop(key).done.set()
