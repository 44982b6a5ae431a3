"""Keeps the deduplication cache on the leader, and loads it from the log when a term begins.

Only the leader looks up duplicates, so only the leader keeps the cache. A new leader reads the end
of its log before it answers clients: some tenths of a second per change of leader, where a cache on
every member would cost each of them some microseconds per message. Before a planned handover the
successor does that while the old leader still serves (`prepare`).

Invariants:
- The loader reads what was applied when the cache started; the cache adds what is applied since.
  Both begin in one step of the event loop, so no entry is missed.
- The member is not ready before both are in one cache, and requests wait for it.
- What was read for a cache that has stopped since is discarded.
- A message's age is measured on this member, from when it was stored or from the start of the term,
  whichever is later: leaders' clocks may differ, and be set. The loader notes the end of the log
  `NOTES` times in the maximum age; messages before the oldest note are too old.

See also: what the cache holds (`deduplication_cache`), who asks it (`duplicate_lookup`).
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Never

import structlog
import trio
from attrs import define, field

from dledger_py.actors import Inbox
from dledger_py.broker.produce.deduplication_cache import DeduplicationCache
from dledger_py.ledger.errors import as_fail_stop
from dledger_py.ledger.ledger import Ledger
from dledger_py.ledger.log_commands import payloads_between
from dledger_py.ledger.machine import RoleView
from dledger_py.runtime.host import Host
from dledger_py.storage import Corrupt

log = structlog.get_logger()

NOTES = 8
"""How often the end of the log is noted within the maximum age of a message."""

PREPARED_S = 10.0
"""How long a member keeps the cache for a handover that does not happen."""

POLL_S = 0.005
"""How often to check that the files have what was applied; nearly always they have."""


@define(eq=False, kw_only=True)
class DeduplicationLoader:
    """Actor: starts and stops the cache with this member's leadership, and loads it."""

    cache: DeduplicationCache
    age_max_ms: int
    """For how long after it was stored a message is found. Under one leader it may be an eighth
    longer."""
    ledger: Ledger
    host: Host
    on_loaded: Callable[[], None]
    """Called when the cache has become complete, which makes this member a ready leader."""
    _loaded: trio.Event = field(factory=trio.Event, init=False)
    """Set when the cache is complete, and replaced whenever the cache starts or stops."""
    _term: int | None = field(default=None, init=False)
    """The term in which this member leads; None if it does not."""
    _prepared_until: float = field(default=inf, init=False)
    _last_index: int = field(default=0, init=False)
    """The last entry to load; `_end_position` is the log position behind it."""
    _end_position: int = field(default=0, init=False)
    _changed: trio.Event = field(factory=trio.Event, init=False)
    _ends: deque[int] = field(factory=lambda: deque(maxlen=NOTES + 1), init=False)
    """The ends of the log noted in this term."""

    @property
    def loaded(self) -> bool:
        """Whether the cache is complete; false unless this member leads or is about to."""
        return self._loaded.is_set()

    def role_changed(self, view: RoleView) -> None:
        """Must be called before other parts learn of the new role."""
        term = view.term if view.role == "leader" else None
        if term == self._term:
            return
        is_prepared = self._term is None and self.cache.kept
        self._term, self._prepared_until = term, inf
        self._ends.clear()
        if term is None:
            self._stop()
        elif not is_prepared:
            self._start()

    async def prepare(self) -> None:
        """Load the cache for a term that this member is about to lead, and wait for that."""
        if self._term is None:
            self._prepared_until = trio.current_time() + PREPARED_S
            if not self.cache.kept:
                self._start()
        with trio.move_on_after(PREPARED_S):
            await self._loaded.wait()

    def _start(self) -> None:
        self._last_index = self.ledger.applied_index
        self._end_position = self.ledger.committed_position
        self._loaded = trio.Event()
        self.cache.start()
        self._changed.set()

    def _stop(self) -> None:
        self._loaded, self._prepared_until = trio.Event(), inf
        self.cache.stop()

    async def run(self, inbox: Inbox[Never]) -> None:
        """**Raises** FailStop if the log is damaged or cannot be read."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._load_when_started)
            nursery.start_soon(self._drop_old)
            inbox.ready()
            await inbox.wait_closed()
            nursery.cancel_scope.cancel()

    async def _load_when_started(self) -> None:
        while True:
            while self.cache.kept and not self.loaded:
                await self._load()
            if trio.current_time() >= self._prepared_until:
                self._stop()
            self._changed = trio.Event()
            with trio.move_on_at(self._prepared_until):
                await self._changed.wait()

    async def _drop_old(self) -> None:
        while True:
            await trio.sleep(self.age_max_ms / 1000 / NOTES)
            self._ends.append(self.ledger.committed_position)
            if self.cache.kept and len(self._ends) > NOTES:
                self.cache.oldest_position = self._ends[0]

    async def _load(self) -> None:
        loaded = self._loaded
        of, last_index, end_position = self.ledger.log, self._last_index, self._end_position
        while of.readable_position < end_position:  # noqa: ASYNC110 - as `durable_index` elsewhere
            await trio.sleep(POLL_S)
        older = DeduplicationCache(self.cache.count)
        load = partial(
            older.load,
            of.first_index,
            last_index,
            partial(payloads_between, of),
            self.age_max_ms,
        )
        began_s = trio.current_time()
        try:
            await self.host.run_in_thread(load, abandon_on_cancel=True)
        except (Corrupt, OSError) as error:
            raise as_fail_stop(error, f"the log cannot be read: {error}") from error
        if loaded is not self._loaded:
            return
        log.info(
            "broker.deduplication_cache_loaded",
            term=self._term,
            index=last_index,
            messages=len(older),
            took_s=round(trio.current_time() - began_s, 3),
        )
        self.cache.add_older(older)
        loaded.set()
        self.on_loaded()
