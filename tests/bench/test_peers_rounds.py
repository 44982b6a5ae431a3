"""Tests how a round calls the load generator, using a script as a stand-in."""

import re
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock

from bench.peers.peer import RunningCluster
from bench.peers.rounds import Plan, Rounds
from bench.peers.workloads import BY_NAME

SCRIPT = """#!/bin/sh
echo "$@" >> "$0.calls"
echo '{"gap_ms": 15000}'
"""


async def one_round(folder, workloads, **traits):
    """Run one round, and return the generator's command lines and the rows."""
    generator = folder / "load"
    generator.write_text(SCRIPT)
    generator.chmod(0o755)
    find = AsyncMock(return_value="leader")
    running = RunningCluster(
        version="1",
        names={},
        pids={},
        find_client_address=find,
        find_leader=find,
        kill=AsyncMock(),
        **traits,
    )
    peer = SimpleNamespace(
        name="a", baseline_name="ours-sync", durability="", dialect="", uses_default_settings=True
    )
    peer.prepare, peer.running = AsyncMock(), lambda _scratch: nullcontext(running)
    plan = Plan(
        rounds=1,
        peers=[peer],
        workloads=workloads,
        scale=0,
        seconds=1,
        generator=generator,
        scratch=folder,
    )
    rows = []
    await Rounds(plan=plan, write=rows.append).run()
    return (folder / "load.calls").read_text(), rows


async def test_cold_sends_are_sequential_and_not_scaled(tmp_path):
    calls, _ = await one_round(tmp_path, [], sequential_warm_up_sends=3_000)

    assert 3_000 == sum(map(int, re.findall(r"--count (\d+) .* --in-flight 1 ", calls)))


async def test_the_load_runs_longer_for_a_system_that_detects_a_kill_slowly(tmp_path):
    calls, (row,) = await one_round(tmp_path, [BY_NAME["leader-kill"]], leader_kill_extra_s=9)

    assert "--seconds 21 " in calls
    assert row["gap_ended"]
