"""Members with different initial members in their settings do not start a group."""

import pytest
import trio

from dledger_py.actors import fail_stop_in
from dledger_py.ledger.configured_peers import (
    INITIAL_MEMBERS_MAX_BYTES,
    MembershipView,
    contradiction,
    decode_membership_view,
    encode_initial_members,
    is_settings_conflict,
    other_addresses,
)
from dledger_py.raft.membership import Configuration, encode
from dledger_py.storage.refusal import REFUSAL_NAME
from tests.ledger.test_group import commands, commit_all, wait_written_down


def initial_member(node, *names, **addresses):
    told = {name: f"{name}:1" for name in (node, *names)}
    return MembershipView(node=node, initial_members={**told, **addresses}, members=())


def member(node, *members):
    return MembershipView(node=node, initial_members={}, members=(node, *members))


@pytest.mark.parametrize(
    "one,other,reason",
    [
        (initial_member("n0", "n1", "n2"), initial_member("n1", "n0", "n2"), None),
        (
            initial_member("n0", "n1", "n2"),
            initial_member("n1", "n0"),
            "n0 is configured with the members n0, n1, n2,"
            " and n1 is configured with the members n0, n1",
        ),
        (
            initial_member("n1"),
            initial_member("n0", "n1"),
            "n1 is configured with the members n1, and n0 is configured with the members n0, n1",
        ),
        (
            initial_member("n1"),
            member("n0", "n1", "n2"),
            "n1 is configured with the members n1,"
            " but n0 belongs to a group with the members n0, n1, n2",
        ),
        # A group whose members have changed, and an initial member that was away.
        (initial_member("n1", "n0", "n2"), member("n3", "n1", "n2"), None),
        (member("n0", "n1"), member("n1", "n0", "n2"), None),
        # A member that joins, or an older version, lists no initial members.
        (initial_member("n0"), MembershipView(node="n1", initial_members={}, members=()), None),
    ],
)
def test_initial_members_need_the_same_list_and_changed_groups_do_not(one, other, reason):
    for found in (contradiction(one, other), contradiction(other, one)):
        assert (found is None) == (reason is None)
        assert found is None or is_settings_conflict(found)
    assert reason is None or contradiction(one, other) == f"the settings differ: {reason}"


def test_addresses_are_compared_for_members_that_are_neither_of_the_two():
    one = initial_member("n0", "n1", "n2", n1="x:1", n2="x:2")

    assert {"n2": ("x:2", "n2:1")} == other_addresses(one, initial_member("n1", "n0", "n2"))


def test_a_hello_has_space_for_the_names_of_many_initial_members():
    few = {"n0": "h0:1", "n1": "h1:1"}
    many = {f"node-{number}": f"{'h' * 100}:{number}" for number in range(9)}

    assert few == decode_membership_view("n0", 0, encode_initial_members(few)).initial_members
    assert set(many) == set(
        decode_membership_view("n0", 0, encode_initial_members(many)).initial_members
    )
    assert len(encode_initial_members(many)) <= INITIAL_MEMBERS_MAX_BYTES
    assert b"" == encode_initial_members({})
    written = encode(Configuration(voters=("n0", "n1")))
    assert ("n0", "n1") == decode_membership_view("n0", 7, written).members


def told(group, *names):
    return {name: group.peers[name] for name in names}


async def stopped(member):
    with trio.fail_after(20):
        await member.ended.wait()
    return fail_stop_in(member.error)


async def test_members_with_different_initial_members_in_their_settings_both_stop(open_group):
    async with open_group(3) as group:
        await group.start("n0")
        await group.start("n1", peers=told(group, "n0", "n1"))

        for name in ("n0", "n1"):
            error = await stopped(group.members[name])
            assert 78 == error.exit_code
            assert "n1 is configured with the members n0, n1" in str(error)
            assert "n0 is configured with the members n0, n1, n2" in str(error)
            assert [] == group.members[name].machine.commands


async def test_a_group_of_one_that_another_counts_as_its_own_stops_and_stays_down(
    open_group, tmp_path
):
    async with open_group(3) as group:
        await group.start("n1", peers=told(group, "n1"))
        await group.wait_leader()
        await group.start("n0")
        assert 78 == (await stopped(group.members["n0"])).exit_code
        first = await stopped(group.members["n1"])
        await group.start("n1", peers=told(group, "n1"))
        again = await stopped(group.members["n1"])

        assert 78 == first.exit_code == again.exit_code
        assert str(tmp_path / "n1" / REFUSAL_NAME) in str(first)
        assert str(first) == str(again)
        assert not (tmp_path / "n0" / REFUSAL_NAME).exists()


async def test_a_group_of_one_that_was_used_before_outlives_the_mistake(open_group):
    async with open_group(2) as group:
        await group.start("n0", peers=told(group, "n0"))
        await commit_all(await group.wait_leader(), commands(2))
        await group.stop("n0")
        await group.start("n0", peers=told(group, "n0"))
        leader = await group.wait_leader()
        await group.start("n1")

        assert 78 == (await stopped(group.members["n1"])).exit_code
        assert 3 == await leader.ledger.commit(b"goes on")


async def test_settings_older_than_a_membership_change_stop_no_member(open_group):
    async with open_group(4) as group:
        initial_members = told(group, "n0", "n1", "n2")
        await group.start("n0", "n1", "n2", peers=initial_members)
        leader = await group.wait_leader()
        await wait_written_down(group, *initial_members)
        await group.start("n3", join=True, peers=told(group, "n0", "n3"))
        await leader.ledger.add_member("n3", group.peers["n3"])
        for name in initial_members:
            await group.stop(name)
            await group.start(name, peers=initial_members if name != "n2" else group.peers)
        await group.wait_leader()
        await commit_all(await group.wait_leader(), commands(1))

        assert not any(each.ended.is_set() for each in group.members.values())
