"""Tests that long commands show progress on standard error without changing their output."""

import sys
from types import SimpleNamespace

import pytest

from dledger_py.admin import MemberState
from dledger_py.cli.admin.members import wait_caught_up
from dledger_py.cli.terminal import progress
from tests.cli.data_directories import made
from tests.runtime.recorded_progress import Recorded


@pytest.mark.parametrize("terminal", [False, True])
@pytest.mark.parametrize(
    ("command", "steps"),
    [
        ("backup ../member to", ["copying"]),
        ("verify ../member", ["verifying"]),
        ("verify ../backup", ["verifying"]),
        ("rescue ../member", ["verifying"]),
        ("restore ../backup to --member a --members a", ["verifying", "restoring"]),
    ],
)
def test_log_commands_show_each_step(dledger, tmp_path, monkeypatch, command, steps, terminal):
    def run(folder, *more):
        (tmp_path / folder).mkdir()
        monkeypatch.chdir(tmp_path / folder)
        return dledger("log", *command.split(), *more)

    member = made(tmp_path / "member", last=6, commit=6)
    dledger("log", "backup", str(member), str(tmp_path / "backup"))
    short = run("short")
    for name in ("BAR_DELAY_S", "BAR_INTERVAL_S", "LINE_INTERVAL_S"):
        monkeypatch.setattr(progress, name, 0)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: terminal)
    monkeypatch.setenv("TERM", "xterm")
    long = run("long")

    assert (0, short.out) == (long.code, long.out)
    assert terminal == ("━" in long.err)
    assert all((step if terminal else f"dledger: {step}: 100 %") in long.err for step in steps)
    as_json = run("json", "--json")
    assert [] == [line for line in as_json.err.splitlines() if "no standby site" not in line]


def member(node, role, index, membership="voter"):
    runtime = {"raftRole": role, "raftCommittedIndex": str(index), "raftAppliedIndex": str(index)}
    place = {"cluster": "c", "broker_name": "g", "broker_id": 1, "address": node}
    return MemberState(**place, node=node, membership=membership, runtime=runtime)


@pytest.mark.parametrize(
    ("speed", "membership", "ends"),
    [(30, "voter", True), (5, "voter", False), (30, "learner", False)],
)
async def test_waiting_under_load_stops_once_the_member_has_caught_up_and_is_a_voter(
    autojump_clock, speed, membership, ends
):
    shown = Recorded()

    async def cluster_list(cluster):
        shown.now_s += 1
        newest = 1000 + 10 * shown.now_s
        applied = min(newest - 1, speed * shown.now_s)
        return [member("n0", "leader", newest), member("n3", "follower", applied, membership)]

    admin = SimpleNamespace(cluster_list=cluster_list)

    assert ends == await wait_caught_up(admin, shown, 30, member=("g", "n3"), voting=True)
    assert (speed > 10) == (shown.steps[-1][0] > 80)


async def test_waiting_does_not_expect_a_permanent_learner_to_become_a_voter(autojump_clock):
    leader, learner = member("n0", "leader", 7), member("n3", "follower", 7, "learner")
    leader.runtime["raftPermanentLearners"] = "n3,n4"

    async def cluster_list(cluster):
        return [leader, learner]

    admin = SimpleNamespace(cluster_list=cluster_list)

    assert await wait_caught_up(admin, Recorded(), 30, member=("g", "n3"), voting=True)
