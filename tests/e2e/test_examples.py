"""Tests that every example runs to completion against three real brokers."""

import os
import sys
from pathlib import Path

import pytest
import trio

from dledger_py.cluster.local import LocalCluster

pytestmark = pytest.mark.e2e

DEADLINE_S = 300
FOLDER = Path(__file__).resolve().parents[2] / "examples"
EXAMPLES = sorted(FOLDER.glob("*.py"))


async def run(
    example: Path, name_server: str, failures: dict[str, str], limiter: trio.CapacityLimiter
) -> None:
    async with limiter:
        done = await trio.run_process(
            [sys.executable, str(example), name_server],
            capture_stdout=True,
            capture_stderr=True,
            check=False,
            env={**os.environ, "PYTHONUNBUFFERED": "1"},
        )
    output = done.stdout.decode()
    if done.returncode or "done" not in output.splitlines()[-1]:
        failures[example.name] = f"exit {done.returncode}\n{output}{done.stderr.decode()}"


async def test_every_example_runs_to_completion(shared_cluster: LocalCluster) -> None:
    failures: dict[str, str] = {}
    limiter = trio.CapacityLimiter(2)  # Some examples have one-second deadlines.
    names = shared_cluster.namesrv_address
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as nursery:
            for example in EXAMPLES:
                nursery.start_soon(run, example, names, failures, limiter)

    assert not failures, "\n".join(f"{name}: {output}" for name, output in failures.items())
    assert len(EXAMPLES) > 1
