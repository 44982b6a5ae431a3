"""Tests for three ledgers in one process, with the real Raft core, storage, sockets and actors."""

import threading
from types import SimpleNamespace

import pytest
import trio

from chaos.doubles.fault_injection import FaultyFiles
from dledger_py.actors import FailStop, fail_stop_in
from dledger_py.ledger import Busy, Indefinite, LedgerError, NotLeader, TooLarge, TransferFailed
from dledger_py.ledger.peers.peer_frames import Hello, encode_hello
from dledger_py.storage import Identity, recover
from tests.ledger.observations import closed_by_the_other_side
from tests.ledger.proposals import commands, commit_all, wait_directory_ids_recorded
from tests.polling import wait_until

POISON = b"poison"
"""A command that makes the test state machine fail."""


async def test_group_elects_a_leader_and_all_members_apply_the_same_commands(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        replies = await commit_all(leader, commands(20))
        await group.wait_applied(20)

        assert list(range(1, 21)) == replies
        first = group.members["n0"].machine
        assert 20 == len(first.performed)
        for member in group.members.values():
            assert commands(20) == member.machine.commands
            assert first.positions == member.machine.positions
            assert first.performed == member.machine.performed


async def test_log_files_are_identical_on_every_member(open_group, tmp_path):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(5))
        await group.wait_applied(5)
        ends = {member.ledger.log.end_position for member in group.members.values()}
        logs = {
            bytes(member.ledger.log.read_bytes(0, member.ledger.committed_position))
            for member in group.members.values()
        }
        position = leader.machine.positions[3]
        body = leader.ledger.log.read_bytes(position, len(b"command 3"))

    assert 1 == len(ends) == len(logs)
    assert b"command 3" == body


async def test_single_member_group_elects_itself(open_group):
    async with open_group(1) as group:
        await group.start()
        leader = await group.wait_leader()

        assert 1 == await leader.ledger.commit(b"alone")
        await leader.ledger.read_barrier()


async def test_proposals_from_one_iteration_complete_in_order_and_never_synchronously(
    open_group,
):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        replies = []
        iterations = []
        leader.ledger.after_turn(lambda: iterations.append(len(replies)))
        done = trio.Event()

        def complete(reply):
            replies.append(reply)
            if len(replies) == 300:
                done.set()

        for payload in commands(300):
            leader.ledger.propose(payload, complete)
            assert [] == replies
        await done.wait()
        await group.wait_until(lambda: iterations and iterations[-1] == 300)

        assert list(range(1, 301)) == replies
        assert len(iterations) < 300  # Replies from the same iteration share one call.


async def test_after_turn_also_runs_after_non_command_entries(open_group):
    """There are no replies and no effects, but the applied index has changed."""
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        seen = {}
        for name, member in group.members.items():
            member.ledger.after_turn(
                lambda name=name, ledger=member.ledger: seen.update({name: ledger.applied_index})
            )
        # The next leader's first entry has at least this index.
        first = leader.ledger.applied_index + 1
        await leader.ledger.transfer_leadership(group.follower().name)
        await group.wait_until(lambda: all(seen.get(name, 0) >= first for name in group.names))

        assert [] == [m.machine.commands for m in group.members.values() if m.machine.commands]


async def test_completion_callback_may_propose_again_immediately(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        replies = []
        done = trio.Event()

        def again(reply):
            replies.append(reply)
            if len(replies) < 50:
                leader.ledger.propose(b"again", again)
            else:
                done.set()

        leader.ledger.propose(b"first", again)
        await done.wait()

        assert list(range(1, 51)) == replies


async def test_dead_leader_is_detected_by_closed_connections_before_any_timeout(open_group):
    # Only a closed connection can depose this leader before the test times out.
    async with open_group(3, election_timeout_ms=60_000, heartbeat_ms=100) as group:
        await group.start()
        first = group.members["n0"]
        await group.wait_connected()
        first.ledger.parts.core.timer.timeout = 1  # Campaign at the next tick.
        leader = await group.wait_leader()
        await commit_all(leader, commands(3))
        await group.stop(leader.name)
        follower = await group.wait_leader(but=leader.name)
        await commit_all(follower, commands(3, first=3))
        survivors = [name for name in group.names if name != leader.name]
        await group.wait_applied(6, *survivors)

        for name in survivors:
            assert commands(6) == group.members[name].machine.commands


async def test_restarted_member_keeps_its_log_and_catches_up(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(10))
        name = group.follower().name
        await group.stop(name)
        await commit_all(leader, commands(10, first=10))
        await group.start(name)
        await group.wait_applied(20)

        assert commands(20) == group.members[name].machine.commands
        assert leader.machine.positions == group.members[name].machine.positions


async def test_a_returning_member_is_not_current_before_it_has_caught_up(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(10))
        name = group.follower().name
        await group.stop(name)
        await commit_all(leader, commands(10, first=10))
        member = group.make(name)
        seen = [(member.ledger.current, 0)]
        member.ledger.after_turn(
            lambda: seen.append((member.ledger.current, len(member.machine.commands)))
        )
        await group.nursery.start(member.run)
        await group.wait_applied(20, name)
        await member.ledger.wait_current()

        assert (False, 0) == seen[0]
        assert [] == [entry for entry in seen if entry[0] and entry[1] < 20]
        assert leader.ledger.current


async def test_after_a_cold_start_no_member_is_current_before_the_new_term_has_begun(open_group):
    """A newly elected leader does not yet know which entries are committed."""
    async with open_group(3) as group:
        await group.start()
        await commit_all(await group.wait_leader(), commands(10))
        for name in group.names:
            # Stop all members together, so that nothing is written in between.
            group.members[name].scope.cancel()
        for name in group.names:
            await group.members[name].ended.wait()
        too_early: list[tuple[str, int]] = []
        for name in group.names:
            member = group.make(name)

            def look(member=member) -> None:
                if member.ledger.current and len(member.machine.commands) < 10:
                    too_early.append((member.name, len(member.machine.commands)))

            member.ledger.after_turn(look)
            member.ledger.on_role_change(lambda _view, look=look: look())
            await group.nursery.start(member.run)
        leader = await group.wait_leader()
        await leader.ledger.commit(b"after")
        await group.wait_applied(11)

        assert [] == too_early
        assert all(member.ledger.current for member in group.members.values())


async def test_a_whole_group_restarts_with_everything_it_acknowledged(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(25))
        for name in group.names:
            await group.stop(name)
        await group.start()
        leader = await group.wait_leader()
        reply = await leader.ledger.commit(b"after")
        await group.wait_applied(26)

        assert 26 == reply
        for member in group.members.values():
            assert [*commands(25), b"after"] == member.machine.commands


async def test_entries_committed_before_a_clean_shutdown_are_replayed_without_peers(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(10))
        await group.wait_applied(10)
        for name in group.names:
            await group.stop(name)
        await group.start("n1")
        await group.members["n1"].ledger.wait_replayed()

        assert commands(10) == group.members["n1"].machine.commands


async def test_commit_index_is_persisted_under_load(open_group, monkeypatch, tmp_path):
    monkeypatch.setattr("dledger_py.ledger.persistence.log_writer.COMMIT_HINT_INTERVAL_S", 0.0)
    disks = {}

    def files(name):
        return disks.setdefault(name, FaultyFiles(seed=name))

    async with open_group(1, files=files) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(20))
        # Copy the disk in its current state, without a clean shutdown.
        disk = disks["n0"].copy("killed")
    identity = Identity(cluster="dledger", group="broker-a", member="n0")
    recovered = recover(disk, str(tmp_path / "n0"), identity)

    assert 18 <= recovered.hard_state.commit <= 21
    recovered.close()


async def test_commit_index_is_persisted_when_the_group_becomes_idle(open_group, monkeypatch):
    monkeypatch.setattr("dledger_py.ledger.persistence.log_writer.COMMIT_HINT_INTERVAL_S", 0.3)
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        # After this, the group appends no entries by itself.
        await wait_directory_ids_recorded(group, *group.names)

        def all_written():
            last = leader.ledger.statistics().raft.last_index
            writers = [member.ledger.parts.writer for member in group.members.values()]
            return all(writer._hard_state.load().commit == last for writer in writers)

        for _iteration in range(2):  # The second iteration runs before a commit hint is due.
            await commit_all(leader, commands(1))
            while not all_written():
                await trio.lowlevel.checkpoint()


async def test_lagging_follower_is_served_from_disk(open_group):
    settings = {"tail_max_bytes": 4 << 10, "append_max_bytes": 2 << 10}
    async with open_group(3, **settings) as group:
        await group.start()
        leader = await group.wait_leader()
        name = group.follower().name
        await group.stop(name)
        payloads = [b"%04d" % number + bytes(1000) for number in range(60)]
        await commit_all(leader, payloads)
        tail = leader.ledger.parts.tail
        await group.start(name)
        await group.wait_applied(60)

        assert tail.first_index > 30  # The first entries cannot have come from memory.
        assert payloads == group.members[name].machine.commands


async def test_entries_evicted_from_the_tail_before_the_core_trims_are_read_immediately(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        name = group.follower().name
        await group.stop(name)
        leader.ledger.parts.tail._max_bytes = 3000
        payloads = [b"%04d" % number + bytes(1000) for number in range(200)]
        await commit_all(leader, payloads)
        await group.start(name)
        await group.wait_applied(200)

        assert leader.ledger.parts.tail.first_index > 190
        assert leader.ledger.statistics().raft.tail_bytes > 200_000
        assert payloads == group.members[name].machine.commands


async def test_disk_read_is_retried_when_the_reader_is_behind(open_group, monkeypatch):
    settings = {"tail_max_bytes": 4 << 10, "append_max_bytes": 2 << 10}
    async with open_group(3, **settings) as group:
        await group.start()
        leader = await group.wait_leader()
        name = group.follower().name
        await group.stop(name)
        payloads = [b"%04d" % number + bytes(1000) for number in range(60)]
        await commit_all(leader, payloads)
        driver = leader.ledger.parts.driver
        reader = driver._entry_reader
        refusals = []

        def refuse_twice(request):
            if len(refusals) < 2:
                refusals.append(request)
                raise trio.WouldBlock
            reader.tell_nowait(request)

        monkeypatch.setattr(driver, "_entry_reader", SimpleNamespace(tell_nowait=refuse_twice))
        await group.start(name)
        await group.wait_applied(60)

        assert 2 == len(refusals)
        assert payloads == group.members[name].machine.commands


async def test_long_replay_yields_to_the_event_loop(open_group, monkeypatch):
    async with open_group(1) as group:
        await group.start()
        leader = await group.wait_leader()
        done = []
        for payload in commands(400):
            leader.ledger.propose(payload, done.append)
        await group.wait_until(lambda: len(done) == 400)
        await group.stop("n0")
        monkeypatch.setattr("dledger_py.ledger.consensus.applier.SLICE_S", 0.0)
        member = group.make("n0")
        seen = set()

        async def look():
            while len(member.machine.commands) < 400:
                seen.add(len(member.machine.commands))
                await trio.lowlevel.checkpoint()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(look)
            await group.nursery.start(member.run)
            await member.ledger.wait_replayed()
            await group.wait_applied(400)

        assert len(seen) > 100
        assert commands(400) == member.machine.commands


async def test_follower_rejects_proposals_and_names_the_leader(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        follower = group.follower()
        await group.wait_until(lambda: follower.ledger.view.leader == leader.name)

        with pytest.raises(NotLeader) as refusal:
            await follower.ledger.commit(b"elsewhere, please")
        assert leader.name == refusal.value.leader
        with pytest.raises(NotLeader):
            await follower.ledger.read_barrier()


async def test_ledger_that_is_not_open_rejects_proposals_with_a_definite_error(open_group):
    async with open_group(3) as group:
        member = group.make("n0")

        with pytest.raises(NotLeader):
            await member.ledger.commit(b"too early")


async def test_oversized_payload_is_rejected_after_the_call_returns(open_group):
    """This lets a caller that counts its pending calls count this call before it fails."""
    async with open_group(1) as group:
        await group.start()
        leader = await group.wait_leader()
        errors: list[object] = []
        leader.ledger.propose(bytes(9 << 20), errors.append)

        assert [] == errors
        with pytest.raises(ValueError, match=r"9437184 bytes \(the limit is 8388608\)"):
            await leader.ledger.commit(bytes(9 << 20))
        assert [TooLarge] == [type(error) for error in errors]
        await leader.ledger.commit(b"and it goes on")


async def test_leader_that_loses_its_quorum_fails_proposals_as_indefinite(open_group):
    async with open_group(3, election_timeout_ms=400) as group:
        await group.start()
        leader = await group.wait_leader()
        for name in group.names:
            if name != leader.name:
                await group.stop(name)

        with pytest.raises(Indefinite):
            await leader.ledger.commit(b"who knows")
        assert "leader" != leader.ledger.view.role
        with pytest.raises(NotLeader):
            await leader.ledger.commit(b"not here")


async def test_a_stopping_ledger_completes_all_waiting_callers(open_group):
    async with open_group(3, election_timeout_ms=1500, heartbeat_ms=100) as group:
        await group.start("n0", "n1")
        leader = await group.wait_leader()
        other = "n1" if leader.name == "n0" else "n0"
        await group.stop(other)
        results = []
        leader.ledger.propose(b"waits", results.append)
        leader.ledger.read_barrier_nowait(results.append)
        await group.stop(leader.name)

        assert [Indefinite, NotLeader] == [type(result) for result in results]


async def test_proposals_over_the_limit_are_rejected_as_busy(open_group):
    async with open_group(3, uncommitted_max_bytes=10_000) as group:
        await group.start()
        leader = await group.wait_leader()
        results = []
        for _ in range(4):
            leader.ledger.propose(bytes(4000), results.append)
        await group.wait_until(lambda: len(results) == 4)

        assert [1, 2] == sorted(result for result in results if isinstance(result, int))
        assert [Busy, Busy] == [type(r) for r in results if isinstance(r, LedgerError)]
        assert 3 == await leader.ledger.commit(bytes(4000))


async def test_read_barrier_completes_asynchronously_and_sees_acknowledged_writes(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(3))
        seen = []
        done = trio.Event()

        def passed(error):
            seen.append((error, leader.machine.commands[:]))
            done.set()

        leader.ledger.read_barrier_nowait(passed)
        assert [] == seen
        await done.wait()

        assert [(None, commands(3))] == seen


async def test_disk_failure_stops_only_the_affected_member(open_group):
    disks = {}

    def files(name):
        return disks.setdefault(name, FaultyFiles(seed=name))

    async with open_group(3, files=files) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(3))
        victim = group.follower()
        disks[victim.name].fail("fdatasync", 5)
        await commit_all(leader, commands(3, first=3))
        with trio.fail_after(20):
            await victim.ended.wait()

        stop = fail_stop_in(victim.error)
        assert isinstance(stop, FailStop)
        assert "errno 5" in str(stop)
        assert 7 == await leader.ledger.commit(b"the others go on")


async def test_a_leader_whose_disk_fails_is_replaced(open_group):
    disks = {}

    def files(name):
        return disks.setdefault(name, FaultyFiles(seed=name))

    async with open_group(3, files=files) as group:
        await group.start()
        leader = await group.wait_leader()
        disks[leader.name].fail("fdatasync", 28)
        result = []
        leader.ledger.propose(b"may or may not", result.append)
        successor = await group.wait_leader(but=leader.name)
        await leader.ended.wait()

        assert fail_stop_in(leader.error) is not None
        assert isinstance(result[0], Indefinite)
        await successor.ledger.commit(b"goes on")


class HangingFiles(FaultyFiles):
    """A disk whose syncs hang until they are released."""

    def __init__(self, seed):
        super().__init__(seed=seed)
        self.free = threading.Event()
        self.free.set()

    def _operation(self, operation, path):
        if operation == "fdatasync":
            self.free.wait()
        super()._operation(operation, path)


async def test_leader_whose_disk_hangs_steps_down_and_rejoins_as_a_follower(open_group):
    disks = {}

    def files(name):
        return disks.setdefault(name, HangingFiles(name))

    async with open_group(3, election_timeout_ms=400, files=files) as group:
        await group.start()
        leader = await group.wait_leader()
        disks[leader.name].free.clear()
        try:
            results = []
            leader.ledger.propose(b"on two disks of three", results.append)
            successor = await group.wait_leader(but=leader.name)
            await successor.ledger.commit(b"goes on")
        finally:
            disks[leader.name].free.set()
        await group.wait_applied(len(successor.machine.commands))

        assert [1] == results  # The entry was on two of the three disks, so it was committed.
        assert successor.machine.commands == leader.machine.commands


async def test_leadership_transfer_loses_no_entries(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(10))
        to = leader.ledger.best_successor()
        assert to is not None
        await leader.ledger.transfer_leadership(to)
        successor = await group.wait_leader()

        assert to == successor.name
        assert 11 == await successor.ledger.commit(b"after")
        assert leader.ledger.best_successor() is None
        with pytest.raises(NotLeader):
            await leader.ledger.transfer_leadership(to)


async def test_leader_resumes_after_a_transfer_to_a_dead_member(open_group):
    async with open_group(3, election_timeout_ms=400) as group:
        await group.start()
        leader = await group.wait_leader()
        dead = group.follower().name
        await group.stop(dead)
        with pytest.raises(TransferFailed, match=dead):
            await leader.ledger.transfer_leadership(dead)

        assert 1 == await leader.ledger.commit(b"still here")


async def test_ineligible_leader_steps_down_and_does_not_campaign_again(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        leader.ledger.set_electable(False)
        successor = await group.wait_leader(but=leader.name)
        await commit_all(successor, commands(3))
        await group.wait_applied(3)
        for member in group.members.values():
            if member.name not in (leader.name, successor.name):
                member.ledger.set_electable(False)
        successor.ledger.set_electable(False)
        await group.wait_until(lambda: successor.ledger.view.role == "follower")
        leader.ledger.set_electable(True)

        assert leader.name == (await group.wait_leader()).name


async def test_state_machine_exception_stops_the_process_and_is_not_raised_in_the_caller(
    open_group,
):
    async with open_group(1) as group:
        await group.start()
        leader = await group.wait_leader()
        results = []
        leader.ledger.propose(POISON, results.append)
        with trio.fail_after(20):
            await leader.ended.wait()

        assert "no such command" in str(fail_stop_in(leader.error))
        assert isinstance(results[0], Indefinite)


async def test_a_callback_that_raises_stops_the_process(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()

        def broken(reply):
            raise RuntimeError("a broken callback")

        leader.ledger.propose(b"command", broken)
        with trio.fail_after(20):
            await leader.ended.wait()

        assert "a broken callback" in str(fail_stop_in(leader.error))


async def test_command_that_crashes_the_state_machine_stops_the_replay(open_group):
    async with open_group(1) as group:
        await group.start()
        leader = await group.wait_leader()
        leader.ledger.propose(POISON, lambda result: None)
        await leader.ended.wait()
        again = group.make("n0")
        await again.run(trio.TASK_STATUS_IGNORED)

        assert "no such command" in str(fail_stop_in(again.error))


async def test_member_of_another_cluster_is_rejected(open_group):
    async with open_group(3) as group:
        await group.start("n0", "n1")
        leader = await group.wait_leader()
        await group.start("n2", cluster="someone-else")
        await commit_all(leader, commands(5))
        unknown_peer = group.members["n2"]
        # Its outgoing and incoming connections were closed more than once.
        await wait_until(
            lambda: min(link.dials for link in unknown_peer.ledger.statistics().links) >= 3
        )

        assert [] == unknown_peer.machine.commands
        assert "leader" != unknown_peer.ledger.view.role
        assert 0 == unknown_peer.ledger.parts.log.last_index
        assert 6 == await leader.ledger.commit(b"undisturbed")


async def open_stream(group, name):
    host, port = group.peers[name].split(":")
    return await trio.open_tcp_stream(host, int(port))


@pytest.mark.parametrize(
    "garbage",
    [
        b"GET / HTTP/1.1\r\nHost: broker\r\n\r\n",
        b"\0" * 64,
        b"\xff" * 64,
        b"\0\0\0\x20\0\0\0\x08" + b"\x9f" * 100,
        encode_hello(
            Hello(cluster="dledger", group="x", sender="n1", receiver="n0", incarnation=1)
        ),
        encode_hello(
            Hello(cluster="dledger", group="broker-a", sender="n0", receiver="n0", incarnation=1)
        ),
        encode_hello(
            Hello(cluster="dledger", group="broker-a", sender="n1", receiver="n2", incarnation=1)
        ),
        encode_hello(
            Hello(
                version=1,
                cluster="dledger",
                group="broker-a",
                sender="n1",
                receiver="n0",
                incarnation=1,
            )
        ),
    ],
)
async def test_invalid_connections_at_the_peer_port_are_closed_and_harm_no_member(
    open_group, garbage
):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        for _ in range(3):
            stream = await open_stream(group, "n0")
            await stream.send_all(garbage)
            await closed_by_the_other_side(stream)
        term = leader.ledger.view.term

        assert 1 == await leader.ledger.commit(b"undisturbed")
        assert term == leader.ledger.view.term


async def test_member_that_sends_garbage_after_its_hello_is_disconnected(open_group):
    async with open_group(3) as group:
        await group.start("n0", "n1")
        leader = await group.wait_leader()
        hello = Hello(
            cluster="dledger", group="broker-a", sender="n2", receiver="n0", incarnation=7
        )
        stream = await open_stream(group, "n0")
        await stream.send_all(encode_hello(hello) + b"\0\0\0\x05\0\0\0\x01\x07")
        await closed_by_the_other_side(stream)

        assert 1 == await leader.ledger.commit(b"undisturbed")


async def test_newer_connection_from_a_member_replaces_the_older_connection(open_group):
    async with open_group(3) as group:
        await group.start("n0", "n1")
        await group.wait_leader()
        hello = encode_hello(
            Hello(cluster="dledger", group="broker-a", sender="n2", receiver="n0", incarnation=7)
        )
        older = await open_stream(group, "n0")
        await older.send_all(hello)
        newer = await open_stream(group, "n0")
        await newer.send_all(hello)
        with trio.fail_after(20):
            assert b"" == await older.receive_some(1)
        await older.aclose()
        await newer.aclose()


async def test_acknowledged_commands_survive_a_power_failure_of_all_members(open_group):
    disks = {}

    def files(name):
        return disks.setdefault(name, FaultyFiles(seed=name))

    async with open_group(3, files=files) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(10))
        for name in group.names:
            group.members[name].scope.cancel()
        for name in group.names:
            await group.members[name].ended.wait()
            disks[name].crash()
        await group.start()
        await group.wait_leader()
        await group.wait_applied(10)

        for member in group.members.values():
            assert commands(10) == member.machine.commands


async def test_reply_is_sent_only_once_a_majority_has_the_entry_on_disk(open_group):
    async with open_group(3) as group:
        await group.start()
        leader = await group.wait_leader()
        on_disk = []
        done = trio.Event()

        def complete(reply):
            index = leader.ledger.applied_index
            logs = [member.ledger.log for member in group.members.values()]
            on_disk.append(sum(log.durable_index >= index for log in logs))
            if len(on_disk) < 30:
                leader.ledger.propose(b"again", complete)
            else:
                done.set()

        leader.ledger.propose(b"first", complete)
        await done.wait()

        assert {2, 3} >= set(on_disk)


async def test_async_flush_commits_and_eventually_reaches_the_disk(open_group):
    disks = {}

    def files(name):
        return disks.setdefault(name, FaultyFiles(seed=name))

    async with open_group(3, files=files, flush="async", async_flush_ms=50) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(10))
        await group.wait_applied(10)
        log = leader.ledger.log
        await wait_until(lambda: log.durable_position >= log.end_position)

        assert commands(10) == leader.machine.commands


async def test_entries_that_no_member_needs_are_evicted_from_memory(open_group):
    async with open_group(1) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, [bytes([number]) * 100_000 for number in range(20)])

        assert 20 == len(leader.machine.commands)
        assert leader.ledger.parts.core.log.tail_bytes < 500_000
        assert leader.ledger.parts.tail.size_bytes < 500_000
