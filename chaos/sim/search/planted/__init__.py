"""The planted bugs of the generated search. Their stories are in `tests/sim/planted_bugs`."""

from chaos.sim.search.planted import feature_bugs, rule_bugs, undone_fixes, waiting_bugs
from chaos.sim.search.planted.planting import Bug

BUGS: tuple[Bug, ...] = (
    *undone_fixes.BUGS,
    *feature_bugs.BUGS,
    *waiting_bugs.BUGS,
    *rule_bugs.BUGS,
)

SAVED_BUGS = tuple(bug for bug in BUGS if bug.finding)
"""The bugs that have a story."""
