"""Tests the `dledger machine` commands against two broker groups in the test process."""

import json
import shlex
import shutil
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
from attrs import define, evolve

from dledger_py.admin import Admin
from dledger_py.admin.machines import execution
from dledger_py.admin.machines.execution import Execution, PlanStopped
from dledger_py.admin.machines.planning import plan
from dledger_py.admin.machines.steps import Change
from dledger_py.admin.machines.survey import identify, survey
from dledger_py.broker.leadership import move_guard
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.broker.waiting import watch
from dledger_py.client import ClientError
from dledger_py.runtime.progress import SILENT
from tests.broker.running_brokers import bodies, brokers, pull, send
from tests.broker.waiting.processes import Processes, open_processes
from tests.polling import PATIENCE_S, wait_until

FOUNDERS = ("n0", "n1", "n2")


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(watch, "PAUSE_MAX_S", 0.1)
    monkeypatch.setattr(move_guard, "FORWARDING_S", 0)
    monkeypatch.setattr(execution, "POLL_INTERVAL_S", 0.15)
    monkeypatch.setattr(execution, "EXPLAIN_AFTER_S", 0.2)


@define
class Machines:
    groups: dict[str, Processes]
    command: object

    @property
    def name_server(self):
        return self.groups["broker-a"].group.settings["namesrv"][0]

    def address(self, node, group="broker-a"):
        return self.groups[group].group.config(node).advertised

    async def start(self, *nodes, join=False):
        for processes in self.groups.values():
            configs = [
                evolve(
                    processes.config(node, *FOUNDERS)
                    if node in FOUNDERS and not join
                    else processes.config(node, node, join=True),
                    group_number=0,
                    machine_groups=tuple((name, self.address(node, name)) for name in self.groups),
                )
                for node in nodes
            ]
            await processes.start(*configs)

    async def stop(self, node):
        for processes in self.groups.values():
            await processes.stop(node)

    async def run(self, line, code=0):
        arguments = ("machine", *shlex.split(line), "-n", self.name_server)
        result = await trio.to_thread.run_sync(partial(self.command, *arguments))
        assert result.code == code, result.err
        return result

    async def members(self):
        listed = json.loads((await self.run("list --json")).out)
        return {row["machine"]: row["members"] for row in listed}

    async def has_data(self, node):
        tables = [  # A process restarts after it has discarded its data.
            await wait_until(partial(processes.runtime, node), retry_on=ClientError)
            for processes in self.groups.values()
        ]
        return any(table["raftLastIndex"] != "0" for table in tables)

    async def prepare(self, old, new, notes):
        """Return the execution of a replacement, so that a test can interfere with it."""
        admin = Admin(self.name_server, PATIENCE_S)
        layout = await survey(admin, None, [await identify(admin, self.address(new))])
        steps = plan(layout, Change(joining=frozenset({new}), leaving=frozenset({old})))
        return Execution(admin, layout, steps, SILENT, lambda step: None, notes.append)


def has_upgraded_leader(processes):
    leader = processes.leader
    return leader and processes[leader].context.state.feature_level.has(HIGHEST)


@pytest.fixture
def open_machines(tmp_path, dledger, _no_log_lines):
    @asynccontextmanager
    async def opened():
        async with open_processes(tmp_path / "a", 5) as first:
            settings = {"broker_name": "broker-b", "namesrv": first.group.settings["namesrv"]}
            async with brokers(tmp_path / "b", 5, **settings) as group:
                group.ledger_settings = first.group.ledger_settings
                groups = {"broker-a": first, "broker-b": Processes(group, first.name_server)}
                machines = Machines(groups, dledger)
                await machines.start(*FOUNDERS, "n3", "n4")
                for name, processes in groups.items():
                    await wait_until(partial(has_upgraded_leader, processes))
                    async with processes.dial(processes.leader) as connection:
                        await send(connection, name, name.encode())
                yield machines
                group.nursery.cancel_scope.cancel()

    (tmp_path / "a").mkdir()
    return opened


def voters(*groups):
    return {f"broker-{letter}": "voter" for letter in groups}


async def test_a_cluster_grows_and_shrinks_to_other_machines_with_its_messages(open_machines):
    async with open_machines() as machines:
        new = f"{machines.address('n3')} {machines.address('n4')}"
        preview = await machines.run(f"add {new} --dry-run")
        assert (await machines.members()).keys() == set(FOUNDERS)
        await machines.run(f"add {new}")
        grown = await machines.members()
        repeated = await machines.run(f"add {new}")
        await machines.run("remove n0")
        await machines.run("remove n1")
        refusal = await machines.run("remove n2", code=1)
        listed = json.loads((await machines.run("list --json")).out)

        assert (False, False) == (await machines.has_data("n0"), await machines.has_data("n1"))
        for name, processes in machines.groups.items():
            async with processes.dial("n4") as connection:
                assert bodies(await pull(connection, name, wait_ms=10_000)) == [name.encode()]

    assert "Copying 2 members with" in preview.out
    assert sorted(map(len, grown.values())) == [1, 1, 1, 1, 2]
    assert repeated.out == "Nothing to do.\n"
    assert "use `dledger machine replace n2 ADDRESS`" in refusal.err
    assert {row["machine"]: row["members"] for row in listed} == dict.fromkeys(
        ("n2", "n3", "n4"), voters("a", "b")
    )
    assert sorted(len(row["leads"]) for row in listed) == [0, 1, 1]


async def test_a_dead_machine_is_replaced_and_loses_its_data_when_it_returns(open_machines):
    async with open_machines() as machines:
        await machines.stop("n0")
        replaced = await machines.run(f"replace n0 {machines.address('n3')}")
        await machines.start("n0")
        assert await machines.has_data("n0")
        await machines.run(f"remove {machines.address('n0')}")

        assert not await machines.has_data("n0")
        assert await machines.members() == dict.fromkeys(("n1", "n2", "n3"), voters("a", "b"))
    assert "n0 may still have data of broker-a (it is not responding)" in replaced.err


async def test_no_advice_harms_a_machine_that_was_rebuilt_at_a_dead_ones_address(open_machines):
    async with open_machines() as machines:
        await machines.stop("n0")
        await machines.stop("n3")
        for processes in machines.groups.values():
            processes.group.swap_addresses("n0", "n3")
            shutil.rmtree(processes.group.config("n3").data_dir)
        await machines.start("n3")
        findings = str((await Admin(machines.name_server).health()).findings)
        assert "n0 of broker-a is down: n3 of broker-a responds at" in findings
        replaced = await machines.run(f"replace n0 {machines.address('n3')}")

        assert "machine remove" not in replaced.err
        assert replaced.out.endswith("Done.\nThe machines are n1, n2, n3.\n")
        assert await machines.members() == dict.fromkeys(("n1", "n2", "n3"), voters("a", "b"))


async def test_a_machine_that_lost_its_disk_is_filled_again(open_machines):
    async with open_machines() as machines:
        for processes in machines.groups.values():
            await wait_until(lambda: processes["n2"].context.ledger.members.is_recorded)  # noqa: B023
            await processes.stop("n2")
            shutil.rmtree(processes.group.config("n2").data_dir)
        await machines.start("n2", join=True)
        assert "broker-a (data lost)" in (await machines.run("list")).out
        await machines.run("balance")

        assert await machines.members() == dict.fromkeys(FOUNDERS, voters("a", "b"))
        assert await machines.has_data("n2")


@pytest.mark.parametrize("sequel", ["cancel", "repeat"])
async def test_a_blocked_move_says_why_and_is_cancelled_or_continued(
    open_machines, monkeypatch, sequel
):
    async def object_to_new_voter(self, learner):
        return "the test holds it back"

    notes = []
    async with open_machines() as machines:
        with monkeypatch.context() as patch:
            patch.setattr(move_guard.MoveGuard, "new_voter_objection", object_to_new_voter)
            first, second = [await machines.prepare("n2", new, notes) for new in ("n3", "n4")]
            async with trio.open_nursery() as nursery:
                nursery.start_soon(first.run)
                await wait_until(lambda: "broker-a is waiting: the test holds it back" in notes)
                nursery.cancel_scope.cancel()
            with pytest.raises(PlanStopped, match="n3 is taking the place of n2"):
                await second.run()
            assert "n3 is replacing n2; the test holds" in (await machines.run("list")).err
            assert await machines.has_data("n2")
            if sequel == "cancel":
                await machines.run("cancel")
        if sequel == "repeat":
            await machines.run(f"replace n2 {machines.address('n3')}")

        kept, emptied = ("n2", "n3") if sequel == "cancel" else ("n3", "n2")
        assert await machines.members() == dict.fromkeys(("n0", "n1", kept), voters("a", "b"))
        assert not await machines.has_data(emptied)
