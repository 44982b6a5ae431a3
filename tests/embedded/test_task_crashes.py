"""Crashes the tasks of a member that uses real sockets and threads."""

from random import Random

import pytest

from chaos.sim.nodes.task_crashes import children_of, chores_of, crash_task
from dledger_py.actors.crash_series import FAILING_CRASHES
from dledger_py.actors.incarnation import State
from dledger_py.admin import Admin
from dledger_py.broker.node import REOPENINGS_MAX
from dledger_py.client import ClientError, connect
from dledger_py.embedded import ClusterError, Options, open_cluster
from dledger_py.ledger.repair.scrubber import Scrubber
from tests.polling import wait_until


async def crash(member, name):
    await wait_until(lambda: crash_task(member.broker, name, Random(1)), f"a crash of {name}")


async def test_a_member_keeps_its_messages_through_crashes_of_its_chores_and_its_core():
    async with open_cluster() as cluster, connect(cluster.address, timeout_s=30) as mq:
        member = cluster.group.member("n0")
        first, names = member.broker, [*chores_of(member.broker)]
        await mq.create_topic("Orders", queues=1)
        for name in names:
            await mq.send("Orders", name, delay=0.05)
            await crash(member, name)

        await wait_until(lambda: all(children_of(first)[name].incarnations == 2 for name in names))
        assert member.broker is first
        assert {State.RUNNING} == {children_of(first)[name].state for name in ("server", "ledger")}

        await crash(member, "timers")
        await wait_until(lambda: member.broker is not first)
        await mq.send("Orders", "last")
        async with mq.pop_consumer("billing", "Orders") as messages:
            expected = {name.encode() for name in (*names, "last")}
            while expected:
                expected.remove((message := await anext(messages)).body)
                message.ack()


async def test_a_core_that_keeps_crashing_is_reported_and_unfit_before_its_process_exits():
    async with open_cluster() as cluster:
        member = cluster.group.member("n0")
        for _ in range(FAILING_CRASHES):
            crashed = member.broker
            assert crashed.context.fitness.is_fit
            await crash(member, "probes")
            await wait_until(lambda crashed=crashed: member.broker is not crashed)

        async def is_reported():
            findings = (await Admin(cluster.address).health()).findings
            return any("'core' keeps crashing on n0" in finding.text for finding in findings)

        await wait_until(is_reported, retry_on=ClientError)
        assert not member.broker.context.fitness.is_fit


async def test_a_crash_of_the_scrubber_leaves_the_member_running(monkeypatch):
    async def fail(_scrubber, _position):
        raise TypeError("a bug")

    monkeypatch.setattr(Scrubber, "_scrub_slice", fail)
    options = Options(settings={"ledger.scrub_max_bytes_per_s": 1 << 30})
    async with open_cluster(options) as cluster, connect(cluster.address, timeout_s=30) as mq:
        broker = cluster.group.member("n0").broker
        await wait_until(lambda: children_of(broker)["scrubber"].incarnations > 1)
        await mq.send("Orders", "after")

        assert broker is cluster.group.member("n0").broker


async def test_a_core_that_keeps_crashing_stops_the_cluster_with_a_clear_error():
    async def crash_repeatedly():
        async with open_cluster() as cluster:
            member = cluster.group.member("n0")
            for _ in range(REOPENINGS_MAX + 1):
                crashed = member.broker
                await crash(member, "probes")
                await wait_until(lambda crashed=crashed: member.broker is not crashed)

    with pytest.raises(ClusterError, match=r"n0 has stopped: broker group .*InjectedCrash"):
        await crash_repeatedly()
