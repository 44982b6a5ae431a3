"""Tests that a leader change does not leave a replacement half done."""

import pytest

from dledger_py.admin import Admin
from dledger_py.admin.broker_groups import members
from dledger_py.client.errors import Unreachable
from dledger_py.remoting.commands.operations import ChangeMembers
from tests.broker.peers.growing_cluster import growing_cluster
from tests.polling import wait_until

pytestmark = pytest.mark.slow


async def settled_group(cluster):
    """Start a group of three, and return it and its leader once that knows all its members."""
    group = await cluster.add("broker-b", size=3)
    await group.wait_followers()
    leader = await group.wait_leader()
    known = leader.broker.context.ledger.members
    await wait_until(lambda: all(map(known.directory_id_of, group.names)))
    return group, leader


async def test_a_replaced_leader_is_added_again_by_its_successor(tmp_path, monkeypatch):
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        group, first = await settled_group(cluster)

        await cluster.admin.replace_member(first.node, broker_name="broker-b", force=True)

        second = await group.wait_leader()
        await wait_until(lambda: first.node in second.broker.context.ledger.members.voters)


async def test_a_failed_addition_says_how_to_complete_the_replacement(tmp_path, monkeypatch):
    ask = Admin.ask

    async def lose_additions(admin, address, request, *arguments, **options):
        if isinstance(request, ChangeMembers) and request.change == "add":
            raise Unreachable(address, "it has stopped")
        return await ask(admin, address, request, *arguments, **options)

    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        group, leader = await settled_group(cluster)
        node = next(name for name in group.names if name != leader.node)
        monkeypatch.setattr(Admin, "ask", lose_additions)
        monkeypatch.setattr(members, "LEADER_WAIT_S", 0)

        with pytest.raises(Unreachable) as failure:
            await cluster.admin.replace_member(node, broker_name="broker-b", force=True)

        command = f"dledger admin addMember -b broker-b -m {node} -a {group.peer(node)} --site main"
        assert f"{node} has been removed; to add it again, run `{command}`" == failure.value.hint
        assert node not in leader.broker.context.ledger.members.names
