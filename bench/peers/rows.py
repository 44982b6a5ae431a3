"""The parts of a result row that all workloads share. Each row is one line of results.jsonl."""

from typing import Any, Literal

from bench.peers.peer import RunningCluster, System
from bench.report import print_progress

Row = dict[str, Any]


def describe_system(system: System, running: RunningCluster) -> Row:
    """Return the fields that identify the system in a measurement."""
    return {
        "peer": system.name,
        "like": system.baseline_name,
        "at_defaults": system.uses_default_settings,
        "promise": system.durability,
        "version": running.version,
        "settings": dict(running.settings),
    }


def problem_row(system: System, outcome: Literal["skipped", "failed"], reason: str) -> Row:
    """Print why a system was not measured, and return a row that records the reason."""
    print_progress(f"{system.name} {outcome}: {reason}")
    return {"peer": system.name, "promise": system.durability, outcome: reason}
