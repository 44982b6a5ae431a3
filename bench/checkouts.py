"""Runs the cluster of any checkout, with that checkout's own interpreter and `dledger` program."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean, median
from typing import Any, Final

from attrs import frozen

from bench.measure import cpu_seconds, rss_mb
from bench.runner import Run
from dledger_py.client.credentials import Credentials
from dledger_py.cluster.state import read_state

HERE: Final = "."
"""This checkout, in the environment that runs the benchmark."""


@frozen(kw_only=True)
class Side:
    """The running cluster of one checkout."""

    name: str
    directory: Path
    namesrv: str
    leader: str
    """The leader's address."""
    pids: Sequence[int]
    """The members' process ids, starting with the leader's."""
    credentials: Credentials | None = None

    @property
    def grpc_port(self) -> int:
        """The port of the leader's proxy."""
        (leader,) = (s for s in read_state(self.directory).brokers if s.address == self.leader)
        return int((leader.grpc_address or "").rpartition(":")[2])

    def memory_mb(self) -> list[float]:
        return [rss_mb(pid) for pid in self.pids]

    def cpu_seconds(self) -> tuple[float, float]:
        """Return the CPU time of the leader, and the mean of the followers."""
        leader_s, *followers_s = map(cpu_seconds, self.pids)
        return leader_s, fmean(followers_s)


def checkouts(run: Run) -> list[str]:
    """Return the checkouts that a run measures. The first one is the baseline."""
    return [run.baseline, HERE] if run.baseline else [HERE]


def alternate[S, T](sides: Sequence[S], rounds: int, load: Callable[[S], T]) -> list[list[T]]:
    """Return each side's results. The order reverses in each round, after a round of warm-up."""
    results: list[list[T]] = [[] for _ in sides]
    turns = list(zip(sides, results, strict=True))
    for _ in range(rounds + 1):
        turns.reverse()
        for side, side_results in turns:
            side_results.append(load(side))
    return [side_results[1:] for side_results in results]


def median_ratio(rounds: Sequence[Sequence[float]], baseline: Sequence[Sequence[float]]) -> float:
    """Compare the first figure of each round with the baseline's, and return the median ratio."""
    return median(ours[0] / theirs[0] for ours, theirs in zip(rounds, baseline, strict=True))


@contextmanager
def run_cluster(
    spec: str, flush: str, directory: Path, *arguments: str, env: Mapping[str, str] | None = None
) -> Iterator[Side]:
    """Run three members for `spec`, which has the form `DIRECTORY[:KEY=VALUE,…]`.

    The `arguments` are passed to `dledger cluster up`. The data is removed afterwards.

    **Raises** CalledProcessError if the cluster does not start.
    """
    folder, _, settings = spec.partition(":")
    python = sys.executable if folder == HERE else Path(folder).resolve() / ".venv/bin/python"

    def dledger(*words: str, check: bool = True) -> bytes:
        command = [str(Path(python).with_name("dledger")), "cluster", *words, f"--data={directory}"]
        environment = {**os.environ, **(env or {})}
        return subprocess.run(command, env=environment, check=check, capture_output=True).stdout

    options = [f"--set={setting}" for setting in settings.split(",") if setting]
    try:
        dledger("up", *options, *arguments, "--flush", flush, "--ports", "free", "--detach")
        yield side_of(spec, json.loads(dledger("status", "--json")))
    finally:
        dledger("down", check=False)
        shutil.rmtree(directory, ignore_errors=True)


def side_of(name: str, status: Mapping[str, Any]) -> Side:
    """Build a `Side` from the status of a cluster that has a leader."""
    namesrv, *members = status["servers"]
    members.sort(key=lambda member: member["role"] != "leader")
    return Side(
        name=name,
        directory=Path(status["directory"]),
        namesrv=namesrv["address"],
        leader=members[0]["address"],
        pids=[member["pid"] for member in members],
    )
