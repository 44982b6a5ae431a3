"""Tests for members that are added, removed, moved, or restarted with an empty data directory."""

import shutil

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dledger_py.ledger.errors import ChangeRefused, Indefinite, NotLeader
from dledger_py.ledger.membership.member_changes import commit_change, recently_active_members
from tests.ledger.member_changes import (
    INITIAL_MEMBERS,
    initial_members,
    members_of,
    start_initial_members,
    start_joining,
    wait_voters,
)
from tests.ledger.proposals import commands, commit_all, wait_directory_ids_recorded
from tests.polling import wait_next_poll, wait_until


async def test_initial_members_are_recorded_together_and_only_once(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        await wait_directory_ids_recorded(group, *INITIAL_MEMBERS)
        before = leader.ledger.statistics().raft.last_index
        await commit_all(leader, commands(3))
        await wait_all_tasks_blocked()

        assert before + 3 == leader.ledger.statistics().raft.last_index
        for name in INITIAL_MEMBERS:
            views = members_of(group.members[name]).views()
            assert [(view.name, view.role, view.address) for view in views] == [
                (other, "voter", group.peers[other]) for other in INITIAL_MEMBERS
            ]


async def test_a_group_of_one_writes_no_details(open_group):
    async with open_group(1) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(1))
        await wait_all_tasks_blocked()

        assert not members_of(leader).completed


async def test_concurrent_membership_changes_wait_for_each_other(open_group):
    async with open_group(5) as group:
        await start_initial_members(group)
        leader = await group.wait_leader()
        await start_joining(group, "n3")
        await start_joining(group, "n4")
        async with trio.open_nursery() as nursery:
            for name in ("n3", "n4"):
                nursery.start_soon(leader.ledger.add_member, name, group.peers[name])
        await wait_voters(group, group.names, *group.names)

        assert 1 == await leader.ledger.commit(b"five of them")


async def test_new_member_receives_the_log_and_becomes_a_voter(open_group):
    async with open_group(4) as group:
        await start_initial_members(group)
        leader = await group.wait_leader()
        await commit_all(leader, commands(20))
        await start_joining(group, "n3")
        await leader.ledger.add_member("n3", group.peers["n3"])
        await commit_all(leader, commands(20, first=20))
        await wait_voters(group, group.names, *group.names)
        await group.wait_applied(40)

        assert commands(40) == group.members["n3"].machine.commands
        assert (group.peers["n3"],) == members_of(group.members["n1"]).addresses_of("n3")
        # The quorum is three of four, and it must include the new member.
        await group.stop(next(name for name in INITIAL_MEMBERS if name != leader.name))
        assert 41 == await leader.ledger.commit(b"counted")


async def test_a_group_of_one_becomes_a_group_of_two(open_group):
    async with open_group(2) as group:
        await group.start("n0", peers={"n0": group.peers["n0"]})
        leader = await group.wait_leader()
        await commit_all(leader, commands(5))
        await start_alongside(group, "n1")
        await leader.ledger.add_member("n1", group.peers["n1"])
        await wait_voters(group, group.names, *group.names)
        await group.stop("n0")
        await group.stop("n1")
        await group.start("n0", peers={"n0": group.peers["n0"]})
        await start_alongside(group, "n1")
        leader = await group.wait_leader()

        assert 6 == await leader.ledger.commit(b"both")


async def test_learner_served_from_disk_becomes_a_voter_without_further_writes(
    open_group,
):
    async with open_group(2) as group:
        await group.start("n0", peers={"n0": group.peers["n0"]})
        leader = await group.wait_leader()
        await commit_all(leader, commands(5))
        await leader.ledger.commit(b"x")
        await group.stop("n0")
        # After the restart, n0 has no entries in memory.
        await group.start("n0", peers={"n0": group.peers["n0"]})
        leader = await group.wait_leader()
        # The leader will have only the newest entries in memory.
        await leader.ledger.add_member("n1", group.peers["n1"])
        await start_alongside(group, "n1")
        await wait_voters(group, group.names, *group.names)


async def start_alongside(group, name):
    await group.start(name, join=True, peers=dict(group.peers))


async def test_all_members_know_the_membership_after_a_restart(open_group):
    async with open_group(4) as group:
        await start_initial_members(group)
        leader = await group.wait_leader()
        await start_joining(group, "n3")
        await leader.ledger.add_member("n3", group.peers["n3"])
        await wait_voters(group, group.names, *group.names)
        await group.wait_applied(0)
        for name in group.names:
            await group.stop(name)
        await start_initial_members(group, "n0", "n1")
        await start_joining(group, "n3")
        leader = await group.wait_leader()

        assert 1 == await leader.ledger.commit(b"three of four")
        assert set(group.names) == set(members_of(leader).voters)


async def test_permanent_learner_receives_the_log_but_never_becomes_a_voter(open_group):
    async with open_group(4, election_timeout_ms=400) as group:
        await start_initial_members(group)
        leader = await group.wait_leader()
        await start_joining(group, "n3")
        await leader.ledger.add_member("n3", group.peers["n3"], stays_learner=True)
        await commit_all(leader, commands(10))
        await group.wait_applied(10)
        await wait_directory_ids_recorded(group, "n3")

        assert ("n3",) == members_of(leader).learners
        for name in INITIAL_MEMBERS:
            if name != leader.name:
                await group.stop(name)
        with pytest.raises(Indefinite):  # The leader steps down because it has no majority.
            await leader.ledger.commit(b"one of three")


async def test_removed_leader_transfers_leadership_and_does_not_disrupt_the_group(open_group):
    async with open_group(3, election_timeout_ms=400) as group:
        await group.start()
        first = await group.wait_leader()
        await commit_all(first, commands(5))
        rest = [name for name in INITIAL_MEMBERS if name != first.name]
        await first.ledger.remove_member(first.name)
        second = await group.wait_leader(but=first.name)
        await wait_voters(group, rest, *rest)
        term = second.ledger.view.term
        await group.stop(first.name)
        await group.start(first.name)
        timeout_s = 2 * first.ledger.config.election_timeout_ms / 1000
        # This is long enough for the removed member to campaign.
        with trio.move_on_after(timeout_s):
            await trio.sleep_forever()

        assert 6 == await second.ledger.commit(b"undisturbed")
        assert (term, "leader") == (second.ledger.view.term, second.ledger.view.role)
        with pytest.raises(NotLeader):
            await group.members[first.name].ledger.commit(b"not by this one")


async def test_a_follower_cannot_change_the_members(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        follower = group.follower()

        with pytest.raises(NotLeader):
            await follower.ledger.remove_member(leader.name)
        with pytest.raises(NotLeader):
            await follower.ledger.add_member("n7", "127.0.0.1:1")


async def test_invalid_membership_changes_are_rejected_with_a_reason(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        await wait_directory_ids_recorded(group, *INITIAL_MEMBERS)

        with pytest.raises(ChangeRefused, match="n1 is already a member"):
            await leader.ledger.add_member("n1", "127.0.0.1:1")
        with pytest.raises(ChangeRefused, match="n7 is not a member"):
            await leader.ledger.remove_member("n7")
        with pytest.raises(ValueError, match="host:port"):
            await leader.ledger.add_member("n7", "nowhere")


async def test_removal_that_would_leave_no_reachable_majority_is_rejected(open_group):
    async with open_group(3, election_timeout_ms=400) as group:
        await group.start()
        leader = await group.wait_leader()
        await wait_directory_ids_recorded(group, *INITIAL_MEMBERS)
        gone, running = (name for name in INITIAL_MEMBERS if name != leader.name)
        await group.stop(gone)
        await wait_until(lambda: gone not in recently_active_members(leader.ledger.parts.core))

        with pytest.raises(ChangeRefused, match=f"no majority, because {gone} cannot be reached"):
            await leader.ledger.remove_member(running)
        await leader.ledger.remove_member(gone)
        assert {leader.name, running} == set(members_of(leader).voters)


async def test_member_that_still_has_its_data_directory_is_not_replaced(open_group):
    async with open_group(3, election_timeout_ms=400) as group:
        await group.start()
        leader = await group.wait_leader()
        await wait_directory_ids_recorded(group, *INITIAL_MEMBERS)
        await group.wait_heard()
        gone, running = (name for name in INITIAL_MEMBERS if name != leader.name)

        with pytest.raises(
            ChangeRefused, match=f"{running} is an active follower and still has its data"
        ):
            await leader.ledger.remove_member(running, only_silent=True)
        with pytest.raises(ChangeRefused, match=f"{leader.name} is the leader"):
            await leader.ledger.remove_member(leader.name, only_silent=True)
        await group.stop(gone)
        await leader.ledger.remove_member(gone, only_silent=True)

        assert {leader.name, running} == set(members_of(leader).voters)


async def test_member_that_pauses_briefly_is_not_considered_silent(open_group, monkeypatch):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        await wait_directory_ids_recorded(group, *INITIAL_MEMBERS)
        await group.wait_heard()
        running = next(name for name in INITIAL_MEMBERS if name != leader.name)
        moments = []

        def held_up(core):
            moments.append(recently_active_members(core))
            return [peer for peer in moments[-1] if peer != running or len(moments) > 1]

        monkeypatch.setattr("dledger_py.ledger.ledger.recently_active_members", held_up)
        with pytest.raises(ChangeRefused, match=f"{running} is an active follower"):
            await leader.ledger.remove_member(running, only_silent=True)


@pytest.mark.parametrize("before", ["recorded", "unrecorded", "removed"])
async def test_a_waiting_removal_spares_a_member_that_was_added_again(
    open_group, monkeypatch, before
):
    """A tool repeats a removal that has timed out, and the first request may finish last."""
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        await wait_directory_ids_recorded(group, *INITIAL_MEMBERS)
        await group.wait_heard()
        lost = next(name for name in INITIAL_MEMBERS if name != leader.name)
        await group.stop(lost)
        if before != "recorded":
            await leader.ledger.remove_member(lost)
        if before == "unrecorded":
            await leader.ledger.add_member(lost, group.peers[lost])

        async def replace_meanwhile(driver, plan):
            monkeypatch.setattr("dledger_py.ledger.ledger.commit_change", commit_change)
            if before != "removed":
                await leader.ledger.remove_member(lost)
            await leader.ledger.add_member(lost, group.peers[lost])
            await commit_change(driver, plan)

        monkeypatch.setattr("dledger_py.ledger.ledger.commit_change", replace_meanwhile)
        with pytest.raises(ChangeRefused, match=f"{lost} was added after"):
            await leader.ledger.remove_member(lost)
        assert lost in leader.ledger.members.names


async def test_a_new_leader_does_not_count_on_members_it_has_not_heard_from(open_group):
    async with open_group(3, election_timeout_ms=400) as group:
        await group.start()
        first = await group.wait_leader()
        await wait_directory_ids_recorded(group, *INITIAL_MEMBERS)
        await group.stop(first.name)
        second = await group.wait_leader(but=first.name)
        (third,) = (name for name in INITIAL_MEMBERS if name not in (first.name, second.name))

        with pytest.raises(
            ChangeRefused, match=f"no majority, because {first.name} cannot be reached"
        ):
            await second.ledger.remove_member(third)


async def test_member_with_a_wiped_directory_is_rejected_and_rejoins_as_a_new_member(
    open_group, tmp_path, capsys
):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(10))
        await wait_directory_ids_recorded(group, *INITIAL_MEMBERS)
        wiped = group.follower().name
        await group.stop(wiped)
        shutil.rmtree(tmp_path / wiped)
        await group.start(wiped)
        output = ""
        while "member.folder_unknown" not in output or "peer.refused" not in output:
            await wait_next_poll()
            output += capsys.readouterr().out
        assert f"replaceMember -m {wiped}" in output
        assert "a different data directory" in output
        assert [] == group.members[wiped].machine.commands

        await leader.ledger.remove_member(wiped)
        await leader.ledger.add_member(wiped, group.peers[wiped])
        await wait_voters(group, INITIAL_MEMBERS, *INITIAL_MEMBERS)
        await group.wait_applied(10)
        assert commands(10) == group.members[wiped].machine.commands


@pytest.mark.parametrize("restarted", [True, False], ids=["restarted", "connected"])
async def test_member_that_was_down_while_the_leader_was_replaced_follows_the_new_leader(
    open_group, tmp_path, restarted
):
    """This member's log records a different data directory for the leader.

    Only the leader could send the entry that corrects the record.
    """
    async with open_group(5, election_timeout_ms=400) as group:
        await group.start()
        leader = await group.wait_leader()
        await wait_directory_ids_recorded(group, *group.names)
        await group.wait_heard()
        behind, wiped, *_ = (name for name in group.names if name != leader.name)
        if restarted:
            await group.stop(behind)
        else:  # The member rejects the leader, and there is no other leader.
            cut(group.members[behind], leader.name)
        await group.stop(wiped)
        shutil.rmtree(tmp_path / wiped)
        await leader.ledger.remove_member(wiped)
        await group.start(wiped)
        await leader.ledger.add_member(wiped, group.peers[wiped])
        running = [name for name in group.names if name != behind]
        await wait_voters(group, group.names, *running)
        await wait_directory_ids_recorded(group, *running)
        await commit_all(leader, commands(5))
        await group.wait_applied(5, *running)
        await leader.ledger.transfer_leadership(wiped)
        if restarted:
            await group.start(behind)
        await group.wait_applied(5)

        assert wiped == group.members[behind].ledger.view.leader


def cut(member, other):
    """Drop all frames that `member` receives from `other`."""
    driver = member.ledger.parts.driver
    receive = driver.receive

    def receive_from(peer, frames):
        if peer != other:
            receive(peer, frames)

    driver.receive = receive_from


async def test_member_with_a_wiped_directory_does_not_elect_a_leader_with_a_shorter_log(
    open_group, tmp_path
):
    """The member acknowledged an entry that only it and one absent member had.

    With an empty log, it would otherwise vote for the third member.
    """
    async with open_group(3, election_timeout_ms=400) as group:
        await group.start()
        leader = await group.wait_leader()
        await wait_directory_ids_recorded(group, *INITIAL_MEMBERS)
        behind, wiped = (name for name in INITIAL_MEMBERS if name != leader.name)
        await group.stop(behind)
        await commit_all(leader, commands(10))
        await group.stop(leader.name)
        await group.stop(wiped)
        shutil.rmtree(tmp_path / wiped)
        await group.start(behind, wiped)
        with trio.move_on_after(5 * leader.ledger.config.election_timeout_ms / 1000):
            await group.wait_leader()
            raise AssertionError("a member that lacks acknowledged entries leads")
        await group.start(leader.name)
        back = await group.wait_leader()

        assert leader.name == back.name
        assert 11 == await back.ledger.commit(b"nothing is lost")


async def test_a_member_without_a_vote_neither_elects_nor_is_elected(open_group):
    async with open_group(3, election_timeout_ms=400) as group:
        await group.start()
        leader = await group.wait_leader()
        await wait_directory_ids_recorded(group, *INITIAL_MEMBERS)
        await group.wait_heard()  # No later hello will report that its directory id is known.
        without = group.follower()
        members_of(without)._admitted = False
        members_of(without)._details.pop(
            without.name
        )  # Pretend that its directory id was never recorded.
        without.ledger.parts.driver._update_electability()
        await group.stop(leader.name)
        with trio.move_on_after(5 * leader.ledger.config.election_timeout_ms / 1000):
            await group.wait_leader(but=leader.name)
            raise AssertionError("a leader without a majority of votes")

        members_of(without)._admitted = True
        without.ledger.parts.driver._update_electability()
        await group.wait_leader(but=leader.name)


async def test_moved_member_is_reached_at_the_address_in_the_log(open_group):
    async with open_group(4) as group:
        await group.start("n0", "n1", "n2", peers=initial_members(group))
        leader = await group.wait_leader()
        await wait_directory_ids_recorded(group, *INITIAL_MEMBERS)
        moved = group.follower().name
        await group.stop(moved)
        peers = {**initial_members(group), moved: group.peers["n3"]}  # The address of n3 is unused.
        group._sockets["n3"].close()
        await group.start(moved, peers=peers)
        await group.wait_leader()

        def known():
            found = members_of(leader).addresses_of(moved)
            return found == (group.peers[moved], group.peers["n3"])

        await wait_until(known)
        await commit_all(leader, commands(5))
        await group.wait_applied(5, moved)


async def test_members_killed_before_the_details_are_written_elect_a_leader(open_group):
    async with open_group(3) as group:
        await group.start("n0", "n1")
        leader = await group.wait_leader()
        await commit_all(leader, commands(2))
        assert not members_of(leader).completed
        await group.stop("n0")
        await group.stop("n1")
        await group.start("n1", "n2")
        await group.wait_leader()
        await group.wait_applied(2, "n1", "n2")


async def test_announcing_a_member_before_details_are_recorded_does_not_depose_the_leader(
    open_group,
):
    async with open_group(4) as group:
        await start_initial_members(group, "n0", "n1")  # The leader waits for the third member.
        leader = await group.wait_leader()
        await leader.ledger.add_member("n3", group.peers["n3"])
        await commit_all(leader, commands(3))
        await start_initial_members(group, "n2")
        await start_joining(group, "n3")
        await wait_voters(group, group.names, *group.names)

        assert "leader" == leader.ledger.view.role


async def test_member_that_is_re_added_while_running_reports_its_details_again(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        await wait_directory_ids_recorded(group, *INITIAL_MEMBERS)
        back = group.follower().name
        await leader.ledger.remove_member(back)
        await leader.ledger.add_member(back, group.peers[back])
        await wait_voters(group, INITIAL_MEMBERS, *INITIAL_MEMBERS)

        assert "leader" == leader.ledger.view.role


async def test_a_change_is_on_a_majority_of_disks_even_with_asynchronous_flush(open_group):
    async with open_group(3, flush="async") as group:
        await group.start()
        leader = await group.wait_leader()
        await wait_directory_ids_recorded(group, *INITIAL_MEMBERS)
        await group.wait_heard()

        await leader.ledger.remove_member(group.follower().name)

        index, _ = leader.ledger.parts.driver.committed_configuration
        logs = [group.members[name].ledger.log for name in members_of(leader).voters]
        assert [True, True] == [log.durable_index >= index for log in logs]
