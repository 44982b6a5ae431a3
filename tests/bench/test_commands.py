"""Tests that the loads of `commands` run against a real cluster."""

import pytest

from bench.commands.loads import LOADS
from bench.commands.scene import open_scene
from bench.report import Report
from bench.runner import Run


@pytest.mark.e2e
async def test_small_loads_pass_their_own_checks(tmp_path):
    run = Run(report=Report(benchmark="test"), scratch=tmp_path, policies=("async",))
    async with open_scene(run, is_secure=True) as scene:
        for load in LOADS.values():
            action = await load.prepare(scene, 2)
            await action()
