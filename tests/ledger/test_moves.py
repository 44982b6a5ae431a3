"""A new member takes another's place, whatever else happens to the group meanwhile."""

import shutil
from functools import partial

import pytest
import trio

from dledger_py.ledger.errors import ChangeRefused
from dledger_py.ledger.membership import moves
from dledger_py.ledger.membership.member_changes import quorum_loss_reason, recently_active_members
from dledger_py.ledger.membership.updater import MembershipUpdater
from dledger_py.raft.membership import decode
from dledger_py.raft.types import Kind
from tests.ledger.member_changes import (
    INITIAL_MEMBERS,
    members_of,
    start_initial_members,
    start_joining,
    wait_voters,
)
from tests.ledger.proposals import commands, commit_all, wait_directory_ids_recorded
from tests.polling import wait_until


async def start_group(group):
    """Return the leader and the names of the two followers. No other member is listening."""
    for name in group.names[3:]:
        group.close_listener(name)
    await start_initial_members(group)
    leader = await group.wait_leader()
    await wait_directory_ids_recorded(group, *INITIAL_MEMBERS)
    return leader, *(name for name in INITIAL_MEMBERS if name != leader.name)


async def wait_finished(group, voters):
    await wait_voters(group, voters, *voters)
    await wait_until(lambda: not any(members_of(group.members[name]).moves for name in voters))
    assert set(voters) == set(members_of(group.members[voters[0]]).names)


def preferred(member, configured=""):
    return moves.preferred_leader(members_of(member), "main", configured)


@pytest.mark.parametrize("old_is", ["alive", "dead", "the leader"])
async def test_a_move_is_one_joint_change(open_group, old_is):
    async with open_group(4) as group:
        leader, follower, _ = await start_group(group)
        old = leader.name if old_is == "the leader" else follower
        await commit_all(leader, commands(5))
        if old_is == "dead":
            await group.stop(old)
        await leader.ledger.moves.start("n3", group.peers["n3"], old)
        await start_joining(group, "n3")
        await wait_finished(group, [name for name in group.names if name != old])
        await group.wait_applied(5, "n3")
        entries = group.members["n3"].ledger.log.read(1, 1 << 20)

    configurations = [decode(entry.payload) for entry in entries if entry.kind == Kind.CONFIG]
    assert {3} == {len(configuration.voters) for configuration in configurations}
    assert 1 == sum(configuration.is_joint for configuration in configurations)


async def test_a_move_says_what_it_waits_for_and_survives_an_election(open_group):
    async with open_group(4) as group:
        leader, old, successor = await start_group(group)
        await leader.ledger.moves.start("n3", group.peers["n3"], old, configured_leader=old)
        await wait_until(lambda: "n3 does not respond at" in leader.ledger.moves.blocked_by)
        await leader.ledger.transfer_leadership(successor)
        assert "" == leader.ledger.moves.blocked_by
        await start_joining(group, "n3")
        await wait_finished(group, [leader.name, successor, "n3"])
        await group.members[successor].ledger.moves.start("n3", group.peers["n3"], old)

        assert "n3" == preferred(leader, configured=old)
        with pytest.raises(ChangeRefused, match="n3 is not waiting"):
            await group.members[successor].ledger.moves.cancel("n3", old)


async def test_of_two_concurrent_moves_one_is_refused_and_the_other_can_be_cancelled(open_group):
    async with open_group(5) as group:
        leader, old, other = await start_group(group)
        control, refusals = leader.ledger.moves, []

        async def start(new, replaced):
            try:
                await control.start(new, group.peers[new], replaced)
            except ChangeRefused as error:
                refusals.append(str(error))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(start, "n3", old)
            nursery.start_soon(start, "n4", other)
        ((new, replaced),) = members_of(leader).moves.items()
        await start(new, replaced)
        await control.prefer(replaced)
        assert new == preferred(leader)
        await control.cancel(new, replaced)

        assert [True] == [f"{new} is taking the place of {replaced}" in text for text in refusals]
        assert (replaced, {}) == (preferred(leader), members_of(leader).moves)
        assert set(INITIAL_MEMBERS) == set(members_of(leader).names)


async def test_removing_the_replaced_voter_leaves_no_extra_voter(open_group):
    async with open_group(4) as group:
        leader, old, other = await start_group(group)
        await leader.ledger.moves.start("n3", group.peers["n3"], old)
        await leader.ledger.remove_member(old)
        await start_joining(group, "n3")

        await wait_finished(group, [leader.name, other, "n3"])


async def test_a_move_ends_with_its_old_member_although_the_new_one_never_starts(open_group):
    async with open_group(4) as group:
        leader, old, _ = await start_group(group)
        await leader.ledger.moves.start("n3", group.peers["n3"], old)
        await leader.ledger.remove_member(old)

        await leader.ledger.add_member(old, group.peers[old])

        assert {} == members_of(leader).moves
        await wait_voters(group, INITIAL_MEMBERS, *INITIAL_MEMBERS)
        assert ("n3",) == members_of(leader).learners


async def test_a_swap_counts_the_new_member_towards_the_majority(open_group):
    async with open_group(4, election_timeout_ms=400) as group:
        leader, old, dead = await start_group(group)
        await group.stop(dead)
        core = leader.ledger.parts.core
        await wait_until(lambda: dead not in recently_active_members(core))
        await leader.ledger.moves.start("n3", group.peers["n3"], old)
        assert "no majority" in quorum_loss_reason(core, old, added=("n3",))
        await start_joining(group, "n3")
        await wait_voters(group, [leader.name, dead, "n3"], leader.name, "n3")

        assert 1 == await (await group.wait_leader()).ledger.commit(b"two of three")


async def test_a_new_directory_is_rejected_until_any_leader_ends_the_replacement(
    open_group, tmp_path, monkeypatch
):
    async def no_change(_updater):
        return None

    async with open_group(3) as group:
        leader, wiped, successor = await start_group(group)
        await commit_all(leader, commands(5))
        old_id = members_of(leader).directory_id_of(wiped)
        await group.stop(wiped)
        shutil.rmtree(tmp_path / wiped)
        await group.start(wiped)

        with monkeypatch.context() as holding:
            holding.setattr(MembershipUpdater, "_next_change", no_change)
            await leader.ledger.replace_member(wiped, group.peers[wiped], only_silent=True)
            await leader.ledger.transfer_leadership(successor)
            members = members_of(group.members[successor])
            assert (wiped,) == members.learners == members.replacements
            assert old_id == members.directory_id_of(wiped)
            assert wiped not in members.voters_at("main")
            assert [] == group.members[wiped].machine.commands

        await wait_voters(group, INITIAL_MEMBERS, *INITIAL_MEMBERS)
        await group.wait_applied(5, wiped)
        assert members_of(group.members[wiped]).own.directory_id == members.directory_id_of(wiped)


async def test_only_the_members_outside_a_move_can_be_replaced(open_group):
    async with open_group(4) as group:
        leader, old, other = await start_group(group)
        await leader.ledger.moves.start("n3", group.peers["n3"], old)

        for name in (old, "n3"):
            with pytest.raises(ChangeRefused, match=f"n3 is taking the place of {old}"):
                await leader.ledger.replace_member(name, group.peers[name])
        await leader.ledger.replace_member(other, group.peers[other])

        await wait_voters(group, INITIAL_MEMBERS, *INITIAL_MEMBERS)
        assert {"n3": old} == members_of(leader).moves


async def test_a_replacement_is_refused_like_a_removal(open_group):
    async with open_group(3, election_timeout_ms=400) as group:
        leader, follower, dead = await start_group(group)
        replace = partial(leader.ledger.replace_member, address=group.peers[follower])
        with pytest.raises(ChangeRefused, match="n7 is not a member"):
            await replace("n7")
        with pytest.raises(ChangeRefused, match="is an active follower"):
            await replace(follower, only_silent=True)
        await group.stop(dead)
        await wait_until(lambda: dead not in recently_active_members(leader.ledger.parts.core))
        with pytest.raises(ChangeRefused, match="no majority"):
            await replace(follower)
