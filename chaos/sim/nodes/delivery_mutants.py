"""Faults of release 0.8.0 that skipped, lost or blocked messages, planted again.

None of them has a workload, a plan or a check of its own. They are hunted with the same random runs
as any other seed. `python -m chaos.sim.nodes.delivery_mutants` runs the seeds that are known to
find them, without a second site or an awkward situation. If a change in the code has altered such a
run, it tries other task orders, and then other seeds with the same features.
"""

import sys
from collections.abc import Sequence
from itertools import islice
from typing import Any

from chaos.doubles.memory_store import MemoryStore
from chaos.sim.mutants.planted_bug import Patch, report
from chaos.sim.nodes.archive_mutants import keep_for_no_time
from chaos.sim.nodes.mix import SITES, SITUATIONS, Feature, Mix
from chaos.sim.nodes.mutants import Mutant
from chaos.sim.nodes.run import SECONDS, mix_of
from dledger_py.broker.archive import claims, rewriter
from dledger_py.broker.archive.bucket import parse_object_name
from dledger_py.broker.archive.claim_format import Claim
from dledger_py.broker.consume import offsets
from dledger_py.broker.delay.deliveries import Deliveries
from dledger_py.broker.pop import selection
from dledger_py.broker.retention.archiver import Archiver
from dledger_py.broker.state import machine, positions
from dledger_py.broker.state.commands.trims import QueueTrim
from dledger_py.broker.state.rule_changes import RuleChanges

SEEDS = 100
SCHEDULES = 10
LATER_FEATURES = (Feature.UNFINISHED,)
"""The known seeds find their faults without these features."""

original_plan, original_stretches = Archiver._plan, Deliveries._stretches
original_put = MemoryStore.put


def end_of_queue(tables: Any, _group: str, topic: str, queue_id: int) -> int | None:
    return positions.history_end_for_new_group(tables, topic, queue_id)


def leave_no_gaps(tables: Any, *_place: int) -> list[Any]:
    tables.log_losses.is_gap_due = False
    return []


def version_of_all_topics(self: RuleChanges, _topic: str) -> int:
    return max(self._versions.values(), default=self._version_of_all)


async def plan_as_if_uncontended(self: Archiver, cuts: Any, position: int, _contended: Any) -> Any:
    return await original_plan(self, cuts, position, ())


async def writer_of_all_copies(_self: claims.Claims) -> int:
    return 1


def overwrite(self: MemoryStore, name: str, parts: Sequence[bytes]) -> None:
    """Upload without the condition that the object is absent."""
    if name in self.objects and parse_object_name(name):
        self.objects[name] = b"".join(parts)
    original_put(self, name, parts)


def _mutant(name: str, first_seed: int, *patches: Patch) -> Mutant:
    mix = mix_of(first_seed)
    return Mutant(
        name=name,
        patches=patches,
        first_seed=first_seed,
        seeds=SEEDS,
        seconds=SECONDS,
        schedules=SCHEDULES,
        mix=Mix(
            mix.workloads,
            mix.features.difference(SITES, SITUATIONS, LATER_FEATURES),
        ),
    )


MUTANTS = (
    _mutant(
        "a group without an offset starts at the end of a queue",
        334,
        *((module, "history_end", end_of_queue) for module in (positions, selection, offsets)),
    ),
    _mutant("offsets are reused after a loss", 8, (machine, "leave_gaps", leave_no_gaps)),
    _mutant(
        "a copy of the group deletes the original's objects",
        3269,
        (Claim, "keeps", lambda *_args: False),
    ),
    _mutant(
        "a copy of the group overwrites the original's objects",
        1116,
        (claims.Claims, "writer", writer_of_all_copies),
        (MemoryStore, "put", overwrite),
    ),
    _mutant(
        "the objects of a backup are deleted", 1886, (claims, "_find_unused", keep_for_no_time)
    ),
    _mutant(
        "a damaged chunk blocks later delayed messages",
        3608,
        (Deliveries, "_stretches", lambda *args: list(islice(original_stretches(*args), 1))),
    ),
    _mutant(
        "any new rule invalidates a trim",
        10254,
        (RuleChanges, "version_of", version_of_all_topics),
        (Archiver, "_plan", plan_as_if_uncontended),
        (QueueTrim, "archives_all", lambda *_args: False),
    ),
    _mutant(
        "a full table of chunks stops trimming",
        280156,
        (rewriter, "choose_merge", lambda *_args: ()),
    ),
)


if __name__ == "__main__":
    sys.exit(report(MUTANTS))
