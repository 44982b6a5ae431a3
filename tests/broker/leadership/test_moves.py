"""Moves between real brokers: what a move waits for, and what clients see of it."""

from contextlib import asynccontextmanager

import pytest
from attrs import evolve

from dledger_py.broker.admin.runtime_table import RuntimeTable
from dledger_py.broker.leadership import leadership, move_guard, preferred_leader
from dledger_py.broker.produce.deduplication_loader import DeduplicationLoader
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.operations import ChangeMembers, GetBrokerRuntime
from dledger_py.remoting.commands.statistics import KeyValueTable
from tests.broker.running_brokers import bodies, brokers, dial, pull, send
from tests.polling import wait_until


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(move_guard, "RETRY_INTERVAL_S", 0)
    monkeypatch.setattr(preferred_leader, "INITIAL_PAUSE_S", 0)
    monkeypatch.setattr(preferred_leader, "CHECK_INTERVAL_S", 0.02)
    monkeypatch.setattr(preferred_leader, "FAILURE_PAUSE_S", 3600)


@asynccontextmanager
async def group_and_spare(folder, size, **settings):
    """Yield a group of `size` members, its leader, and a running member that it has not added."""
    async with brokers(folder, size + 1, join_wait_ms=0, **settings) as group:
        *founders, spare = group.names
        await group.start(*founders, **group.settings_of(*founders))
        await group.start(spare, ledger=evolve(group.config(spare).ledger, join=True))
        yield group, await group.wait_upgraded(), group.members[spare]


async def change(member, **fields):
    async with dial(member) as connection:
        await connection.call(ChangeMembers(**fields))


async def move(group, leader, new, old):
    await change(leader, change="add", node=new, address=group.peer(new), replaces=old)


async def runtime(member):
    async with dial(member) as connection:
        return decode_body(KeyValueTable, (await connection.call(GetBrokerRuntime())).body).table


async def wait_leader_reports(group, key, text):
    async def reported():
        table = await runtime(await group.wait_leader())
        assert text in table[key] if text else not table[key]
        return table

    return await wait_until(reported, interval_s=0.02, retry_on=AssertionError)


@pytest.mark.parametrize("size", [1, 3])
async def test_a_replaced_leader_hands_over_and_forwards_before_it_leaves(
    tmp_path, monkeypatch, size
):
    async with group_and_spare(tmp_path, size) as (group, old, new):
        await change(old, change="prefer", node=old.node)
        await move(group, old, new.node, old.node)
        table = await wait_leader_reports(group, "raftMoveBlockedBy", "forwards its clients")
        async with dial(old) as connection:
            await send(connection, "orders", b"forwarded")
        monkeypatch.setattr(move_guard, "FORWARDING_S", 0)
        await wait_leader_reports(group, "raftReplaces", "")
        await group.wait_until(lambda: new.leads)
        after = await runtime(new)
        async with dial(new) as connection:
            assert [b"forwarded"] == bodies(await pull(connection, "orders"))

    assert f"{new.node}={old.node}" == table["raftReplaces"]
    assert new.node == table["raftPreferredLeader"] == after["raftPreferredLeader"]
    assert ",".join(f"{n}:voter" for n in group.names if n != old.node) == after["raftMembership"]
    assert 0 < int(after["raftCopiedBytes"]) <= int(after["storedBytes"])


async def test_the_logged_preference_overrides_the_setting_without_a_back_off(tmp_path):
    async with brokers(tmp_path, 3, preferred_leader="n0") as group:
        await group.start()
        await group.wait_initialised()
        await group.wait_until(lambda: group.members["n0"].leads)
        for node in ("n1", "n0", "n1"):
            await change(await group.wait_upgraded(), change="prefer", node=node)
            await group.wait_until(lambda node=node: group.members[node].leads)

        assert "n1" == (await runtime(group.members["n0"]))["raftPreferredLeader"]


async def test_a_handover_by_preference_waits_for_a_successor_that_is_slow_to_prepare(
    tmp_path, monkeypatch
):
    prepared, timeouts_s, prepare = [], [], leadership.Leadership.prepare

    async def record_timeout(self, successor, timeout_s):
        timeouts_s.append(timeout_s)
        await prepare(self, successor, timeout_s)

    async def record_role(loader):
        prepared.append(loader.ledger.view.role)

    async with brokers(tmp_path, 2) as group:
        await group.start()
        await group.wait_initialised()
        (follower,) = await group.wait_followers()
        monkeypatch.setattr(DeduplicationLoader, "prepare", record_role)
        monkeypatch.setattr(leadership.Leadership, "prepare", record_timeout)
        await change(await group.wait_leader(), change="prefer", node=follower.node)
        await group.wait_until(lambda: follower.leads)

    assert "follower" == prepared[0]
    assert timeouts_s[0] > leadership.PREPARE_TIMEOUT_S


async def test_a_learner_that_could_not_serve_clients_is_not_swapped_in(tmp_path, monkeypatch):
    overrides, text = {"raftAppliedIndex": "-1000"}, RuntimeTable.text
    monkeypatch.setattr(RuntimeTable, "text", lambda table: text(table) | overrides)
    monkeypatch.setattr(move_guard, "PROBE_INTERVAL_MAX_S", 3600)
    async with group_and_spare(tmp_path, 3, stable_address="127.0.0.1:1") as (group, leader, new):
        leader.broker.monitor.serves_as_leader()
        old = next(name for name in group.names if name != leader.node)
        await move(group, leader, "n3", old)
        await wait_leader_reports(group, "raftMoveBlockedBy", "n3 has the log, but has yet to")
        overrides = {"diskRefusesSends": "true"}
        await wait_leader_reports(group, "raftMoveBlockedBy", "n3 has a nearly full disk")
        overrides = {"memberSettings": '{"cluster_name": "other"}'}
        await wait_leader_reports(group, "raftMoveBlockedBy", "n3 has cluster_name = 'other'")
        overrides = {}
        table = await wait_leader_reports(group, "raftMoveBlockedBy", "does not probe n3")
        new.broker.monitor.serves_as_leader()
        after = await wait_leader_reports(group, "raftReplaces", "")

    assert "n3:learner" in table["raftMembership"]
    assert "n3:voter" in after["raftMembership"]
    assert "" == after["raftMoveBlockedBy"]
