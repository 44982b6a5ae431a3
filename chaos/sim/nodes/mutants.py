"""Planted bugs in the code around the core, as `chaos.sim.mutants` has them for the core.

Each mutant replaces one decision by a mistake that was made in some implementation.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from attrs import frozen
from msgspec.structs import replace

from chaos.sim.mutants.mutant import Patch, planted
from chaos.sim.nodes.plan import LEADER, Fault
from chaos.sim.nodes.run import Result, run
from dledger_py.broker.clock.group_clock import GroupClock
from dledger_py.broker.clock.monitor import ClockMonitor
from dledger_py.broker.store import checkpoints
from dledger_py.ledger import snapshotter
from dledger_py.ledger.driver import Driver
from dledger_py.ledger.log_writer import LogWriter, Write
from dledger_py.ledger.machine import StatePlace
from dledger_py.ledger.members import Members
from dledger_py.storage import HardState, HardStateFile, Log


@frozen(kw_only=True)
class Mutant:
    """A planted bug, and within how many seeds it is found."""

    name: str
    patches: tuple[Patch, ...]
    seeds: int = 10
    first_seed: int = 0
    """Where to begin, if chance takes many seeds to find it."""

    members: int = 3
    seconds: float = 30.0
    faults: tuple[Fault, ...] | None = None
    """What goes wrong, if it is not the seed's own plan."""


def hunt(mutant: Mutant) -> Result | None:
    """The first run that catches it."""
    with planted(mutant.patches):
        for seed in range(mutant.first_seed, mutant.first_seed + mutant.seeds):
            result = run(seed, mutant.members, mutant.seconds, mutant.faults)
            if result.violation:
                return result
    return None


write, proposed = Log.write, Driver._proposed
init = LogWriter.__init__


def write_without_sync(self: Log, *what: Any, sync: bool) -> None:
    """`Persisted` is reported once the bytes are in the page cache."""
    write(self, *what, sync=False)


def forget_to_save(self: HardStateFile, term: int, vote: str | None, commit: int) -> None:
    """Report term and vote as durable without writing them."""
    self._state = HardState(term, vote, commit)


def apply_what_is_proposed(self: Driver, effect: Any) -> None:
    """The leader applies its own entries before they are committed, and answers."""
    proposed(self, effect)
    self._applier.advance(effect.index)


def hint_at_the_end(self: LogWriter, *what: Any, **how: Any) -> None:
    """The commit index on disk is the end of the log."""
    log = what[0]
    how["commit_hint"] = lambda: log.last_index
    init(self, *what, **how)


def perform_with_hint(self: LogWriter, writes: list[Write]) -> float:
    """The same, with every save of the hard state."""
    last = self._log.last_index
    return perform(
        self, [replace(each, hard=each.hard and (*each.hard[:2], last)) for each in writes]
    )


perform = LogWriter._perform


def one_too_far(**place: int) -> StatePlace:
    """The snapshot names the entry after the last one it covers."""
    return StatePlace(**(place | {"index": place["index"] + 1}))


def sync_names_only(path: Path) -> bool:
    """A snapshot is written before what is in the consume queues it goes with is on the disk."""
    return path.exists()


def use_and_forget_nothing(self: Members, configuration: Any, index: int) -> tuple[str, ...]:
    """What a member announced before it was removed counts when it is added again."""
    heard = dict(self._heard)
    use(self, configuration, index)
    self._heard |= heard
    return ()


use = Members.use


def trust_the_wall_clock(self: GroupClock) -> int:
    """Each member takes the time from its own wall clock."""
    return self.host.now_ns() // 1_000_000


def trust_the_stamps(self: GroupClock, age_ms: int) -> int:
    """Retention takes the ages from the leader's wall clock."""
    return max(1, age_ms - self.skew_ms())


def keep_the_own_clock(self: GroupClock, *bounds: Any) -> int:
    """A member that starts does not adopt the time that the others have agreed on."""
    return self.read_wall().wall_min_ns


async def ignore_the_clocks(self: ClockMonitor) -> None:
    """A leader with a wrong clock stays the leader."""


FOUR_DAYS_S = 4 * 86_400

LEADER_AHEAD = (
    Fault(at_s=15, kind="clock jump", target=LEADER, other="n0", for_s=13.0, size=FOUR_DAYS_S),
)

RESTART_AHEAD = (
    Fault(at_s=3, kind="clock jump", target="n1", other="n0", for_s=99.0, size=FOUR_DAYS_S),
    Fault(at_s=6, kind="kill", target="n2", other="n0", for_s=20.0),
    Fault(at_s=8, kind="power cut", target="n1", other="n0", for_s=0.5),
    Fault(at_s=14, kind="transfer", target="n0", other="n1"),
)
"""Only one other clock can contradict the wrong one."""

LOST_FOLDER = (Fault(at_s=5, kind="empty", target="n1", other="n0", for_s=4.0),)

POWER_CUTS = tuple(
    Fault(at_s=at_s, kind="power cut", target=f"n{at_s % 3}", other="n0", for_s=0.2)
    for at_s in range(5, 28, 2)
)
"""One after the other, so that every snapshot is needed."""

MUTANTS = (
    Mutant(
        name="durable is reported before the sync",
        patches=((Log, "write", write_without_sync),),
    ),
    Mutant(
        name="term and vote are not written down",
        patches=((HardStateFile, "save", forget_to_save),),
    ),
    Mutant(
        name="sends are answered before they are committed",
        patches=((Driver, "_proposed", apply_what_is_proposed),),
    ),
    Mutant(
        name="the commit hint is the end of the log",
        patches=(
            (LogWriter, "__init__", hint_at_the_end),
            (LogWriter, "_perform", perform_with_hint),
        ),
    ),
    Mutant(
        name="a snapshot names the wrong entry",
        patches=((snapshotter, "StatePlace", one_too_far),),
    ),
    Mutant(
        name="a snapshot does not wait for the consume queues",
        patches=((checkpoints, "_sync_file", sync_names_only),),
        faults=POWER_CUTS,
        seeds=60,  # about one in fifteen finds it
        first_seed=9,
    ),
    Mutant(
        name="messages from before a member was replaced still count",
        patches=((Members, "use", use_and_forget_nothing),),
        faults=LOST_FOLDER,
    ),
    Mutant(
        name="entries are stamped by the leader's wall clock",
        patches=((GroupClock, "now_ms", trust_the_wall_clock),),
        faults=LEADER_AHEAD,
    ),
    Mutant(
        name="messages expire by the leader's wall clock",
        patches=(
            (GroupClock, "age_limit_ms", trust_the_stamps),
            (ClockMonitor, "_hand_over_if_wrong", ignore_the_clocks),
        ),
        faults=LEADER_AHEAD,
    ),
    Mutant(
        name="a member that starts believes its wall clock",
        patches=((GroupClock, "_propose", keep_the_own_clock),),
        faults=RESTART_AHEAD,
    ),
)
