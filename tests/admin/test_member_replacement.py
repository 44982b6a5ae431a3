"""Tests that a replacement keeps a member's role, and is not left half done."""

import pytest

from dledger_py.admin import Admin
from dledger_py.admin.broker_groups import members
from dledger_py.broker.leadership import feature_levels
from dledger_py.broker.state.feature_level import REPLACEMENTS
from dledger_py.client.errors import (
    ClientError,
    ConnectionLost,
    InvalidAddress,
    ResponseError,
    TlsFailed,
    Unreachable,
)
from dledger_py.remoting.commands.operations import ChangeMembers
from dledger_py.remoting.wire.codes import OUTCOME_UNKNOWN, ResponseCode
from dledger_py.runtime.addresses import join_address
from tests.broker.peers.growing_cluster import growing_cluster
from tests.polling import wait_until


@pytest.fixture
def old_level(monkeypatch):
    """Keep the groups at the last level at which the tool removes the member and then adds it."""
    monkeypatch.setattr(feature_levels, "HIGHEST", REPLACEMENTS - 1)
    monkeypatch.setattr("tests.broker.running_brokers.HIGHEST", REPLACEMENTS - 1)


@pytest.fixture(params=["old level", "current level"])
def any_level(request):
    if request.param == "old level":
        request.getfixturevalue("old_level")


async def settled_group(cluster):
    """Start a group of three, and return it and its leader once that knows all its members."""
    group = await cluster.add("broker-b", size=3)
    await group.wait_followers()
    leader = await group.wait_leader()
    known = leader.broker.context.ledger.members
    await wait_until(lambda: all(map(known.directory_id_of, group.names)))
    await group.wait_upgraded()
    return group, leader


@pytest.mark.usefixtures("any_level")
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


def fail_changes(monkeypatch, change, error):
    """Make every change of one kind fail, and return a list that receives the attempts."""
    ask, attempts = Admin.ask, []

    async def ask_or_fail(admin, address, request, *arguments, **options):
        if isinstance(request, ChangeMembers) and request.change == change:
            attempts.append(request)
            raise error
        return await ask(admin, address, request, *arguments, **options)

    monkeypatch.setattr(Admin, "ask", ask_or_fail)
    return attempts


@pytest.mark.usefixtures("any_level")
async def test_a_replaced_permanent_learner_does_not_become_a_voter(tmp_path, monkeypatch):
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        group, leader = await settled_group(cluster)
        node = await permanent_learner(cluster, group, leader)

        await cluster.admin.replace_member(node, broker_name="broker-b", force=True)

        assert leader.broker.context.ledger.members.stays_learner(node)


@pytest.mark.usefixtures("old_level")
async def test_a_failed_addition_says_how_to_complete_the_replacement(tmp_path, monkeypatch):
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        group, leader = await settled_group(cluster)
        node = await permanent_learner(cluster, group, leader)
        fail_changes(monkeypatch, "add", Unreachable("the leader", "it has stopped"))
        monkeypatch.setattr(members, "LEADER_WAIT_S", 0)

        with pytest.raises(Unreachable) as failure:
            await cluster.admin.replace_member(node, broker_name="broker-b", force=True)

        options = f"-b broker-b -m {node} -a {group.peer(node)} --site main --learner"
        hint = f"{node} has been removed; to add it again, run `dledger admin addMember {options}`"
        assert hint == failure.value.hint
        assert node not in leader.broker.context.ledger.members.names


@pytest.mark.usefixtures("old_level")
async def test_a_rejected_certificate_is_reported_immediately_with_its_hint(tmp_path, monkeypatch):
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        group, leader = await settled_group(cluster)
        node = next(name for name in group.names if name != leader.node)
        error = TlsFailed("the leader", "its certificate has expired", hint="renew it")
        attempts = fail_changes(monkeypatch, "add", error)

        with pytest.raises(TlsFailed, match=f"renew it; {node} has been removed.* --site main`"):
            await cluster.admin.replace_member(node, broker_name="broker-b", force=True)

        assert 1 == len(attempts)


@pytest.mark.usefixtures("old_level")
async def test_only_a_removal_that_may_have_happened_advises_an_addition(tmp_path, monkeypatch):
    advised = {
        ConnectionLost("it has closed the connection"): True,
        ResponseError(ResponseCode.SYSTEM_ERROR, OUTCOME_UNKNOWN): True,
        ResponseError(ResponseCode.SERVICE_NOT_AVAILABLE, "there is no leader"): False,
    }
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        await settled_group(cluster)
        for error, is_advised in advised.items():
            fail_changes(monkeypatch, "remove", error)

            with pytest.raises(ClientError):
                await cluster.admin.replace_member("n1", broker_name="broker-b", force=True)

            assert is_advised == ("n1 may have been removed" in error.hint)
            assert is_advised == ("addMember -b broker-b -m n1" in error.hint)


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


@pytest.mark.usefixtures("old_level")
async def test_a_leader_records_no_replacement_below_its_feature_level(tmp_path, monkeypatch):
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        group, leader = await settled_group(cluster)
        request = ChangeMembers(change="replace", node="n1", address=group.peer("n1"))

        with pytest.raises(ResponseError, match="replacing a member in one change"):
            await cluster.admin.ask(join_address(*leader.address), request)
