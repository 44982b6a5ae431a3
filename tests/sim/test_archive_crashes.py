"""Tests for a power cut of all members at each kind of file operation of the archive.

A run without faults lists the operations. Each test repeats that run up to one of them, and then
applies all checks of the simulator to the restarted cluster.
"""

from collections.abc import Callable, Iterable
from functools import cache

import pytest

from chaos.sim.nodes.archive_mutants import BUCKET, FOLDER
from chaos.sim.nodes.crash_points import CrashPoint
from chaos.sim.nodes.run import run

SECONDS = 14.0
SEED = 9
MIXES = {"folder": FOLDER, "bucket": BUCKET}
WRITING = {"create", "pwrite", "fsync", "rename", "fsync_directory"}
OPERATIONS = {
    "archiving": WRITING,
    "copying": WRITING,
    "compaction": WRITING,
    "trimming": {"create", "pwrite", "remove", "fsync_directory"},
    "collecting": {"remove"},
}
"""The operations that the run must reach in each activity."""

Sample = Callable[[Iterable[CrashPoint], int], list[CrashPoint]]


@cache
def crash_points(store: str) -> dict[CrashPoint, int]:
    result = run(SEED, 3, SECONDS, (), mix=MIXES[store])
    assert not result.violation, result.event_log
    return result.crash_points


@pytest.mark.sampled(1)
@pytest.mark.parametrize("activity", OPERATIONS)
@pytest.mark.parametrize("store", MIXES)
def test_a_power_cut_at_any_file_operation_loses_no_message(
    store: str, activity: str, sample: Sample
) -> None:
    points = [point for point in crash_points(store) if point.activity == activity]
    assert {point.operation for point in points} >= OPERATIONS[activity]

    for point in sample(points, 1):
        result = run(SEED, 3, SECONDS, (), mix=MIXES[store], crash_at=crash_points(store)[point])

        assert result.has_crashed, point
        assert not result.violation, f"{point}\n{result.event_log}"
