"""Tests that acknowledged messages survive the failure of any one of three brokers."""

from pathlib import Path

import pytest
import trio

from dledger_py.client import ClientError, Receipt, connect
from dledger_py.cluster.local import LocalCluster
from tests.e2e.traffic import DEADLINE_S, TOPIC, assert_all_there, send_some, stored

pytestmark = pytest.mark.e2e


async def test_acknowledged_messages_survive_a_leader_kill_and_a_restart(tmp_path: Path) -> None:
    receipts: dict[bytes, Receipt] = {}
    with trio.fail_after(DEADLINE_S):
        async with LocalCluster(tmp_path).running() as cluster:
            await cluster.wait_leader()
            async with connect(cluster.namesrv_address, timeout_s=30) as mq:
                receipts |= await send_some(mq, 50, "before")
                killed = await cluster.kill_leader()
                receipts |= await send_some(mq, 50, "leaderless")
                leader = await cluster.wait_leader(other_than=killed)
                await cluster.start(killed)
                receipts |= await send_some(mq, 50, "after")
                assert_all_there(receipts, await stored(mq))
        async with LocalCluster(tmp_path).running() as cluster:
            await cluster.wait_leader()
            async with connect(cluster.namesrv_address, timeout_s=30) as mq:
                found = await stored(mq)

    assert leader != killed
    assert len(receipts) == 150
    assert_all_there(receipts, found)


async def test_nothing_is_acknowledged_without_a_majority(tmp_path: Path) -> None:
    with trio.fail_after(DEADLINE_S):
        async with LocalCluster(tmp_path).running() as cluster:
            leader = await cluster.wait_leader()
            async with connect(cluster.namesrv_address, timeout_s=30) as mq:
                receipts = await send_some(mq, 10, "majority")
                for node in cluster.members:
                    if node != leader:
                        await cluster.kill(node)
                with pytest.raises(ClientError):
                    await mq.send(TOPIC, b"minority", timeout_s=3)
                for node in cluster.members:
                    if node != leader:
                        await cluster.start(node)
                await cluster.wait_leader()
                receipts |= await send_some(mq, 10, "majority again")
                found = await stored(mq)

    assert_all_there(receipts, found)


async def test_a_paused_leader_is_replaced_and_rejoins_as_a_follower(tmp_path: Path) -> None:
    with trio.fail_after(DEADLINE_S):
        async with LocalCluster(tmp_path).running() as cluster:
            paused = await cluster.wait_leader()
            async with connect(cluster.namesrv_address, timeout_s=30) as mq:
                receipts = await send_some(mq, 10, "before")
                cluster.pause(paused)
                leader = await cluster.wait_leader(other_than=paused)
                receipts |= await send_some(mq, 10, "without it")
                cluster.resume(paused)
                receipts |= await send_some(mq, 10, "with it")
                found = await stored(mq)
            still = await cluster.leader()

    assert leader != paused
    assert still == leader
    assert_all_there(receipts, found)
