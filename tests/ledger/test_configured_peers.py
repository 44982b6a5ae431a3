"""Members that are configured with different initial members do not form a group."""

import pytest
import trio

from dledger_py.actors import fail_stop_in
from dledger_py.ledger.membership.configured_peers import (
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
from tests.ledger.proposals import commands, commit_all, wait_directory_ids_recorded


def initial_member(node, *names, **addresses):
    defaults = {name: f"{name}:1" for name in (node, *names)}
    return MembershipView(node=node, initial_members={**defaults, **addresses}, members=())


def member(node, *members):
    return MembershipView(node=node, initial_members={}, members=(node, *members))


@pytest.mark.parametrize(
    "first,other,reason",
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
        # The group's membership changed while an initial member was down.
        (initial_member("n1", "n0", "n2"), member("n3", "n1", "n2"), None),
        (member("n0", "n1"), member("n1", "n0", "n2"), None),
        # A joining member or an older version lists no initial members.
        (initial_member("n0"), MembershipView(node="n1", initial_members={}, members=()), None),
    ],
)
def test_initial_member_lists_must_match_unless_the_membership_has_changed(first, other, reason):
    for found in (contradiction(first, other), contradiction(other, first)):
        assert (found is None) == (reason is None)
        assert found is None or is_settings_conflict(found)
    assert reason is None or contradiction(first, other) == f"the settings differ: {reason}"


def test_address_comparison_excludes_the_two_connecting_members():
    first = initial_member("n0", "n1", "n2", n1="x:1", n2="x:2")

    assert {"n2": ("x:2", "n2:1")} == other_addresses(first, initial_member("n1", "n0", "n2"))


def test_hello_has_room_for_many_initial_member_names():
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


def peer_addresses(group, *names):
    return {name: group.peers[name] for name in names}


async def stopped(member):
    with trio.fail_after(20):
        await member.ended.wait()
    return fail_stop_in(member.error)


async def test_members_with_different_initial_members_in_their_settings_both_stop(open_group):
    async with open_group(3) as group:
        await group.start("n0")
        await group.start("n1", peers=peer_addresses(group, "n0", "n1"))

        for name in ("n0", "n1"):
            error = await stopped(group.members[name])
            assert 78 == error.exit_code
            assert "n1 is configured with the members n0, n1" in str(error)
            assert "n0 is configured with the members n0, n1, n2" in str(error)
            assert [] == group.members[name].machine.commands


async def test_single_member_group_listed_by_another_member_stops_and_stays_down(
    open_group, tmp_path
):
    async with open_group(3) as group:
        await group.start("n1", peers=peer_addresses(group, "n1"))
        await group.wait_leader()
        await group.start("n0")
        assert 78 == (await stopped(group.members["n0"])).exit_code
        first = await stopped(group.members["n1"])
        await group.start("n1", peers=peer_addresses(group, "n1"))
        again = await stopped(group.members["n1"])

        assert 78 == first.exit_code == again.exit_code
        assert str(tmp_path / "n1" / REFUSAL_NAME) in str(first)
        assert str(first) == str(again)
        assert not (tmp_path / "n0" / REFUSAL_NAME).exists()


async def test_previously_used_single_member_group_survives_the_misconfiguration(open_group):
    async with open_group(2) as group:
        await group.start("n0", peers=peer_addresses(group, "n0"))
        await commit_all(await group.wait_leader(), commands(2))
        await group.stop("n0")
        await group.start("n0", peers=peer_addresses(group, "n0"))
        leader = await group.wait_leader()
        await group.start("n1")

        assert 78 == (await stopped(group.members["n1"])).exit_code
        assert 3 == await leader.ledger.commit(b"goes on")


async def test_settings_older_than_a_membership_change_do_not_stop_any_member(open_group):
    async with open_group(4) as group:
        initial_members = peer_addresses(group, "n0", "n1", "n2")
        await group.start("n0", "n1", "n2", peers=initial_members)
        leader = await group.wait_leader()
        await wait_directory_ids_recorded(group, *initial_members)
        await group.start("n3", join=True, peers=peer_addresses(group, "n0", "n3"))
        await leader.ledger.add_member("n3", group.peers["n3"])
        for name in initial_members:
            await group.stop(name)
            await group.start(name, peers=initial_members if name != "n2" else group.peers)
        await group.wait_leader()
        await commit_all(await group.wait_leader(), commands(1))

        assert not any(running.ended.is_set() for running in group.members.values())
