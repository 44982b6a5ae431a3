"""Tests that a replacement keeps a member's role, and is not left half done."""

import pytest

from dledger_py.client.errors import InvalidAddress
from tests.broker.peers.growing_cluster import growing_cluster
from tests.polling import wait_until


async def settled_group(cluster):
    """Start a group of three, and return it and its leader once that knows all its members."""
    group = await cluster.add("broker-b", size=3)
    await group.wait_followers()
    leader = await group.wait_leader()
    known = leader.broker.context.ledger.members
    await wait_until(lambda: all(map(known.directory_id_of, group.names)))
    await group.wait_upgraded()
    return group, leader


async def test_a_replaced_leader_is_added_again_by_its_successor(tmp_path, monkeypatch):
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        group, first = await settled_group(cluster)

        await cluster.admin.replace_member(first.node, broker_name="broker-b", force=True)

        second = await group.wait_leader()
        await wait_until(lambda: first.node in second.broker.context.ledger.members.voters)


async def permanent_learner(cluster, group, leader):
    """Turn one of the followers into a permanent learner, and return its name."""
    node = next(name for name in group.names if name != leader.node)
    await cluster.admin.remove_member(node, broker_name="broker-b")
    await cluster.admin.add_member(
        node, group.peer(node), broker_name="broker-b", stays_learner=True
    )
    return node


async def test_a_replaced_permanent_learner_does_not_become_a_voter(tmp_path, monkeypatch):
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        group, leader = await settled_group(cluster)
        node = await permanent_learner(cluster, group, leader)

        await cluster.admin.replace_member(node, broker_name="broker-b", force=True)

        assert leader.broker.context.ledger.members.stays_learner(node)


async def test_an_invalid_address_removes_no_member(tmp_path, monkeypatch):
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        group, leader = await settled_group(cluster)
        node = next(name for name in group.names if name != leader.node)

        with pytest.raises(InvalidAddress):
            await cluster.admin.replace_member(
                node, address="127.0.0.1", broker_name="broker-b", force=True
            )

        assert node in leader.broker.context.ledger.members.voters


async def test_a_replaced_member_remains_the_preferred_leader(tmp_path, monkeypatch):
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        _, leader = await settled_group(cluster)
        ledger = leader.broker.context.ledger
        await ledger.moves.prefer(leader.node)

        await cluster.admin.replace_member(leader.node, broker_name="broker-b", force=True)

        assert ledger.members.details[leader.node].preferred
        await wait_until(lambda: leader.node in ledger.members.voters and ledger.view.ready)
