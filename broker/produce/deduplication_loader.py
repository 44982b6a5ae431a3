"""Enables the deduplication cache on the leader, and loads it from the log when a term starts.

Only the leader checks for duplicates, so only the leader maintains the cache. A new leader reads
the tail of its log before it serves clients. This costs a few tenths of a second per leader change,
whereas maintaining the cache everywhere would cost every member a few microseconds per message.
Before a planned handover, the successor loads its cache while the old leader is still serving (see
`prepare`).

Invariants:

- The loader reads the entries that were applied before the cache started. Later entries are added
  as they are applied. The switch happens in a single event-loop step, so no entry is
  missed.
- Requests wait until the loaded entries have been merged into the cache.
- If the cache is stopped during loading, the loaded data is discarded.
- The cache has a `Failover` only if this member knew the previous leader, and was not asked to
  succeed it. After a restart, the applied entries do not show which sends were answered.
- A message's age is measured on this member's clock, because leaders' clocks may differ or be
  adjusted. The age counts from the message's arrival or the start of the term, whichever is later.
  The loader samples the end position of the log `SAMPLES_PER_WINDOW` times per deduplication
  window. Messages that precede the oldest sample are treated as expired.

See also: `deduplication_cache` describes the cache's contents, and `duplicate_lookup` queries it.
"""

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from math import inf

import structlog
import trio
from attrs import define, field

from dledger_py.actors import SupervisedTask
from dledger_py.broker.produce.deduplication_cache import DeduplicationCache, Failover
from dledger_py.broker.state.log_losses import LogLosses
from dledger_py.ledger.errors import as_fail_stop
from dledger_py.ledger.ledger import Ledger
from dledger_py.ledger.machine import RoleView
from dledger_py.ledger.persistence.log_commands import Payload, payloads_between
from dledger_py.runtime.host import Host
from dledger_py.storage import Corrupt

log = structlog.get_logger()

SAMPLES_PER_WINDOW = 8
"""How many times the log's end position is sampled per deduplication window."""

PREPARE_TIMEOUT_S = 10.0
"""How long a member keeps a preloaded cache if the expected leadership transfer does not happen."""

POLL_INTERVAL_S = 0.005
"""How often to check whether the applied entries have been written to the log files. Usually the
first check succeeds.
"""


@define(eq=False, kw_only=True)
class DeduplicationLoader(SupervisedTask):
    """An actor that starts, loads and stops the cache as this member gains and loses leadership."""

    cache: DeduplicationCache
    age_max_ms: int
    """The deduplication window: how long duplicates are detected after the original is stored. If
    the leader does not change, the window can be up to an eighth longer.
    """
    ledger: Ledger
    losses: LogLosses
    host: Host
    on_loaded: Callable[[], None]
    """Called when the cache is fully loaded, so that this member can start serving as leader."""
    _loaded: trio.Event = field(factory=trio.Event, init=False)
    """Set once the cache is loaded. A new event is created whenever the cache starts or stops.
    """
    _term: int | None = field(default=None, init=False)
    """The term in which this member is the leader, or None if it is not the leader."""
    _has_known_leader: bool = field(default=False, init=False)
    _preload_deadline: float = field(default=inf, init=False)
    _last_index: int = field(default=0, init=False)
    """The index of the last entry to load. `_end_position` is the log position after that entry."""
    _end_position: int = field(default=0, init=False)
    _changed: trio.Event = field(factory=trio.Event, init=False)
    _end_positions: deque[int] = field(
        factory=lambda: deque(maxlen=SAMPLES_PER_WINDOW + 1), init=False
    )
    """Samples of the log's end position, taken during this term."""

    @property
    def loaded(self) -> bool:
        """Whether the cache is loaded. Only a current or incoming leader loads it."""
        return self._loaded.is_set()

    def role_changed(self, view: RoleView) -> None:
        """Start or stop the cache. This must be called before other components see the new role."""
        term = view.term if view.role == "leader" else None
        if term != self._term:
            self._term_changed(term)
        self._has_known_leader |= view.leader is not None
        if view.ready and self.cache.is_taking_over:
            self.cache.read_entry()
            self.cache.is_taking_over = False
            self.cache.failover = Failover(
                confirmed_position=self.losses.position_of(self._end_position),
                end_position=self.losses.position_of(self.ledger.committed_position),
            )

    def _term_changed(self, term: int | None) -> None:
        is_prepared = self._term is None and self.cache.enabled
        self._term, self._preload_deadline = term, inf
        self._end_positions.clear()
        if term is None:
            self._stop()
        elif not is_prepared:
            self._start()
            self.cache.is_taking_over = self._has_known_leader

    async def prepare(self) -> None:
        """Load the cache before this member becomes the leader, and wait for loading to finish."""
        if self._term is None:
            self._preload_deadline = trio.current_time() + PREPARE_TIMEOUT_S
            if not self.cache.enabled:
                self._start()
        with trio.move_on_after(PREPARE_TIMEOUT_S):
            await self._loaded.wait()

    def _start(self) -> None:
        self._last_index = self.ledger.applied_index
        self._end_position = self.ledger.committed_position
        self._loaded = trio.Event()
        self.cache.start()
        self._changed.set()

    def _stop(self) -> None:
        self._loaded, self._preload_deadline = trio.Event(), inf
        self.cache.stop()

    async def work(self) -> None:
        """**Raises** `FailStop` if the log is corrupt or cannot be read."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._load_when_started)
            nursery.start_soon(self._expire_old_messages)

    async def _load_when_started(self) -> None:
        while True:
            while self.cache.enabled and not self.loaded:
                await self._load()
            if trio.current_time() >= self._preload_deadline:
                self._stop()
            self._changed = trio.Event()
            with trio.move_on_at(self._preload_deadline):
                await self._changed.wait()

    async def _expire_old_messages(self) -> None:
        while True:
            await trio.sleep(self.age_max_ms / 1000 / SAMPLES_PER_WINDOW)
            self._end_positions.append(self.losses.position_of(self.ledger.committed_position))
            if self.cache.enabled and len(self._end_positions) > SAMPLES_PER_WINDOW:
                self.cache.oldest_position = self._end_positions[0]

    def _payloads(self, first_index: int, last_index: int) -> Iterator[Payload]:
        for data, start, end, position in payloads_between(
            self.ledger.log, first_index, last_index
        ):
            yield data, start, end, self.losses.position_of(position)

    async def _load(self) -> None:
        loaded_event = self._loaded
        raft_log, last_index, end_position = self.ledger.log, self._last_index, self._end_position
        while raft_log.readable_position < end_position:  # noqa: ASYNC110 - no event to wait on
            await trio.sleep(POLL_INTERVAL_S)
        older_cache = DeduplicationCache(self.cache.count)
        load = partial(
            older_cache.load,
            raft_log.first_index,
            last_index,
            self._payloads,
            self.age_max_ms,
        )
        started_s = trio.current_time()
        try:
            await self.host.run_in_thread(load, abandon_on_cancel=True)
        except (Corrupt, OSError) as error:
            raise as_fail_stop(error, f"cannot read the log: {error}") from error
        if loaded_event is not self._loaded:
            return
        log.info(
            "broker.deduplication_cache_loaded",
            term=self._term,
            index=last_index,
            messages=len(older_cache),
            took_s=round(trio.current_time() - started_s, 3),
        )
        self.cache.add_older(older_cache)
        loaded_event.set()
        self.on_loaded()
