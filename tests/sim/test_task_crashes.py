"""Crashes every child of a member's supervision tree under load.

Every test also checks that no acknowledged message is lost or stored twice, and that no member logs
any other error (see `loaded_group`).
"""

from itertools import permutations
from random import Random

import pytest
import trio

from chaos.sim.nodes.task_crashes import (
    children_of,
    chores_of,
    crash_callback,
    crash_task,
    keep_crashing,
)
from chaos.sim.search import crashes
from dledger_py.actors import crash_series
from dledger_py.broker import node
from dledger_py.broker.leadership import preferred_leader, settings_survey
from tests.sim.loaded_group import with_loaded_group

both_roles = pytest.mark.parametrize("role", ["leader", "follower"])


def incarnations(group):
    return {
        (member.name, name): child.incarnations
        for member in group.members
        for name, child in children_of(member.broker).items()
    }


def restarts_since(before, group):
    now = incarnations(group)
    return {key: now[key] - before[key] for key in before if now[key] != before[key]}


async def crash_and_wait(group, member, name, random):
    """Crash a child that restarts alone, and wait for its successor."""
    before = children_of(member.broker)[name].incarnations
    assert await crash_task(member.broker, name, random), name
    await group.wait(lambda: children_of(member.broker)[name].incarnations > before, name)
    await group.wait(lambda: member.is_running, f"the restart of {name}")


async def make_failing(group, member, name):
    while not chores_of(member.broker)[name].is_failing:
        await crash_and_wait(group, member, name, Random(1))


@pytest.fixture
def short_recovery(monkeypatch):
    """Let a chore recover in 8 s instead of five minutes, and scale the related times."""
    monkeypatch.setattr(crash_series, "RECOVERY_S", 8.0)
    monkeypatch.setattr(crash_series, "LONGEST_PAUSE_S", 1.0)
    monkeypatch.setattr(settings_survey, "QUIET_INTERVAL_S", 0.5)
    monkeypatch.setattr(preferred_leader, "FAILURE_PAUSE_S", 1.0)
    monkeypatch.setattr(preferred_leader, "PAUSE_MAX_S", 1.0)


@both_roles
def test_each_chore_restarts_alone_as_a_new_object(role):
    async def test(group):
        member, random = await group.member(role), Random(1)
        broker = member.broker
        assert {*chores_of(broker)} == {*crashes.CHORES, "shared listeners"}
        assert {*children_of(broker)} >= {*crashes.CORE}
        for name, chore in chores_of(broker).items():
            before, crashed = incarnations(group), chore.current
            async with group.keeping_connections():
                await crash_and_wait(group, member, name, random)
                await group.check_every_kind_is_delivered()
            assert chore.current is not crashed
            assert {(member.name, name): 1} == restarts_since(before, group)
            assert name in children_of(broker)[name].last_error
        assert member.broker is broker
        assert (["n0"], []) == (group.leaders, group.failed_sends)

        context = broker.context  # Messages do not show the work of these successors.
        context.fitness.others.clear()
        logged_bytes = context.rates.logged_bytes.total
        await group.wait(lambda: context.rates.logged_bytes.total > logged_bytes, "housekeeping")
        await group.wait(lambda: len(broker.parts.clock_monitor.current._readings) == 2, "clocks")
        await group.wait(lambda: context.fitness.others or not member.leads, "a survey")

    with_loaded_group(test)


@both_roles
def test_an_exception_in_a_callback_crashes_only_its_chore(role):
    async def test(group):
        member, crashed = await group.member(role), set()

        async def crash(chore):
            if await crash_callback(chore, wait_s=4):
                crashed.add(chore.name)

        for change_of_role in (False, True):
            before = incarnations(group)
            crashed.clear()
            async with group.keeping_connections():
                async with trio.open_nursery() as nursery:
                    for chore in chores_of(member.broker).values():
                        nursery.start_soon(crash, chore)
                    await trio.sleep(0.01)
                    if change_of_role:
                        await group.leader.broker.context.leadership.hand_over("n1")
                await group.member(role)
                await group.check_every_kind_is_delivered()
            assert {(member.name, name): 1 for name in crashed} == restarts_since(before, group)
            assert {"deliveries", "redelivery"} <= crashed
        assert {"clock watch", "settings survey", "preferred leader", "peer reporter"} <= crashed
        assert [] == group.failed_sends

    with_loaded_group(test)


@pytest.mark.parametrize("name", ["deliveries", "redelivery"])
@pytest.mark.parametrize("in_callback", [False, True])
def test_a_proposal_of_a_crashed_chore_is_not_applied_twice(name, in_callback, monkeypatch):
    monkeypatch.setattr(crash_series, "RECOVERY_S", 0.0)  # Each pause is shorter than a commit.

    async def test(group):
        leader, network = await group.member("leader"), group.cluster.network
        chore = chores_of(leader.broker)[name]
        for link in permutations([member.machine.address for member in group.members], 2):
            network.slow_down(link, (0.15, 0.15))
        overlaps = []
        for _ in range(4):
            crashed = chore.current
            await group.wait(lambda task=crashed: task._in_flight, "a proposal")
            if in_callback:
                assert await crash_callback(chore)
                await group.wait(lambda task=crashed: chore.current is not task)
            else:
                assert await crash_task(leader.broker, name, Random(1))
                await trio.sleep(crash_series.FIRST_PAUSE_S + 0.01)
                overlaps += crashed._in_flight & chore.current._in_flight
            await group.check_every_kind_is_delivered()
        assert overlaps or in_callback  # The successor has repeated its predecessor's work.

    with_loaded_group(test)


@both_roles
def test_a_failing_chore_changes_nothing_else_unless_it_is_a_duty_of_the_leader(role):
    async def test(group):
        member = await group.member(role)
        duties = member.broker.context.fitness.duties if member.leads else []
        for name, chore in chores_of(member.broker).items():
            if chore not in duties:
                before = incarnations(group)
                async with group.keeping_connections():
                    await make_failing(group, member, name)
                assert {(member.name, name): 3} == restarts_since(before, group)
                assert children_of(member.broker)[name].is_failing
        await group.check_every_kind_is_delivered()
        assert (["n0"], []) == (group.leaders, group.failed_sends)

    with_loaded_group(test)


def test_each_failing_duty_makes_the_leader_hand_over_without_failing_a_send(
    short_recovery, monkeypatch
):
    monkeypatch.setattr(crash_series, "RECOVERY_S", 3.0)

    async def test(group):
        broker = (await group.member("leader")).broker
        duties = [c.name for c in chores_of(broker).values() if c in broker.context.fitness.duties]
        assert {"deliveries", "adoption", "shared listeners"} <= {*duties}
        for name in duties:
            await group.wait(lambda: group.leader is group.members[0], "the preferred leader")
            leader, before = group.leader, incarnations(group)
            async with group.keeping_connections():
                await make_failing(group, leader, name)
                await group.wait(lambda old=leader: group.leader not in (None, old), name, 3)
                await group.check_every_kind_is_delivered()
            assert {(leader.name, name): 3} == restarts_since(before, group)
        assert [] == group.failed_sends

    with_loaded_group(test)


def test_the_preferred_leader_takes_leadership_back_only_once_it_is_fit(short_recovery):
    async def test(group):
        preferred = await group.member("leader")
        for member in group.members:  # The successors must do the handovers.
            await crash_and_wait(group, member, "preferred leader", Random(1))
        await keep_crashing(preferred.broker, "deliveries", Random(1), for_s=5)
        await group.wait(lambda: preferred.broker.context.fitness.is_fit, "the recovery")
        assert ["n0", "n1"] == group.leaders

        await group.wait(lambda: preferred.leads, "the return", timeout_s=5)
        assert [] == group.failed_sends

    with_loaded_group(test)


def test_a_fault_that_follows_the_leader_makes_handovers_ever_rarer(short_recovery):
    async def test(group):
        async def crash_while_leading(member):
            while True:
                if member.leads:
                    await crash_task(member.broker, "future pops", Random(1))
                await trio.sleep(0.1)

        async with trio.open_nursery() as nursery:
            for member in group.members:
                nursery.start_soon(crash_while_leading, member)
            await trio.sleep(7)
            assert ["n0", "n1", "n2"] == group.leaders
            await trio.sleep(23)  # Each member recovers, and is tried again.
            handovers = len(group.leaders)
            await trio.sleep(12)
            assert handovers == len(group.leaders) <= 6
            await group.check_every_kind_is_delivered()
            nursery.cancel_scope.cancel()
        assert [] == group.failed_sends

    with_loaded_group(test)


@both_roles
def test_each_other_child_restarts_or_replaces_its_member_or_ends_the_process(role, monkeypatch):
    monkeypatch.setattr(node, "REOPENINGS_MAX", 100)

    async def test(group):
        broker = (await group.member(role)).broker
        of_ledger = {child.name for child in children_of(broker)["ledger"].children}
        for name in [name for name in children_of(broker) if name not in chores_of(broker)]:
            if name == "chores":  # The ledger's branch, which holds the scrubber.
                continue
            member = await group.member(role)
            old, process, before = member.broker, member.process, incarnations(group)
            if name.startswith("link to"):
                name = children_of(old)["links"].children[0].name
            if name in ("listener", "links", "scrubber") or name.startswith("link to"):
                async with group.keeping_connections():
                    await crash_and_wait(group, member, name, Random(1))
                    await group.check_every_kind_is_delivered()
                assert {(member.name, name): 1} == restarts_since(before, group)
                continue
            assert await crash_task(old, name, Random(1)), name
            await group.wait(lambda m=member, old=old: m.broker is not old, f"a new {name}")
            assert member.broker.context.state is not old.context.state
            if name in of_ledger:
                assert f"the {name} failed: InjectedCrash" in str(member.exits.pop())
            else:
                assert (process, []) == (member.process, member.exits)
        await group.check_every_kind_is_delivered()

    with_loaded_group(test)


@both_roles
@pytest.mark.parametrize(
    ("name", "crashes_max", "error"),
    [
        ("timers", 5, "broker group broker-a failed.*InjectedCrash.'timers"),
        ("listener", 10, "cannot reach its peers: .*'listener'"),
    ],
)
def test_repeated_crashes_in_the_core_end_the_process(role, name, crashes_max, error):
    async def test(group):
        member = await group.member(role)
        for _ in range(crashes_max + 1):
            assert [] == member.exits
            await group.wait(lambda: member.is_running, "the restart")
            old = member.broker
            assert await crash_task(old, name, Random(1))
            await trio.sleep(0.2)
            if name == "timers":
                await group.wait(lambda old=old: member.broker is not old, "a new member")
        await group.wait(lambda: member.exits, "the exit")
        with pytest.raises(node.FailStop, match=error):
            raise member.exits.pop()

    with_loaded_group(test)
