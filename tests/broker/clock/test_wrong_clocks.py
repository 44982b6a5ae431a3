"""Tests that members with wrong wall clocks keep their messages and report the fault."""

import time

import pytest
from attrs import evolve

from dledger_py.broker.clock import group_clock
from dledger_py.broker.clock import monitor as clock_monitor
from dledger_py.broker.clock.saved_time import FILE_NAME
from dledger_py.broker.environment import Environment
from dledger_py.broker.monitoring import checks
from dledger_py.ledger.ledger import Ledger
from dledger_py.remoting.commands.operations import GetBrokerRuntime
from tests.broker.clock.skewed_host import FOUR_DAYS_MS, SkewedHost
from tests.broker.running_brokers import brokers, dial, send


@pytest.fixture(autouse=True)
def quick_rounds(monkeypatch):
    monkeypatch.setattr(clock_monitor, "ROUND_INTERVAL_S", 0.02)
    monkeypatch.setattr(checks, "CHECK_INTERVAL_S", 0.02)
    monkeypatch.setattr(group_clock, "GROUP_STEP_DELAY_MS", 100)


def give_hosts(group):
    """Give each member its own clock and small log files."""
    hosts = {name: SkewedHost() for name in group.names}
    group.environments = {name: Environment(host=host) for name, host in hosts.items()}
    group.settings["ledger"] = evolve(group.config("n0").ledger, segment_size_bytes=10_000)
    return hosts


async def fill_some_files(member):
    async with dial(member) as client:
        for _ in range(10):
            await send(client, "orders", bytes(4000))


def events_of(member, key):
    return [event.text for event in member.broker.monitor.events.all() if event.key == key]


def error_s(member):
    return abs(member.broker.context.now_ms() / 1000 - time.time())


async def test_a_leader_whose_clock_jumps_deletes_nothing_and_hands_over(tmp_path):
    async with brokers(tmp_path, 3) as group:
        hosts = give_hosts(group)
        await group.start()
        leader = await group.wait_leader()
        await fill_some_files(leader)

        hosts[leader.node].error_ms = FOUR_DAYS_MS
        assert await leader.broker.parts.retention.current.check() is None
        assert error_s(leader) < 1
        await group.wait_until(lambda: not leader.leads and events_of(leader, "clock.went_wrong"))
        assert await group.wait_leader() is not leader
        async with dial(leader) as client:
            status = (await client.call(GetBrokerRuntime())).body
        assert b'"clockIsWrong":"true"' in status
        assert "is 4 days ahead of the group time" in events_of(leader, "clock.went_wrong")[0]

        hosts[leader.node].error_ms = 0
        await group.wait_until(lambda: events_of(leader, "clock.recovered"))


async def test_messages_expire_according_to_a_majority_of_the_clocks(tmp_path):
    async with brokers(tmp_path, 3) as group:
        hosts = give_hosts(group)
        await group.start()
        await fill_some_files(await group.wait_leader())
        await group.wait_followers()

        for host in hosts.values():
            host.error_ms = FOUR_DAYS_MS
        members = group.members.values()
        await group.wait_until(lambda: all(events_of(m, "clock.stepped") for m in members))
        leader = await group.wait_leader()

        assert await leader.broker.parts.retention.current.check() is not None


async def test_a_single_node_deletes_nothing_after_a_clock_jump_or_a_wrong_start_time(tmp_path):
    async with brokers(tmp_path, 1) as group:
        hosts = give_hosts(group)
        await group.start()
        node = await group.wait_leader()
        await fill_some_files(node)

        hosts["n0"].error_ms = FOUR_DAYS_MS
        await group.wait_until(lambda: events_of(node, "clock.went_wrong"))
        assert await node.broker.parts.retention.current.check() is None

        await group.stop("n0")
        await group.start()
        assert await (await group.wait_leader()).broker.parts.retention.current.check() is None


async def test_an_upgraded_member_never_uses_timestamps_earlier_than_its_last_entry(
    tmp_path, monkeypatch
):
    async with brokers(tmp_path, 3) as group:
        hosts = give_hosts(group)
        await group.start()
        await fill_some_files(await group.wait_leader())
        await group.wait_followers()
        for name in group.names:
            await group.stop(name)
            (tmp_path / name / FILE_NAME).unlink(missing_ok=True)

        # No time has been saved, as in the data of release 0.2, and no clocks can be compared.
        monkeypatch.setattr(Ledger, "serve_channel", lambda *arguments: None)
        for host in hosts.values():
            host.error_ms = -FOUR_DAYS_MS
        await group.start()
        leader = await group.wait_leader()

        assert error_s(leader) < 60
        assert not leader.broker.context.clock.agreed
        assert await leader.broker.parts.retention.current.check() is None
