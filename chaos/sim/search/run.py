"""Performs one story in a simulated cluster, and has the model judge it."""

import gc
import os
import random
import sys
import tempfile
import traceback
from collections import Counter
from collections.abc import Iterator
from copy import deepcopy
from itertools import count
from pathlib import Path

import trio
from attrs import frozen

from chaos.sim.mutants.planted_bug import Patch, apply_patches
from chaos.sim.nodes import scale, scheduling
from chaos.sim.nodes.event_log import EventLog, Violation
from chaos.sim.nodes.folder import DataDirectories
from chaos.sim.nodes.mix import Mix
from chaos.sim.nodes.network import Network, NetworkConditions
from chaos.sim.nodes.server_logs import ServerLogs
from chaos.sim.search import confirmations, programs, terminal
from chaos.sim.search.actions.access import add_users
from chaos.sim.search.actions.consumers import Consume
from chaos.sim.search.actions.producers import Send
from chaos.sim.search.cluster import Cluster
from chaos.sim.search.ending import end, observe
from chaos.sim.search.invariants import BrokenInvariant, Closures, check_snapshots
from chaos.sim.search.model.history import PERIOD_S, RARE_PERIOD_S, SETTLING_S, History
from chaos.sim.search.stage import Stage
from chaos.sim.search.story import Story
from dledger_py.actors import crash_series
from dledger_py.broker import ticker
from dledger_py.broker.state import idempotency_keys, pops
from dledger_py.broker.store import key_index
from dledger_py.client.consume import assignment
from dledger_py.client.pop import routes as pop_routes
from dledger_py.client.transport import connection, routes
from dledger_py.ledger.persistence import snapshotter
from dledger_py.worker import periodic

START_S = 2.0
"""The servers need this long to elect their leaders and register."""
OBSERVATION_INTERVAL_S = 10.0
STEPS_TIMEOUT_S = 900.0

_FEWER_WAKE_UPS: tuple[Patch, ...] = (
    (ticker, "TICK_S", 0.2),
    (key_index, "IDLE_INTERVAL_S", 2.0),
    (snapshotter, "CHECK_INTERVAL_S", 2.0),
    (connection, "SWEEP_INTERVAL_S", 0.2),
)
"""With the real intervals, idle processes take most of a run's CPU time."""

_QUICK_RECOVERY: tuple[Patch, ...] = (
    (crash_series, "RECOVERY_S", 15.0),
    (crash_series, "RECOVERY_MAX_S", 30.0),
)
"""A failing chore degrades `dledger health`, and the real times would outlast the ending."""

_SHORT_ROUTE_INTERVALS: tuple[Patch, ...] = (
    (routes, "REFRESH_INTERVAL_S", 6.0),
    (assignment, "REBALANCE_INTERVAL_S", 4.0),
    (pop_routes, "ROUTE_CHECK_INTERVAL_S", 4.0),
)

_SHORT_LIVED_KEYS: tuple[Patch, ...] = (
    (idempotency_keys, "IDEMPOTENCY_WINDOW_MS", RARE_PERIOD_S * 1000 // 2),
    (periodic, "CATCH_UP_S", 5),
    (periodic, "REPAIR_INTERVAL_S", 2.0),
)
"""With the real times, a story about a nightly job would last for hours."""


@frozen(kw_only=True)
class Result:
    seed: int
    violation: str
    """This is empty if the run kept all rules. Otherwise, the rule's name precedes a colon."""
    history: History
    excused: Counter[str]
    simulated_s: float
    trace: int
    lines: list[str]

    @property
    def rule(self) -> str:
        return self.violation.partition(":")[0]


def fix_hash_seed() -> None:
    """Restart the program with a fixed hash seed, because the product iterates over sets."""
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})


def seeds_from(first: int) -> Iterator[int]:
    """Yield seeds without end, and collect the garbage of their runs, which Python rarely does."""
    for seed in count(first):
        yield seed
        if seed % 10 == 0:
            gc.collect()


def run(story: Story) -> Result:
    event_log = EventLog()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        event_log.folder = folder
        folders = DataDirectories(Path(folder))
        with event_log.listening(), folders.watched():
            return scheduling.run(_run, story, event_log, folders, seed=str(story.seed))


async def _run(
    agenda: scheduling.Agenda, story: Story, event_log: EventLog, folders: DataDirectories
) -> Result:
    seed = str(story.seed)
    history = History(
        is_trimmed=story.layout.trims,
        route_age_s=story.layout.route_age_s,
        period_s=RARE_PERIOD_S if story.layout.has_rare_ticks else PERIOD_S,
    )
    random.seed(f"{seed}/client jitter")
    network = Network(agenda, scheduling.random_source(seed, "network"), NetworkConditions())
    patches = scale.patches_of(Mix.of(), scheduling.random_source(seed, "secrets"))
    patches += _QUICK_RECOVERY
    patches += confirmations.patches(history)
    patches += scale.SHORT_INTERVALS * story.layout.trims
    patches += _SHORT_ROUTE_INTERVALS * story.layout.has_short_routes
    patches += _SHORT_LIVED_KEYS * story.layout.has_rare_ticks
    patches += ((pops, "FAILED_KEPT_MAX", 1),) * story.layout.moves_retries
    violations: list[str] = []
    traceback_lines: list[str] = []
    excused = Counter[str]()
    with apply_patches((*patches, *programs.patches(), *terminal.patches(), *_FEWER_WAKE_UPS)):
        try:
            async with trio.open_nursery() as nursery:
                cluster = Cluster(
                    layout=story.layout,
                    seed=seed,
                    network=network,
                    folders=folders,
                    event_log=event_log,
                    nursery=nursery,
                )
                stage, closures = Stage(cluster, history), Closures(cluster)
                cluster.observers.append(closures.observe)
                event_log.on_server_event = ServerLogs(
                    members=(),
                    injected=stage.injected,
                    fail=lambda error: violations.append(f"error: {error}"),
                ).observe
                try:
                    await _perform(story, stage)
                    cases, excused = await end(story, stage)
                    violations += (*closures.violations(history), *map(str, cases))
                finally:
                    event_log.has_failed = True
                    event_log.on_server_event = lambda *_event: None
                    history = deepcopy(history)  # The model has not seen the processes end.
                    stage.close()
        except* BrokenInvariant as failures:
            violations.append(str(_first(failures)))
        except* Violation as failures:
            violations.insert(0, f"crash: {_first(failures)}")
        except* Exception as failures:
            error = _first(failures)
            violations.insert(0, f"exception: {error!r}")
            traceback_lines = "".join(traceback.format_exception(error)).splitlines()
    return Result(
        seed=story.seed,
        violation=violations[0] if violations else "",
        history=history,
        excused=excused,
        simulated_s=trio.current_time(),
        trace=event_log.trace ^ network.trace,
        lines=event_log.lines() + traceback_lines,
    )


async def _perform(story: Story, stage: Stage) -> None:
    """Take each step at its time. Then end the faults, and wait for the commands and the sends."""
    stage.cluster.start()
    stage.cluster.nursery.start_soon(_keep_observing, story, stage)
    if story.layout.enforces_access:
        await trio.sleep_until(START_S)
        await add_users(stage, story.actions(Send), story.actions(Consume))
    with trio.move_on_after(STEPS_TIMEOUT_S) as limit:
        async with trio.open_nursery() as steps:
            for step in story.steps:
                await trio.sleep_until(START_S + step.at_s)
                check_snapshots(stage.cluster, stage.history)
                nursery = stage.cluster.nursery if step.action.outlives_story else steps
                nursery.start_soon(step.action.perform, stage)
            await trio.sleep_until(START_S + story.length_s)
            stage.history.ending_s = trio.current_time()
            stage.log("-", "the ending starts")
            stage.ending.set()
    if limit.cancelled_caught:
        raise Violation(f"a step has not finished after {STEPS_TIMEOUT_S:g} s")


async def _keep_observing(story: Story, stage: Stage) -> None:
    await trio.sleep(START_S - 0.1)
    while True:
        stage.has_changed = trio.Event()
        await observe(story, stage)
        with trio.move_on_after(OBSERVATION_INTERVAL_S):
            await stage.has_changed.wait()
        await trio.sleep(SETTLING_S + 0.1)


def _first(error: BaseException) -> BaseException:
    return _first(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error
