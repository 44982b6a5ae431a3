"""Tests for what a follower's driver keeps in its log when the test sends it frames."""

import trio

from dledger_py.actors import fail_stop_in
from dledger_py.ledger.consensus.driver import POSTPONED_ENTRIES_MAX, POSTPONED_TICKS_MAX
from dledger_py.ledger.peers.peer_frames import encode_head
from dledger_py.ledger.peers.peer_link import PARTS_LIMIT
from dledger_py.raft.types import AppendEntries, Entry
from dledger_py.storage import batch
from dledger_py.storage.formats import EMPTY
from tests.polling import wait_until


class Leader:
    """Encodes entries as a leader's log would, and frames any range of them."""

    def __init__(self):
        self.entries = []
        self.batches = []
        self.round = 0

    def log(self, count, *, term):
        for _ in range(count):
            end = self.batches[-1].end if self.batches else EMPTY
            index = end.index + 1
            entry = Entry(index=index, term=term, kind=1, payload=b"%d of %d" % (index, term))
            self.entries.append(entry)
            self.batches.append(batch.encode(end, [entry]))

    def truncate(self, first):
        del self.entries[first - 1 :], self.batches[first - 1 :]

    def append(self, first, last, *, term, commit=0):
        """Return the header and body of an append for the entries from `first` to `last`."""
        self.round += 1
        raw = b"".join(batch.data for batch in self.batches[first - 1 : last])
        message = AppendEntries(
            term=term,
            prev_index=first - 1,
            prev_term=self.entries[first - 2].term if first > 1 else 0,
            entries=tuple(self.entries[first - 1 : last]),
            commit=commit,
            round=self.round,
        )
        head = encode_head(message, len(raw))
        return head[8:], raw

    def data(self):
        return b"".join(batch.data for batch in self.batches)


async def written(follower, position):
    log = follower.ledger.log
    await wait_until(lambda: log.durable_position == position)
    return bytes(log.read_bytes(0, position))


async def test_overlapping_appends_add_only_the_new_entries(open_group):
    async with open_group(3) as group:
        await group.start("n0")
        follower = group.members["n0"]
        driver = follower.ledger.parts.driver
        leader = Leader()
        leader.log(5, term=1)
        driver.receive("n1", [leader.append(1, 3, term=1), leader.append(2, 5, term=1, commit=4)])
        driver.receive("n1", [leader.append(1, 2, term=1)])
        log = await written(follower, len(leader.data()))
        await group.wait_applied(4, "n0")

        assert leader.data() == log
        assert [b"1 of 1", b"2 of 1", b"3 of 1", b"4 of 1"] == follower.machine.commands


async def test_entries_that_conflict_with_a_newer_leader_are_truncated(open_group):
    async with open_group(3) as group:
        await group.start("n0")
        follower = group.members["n0"]
        driver = follower.ledger.parts.driver
        leader = Leader()
        leader.log(6, term=1)
        driver.receive("n1", [leader.append(1, 6, term=1, commit=2)])
        leader.truncate(4)
        leader.log(1, term=2)
        driver.receive("n2", [leader.append(3, 4, term=2, commit=4)])
        log = await written(follower, len(leader.data()))
        await group.wait_applied(4, "n0")

        assert leader.data() == log
        assert 4 == follower.ledger.log.last_index
        assert [b"1 of 1", b"2 of 1", b"3 of 1", b"4 of 2"] == follower.machine.commands
        assert None is follower.ledger.parts.tail.get(5, 5)


async def test_entries_that_do_not_continue_this_log_stop_the_member(open_group):
    """The terms and indices match, but the preceding bytes differ, so the logs have diverged."""
    async with open_group(3) as group:
        await group.start("n0")
        follower = group.members["n0"]
        driver = follower.ledger.parts.driver
        ours, theirs = Leader(), Leader()
        ours.log(1, term=1)
        theirs.entries.append(Entry(index=1, term=1, kind=1, payload=b"something else"))
        theirs.batches.append(batch.encode(EMPTY, theirs.entries))
        theirs.log(1, term=1)
        driver.receive("n1", [ours.append(1, 1, term=1)])
        driver.receive("n1", [theirs.append(2, 2, term=1)])
        with trio.fail_after(20):
            await follower.ended.wait()

        assert "does not continue" in str(fail_stop_in(follower.error))


async def test_follower_applies_in_groups_unless_its_state_is_awaited(open_group, monkeypatch):
    async with open_group(3) as group:
        follower, waiters, leader = group.make("n0"), [], Leader()
        follower.ledger.apply_in_groups(unless=lambda: bool(waiters))
        await group.nursery.start(follower.run)
        monkeypatch.setattr(follower.ledger.parts.driver._ticker, "_tick", lambda: None)
        leader.log(POSTPONED_ENTRIES_MAX + 7, term=1)

        async def applied_after(first, last, *, commit):
            follower.ledger.parts.driver.receive(
                "n1", [leader.append(first, last, term=1, commit=commit)]
            )
            await wait_until(lambda: not follower.ledger.parts.writer.statistics().waiting)
            return len(follower.machine.commands)

        counts = [await applied_after(n, n, commit=n - 1) for n in range(1, 12)]
        assert [0] * 8 + [8] * 3 == counts
        waiters.append("a pull")
        assert 11 == await applied_after(12, 12, commit=11)
        waiters.clear()
        assert 12 == await applied_after(13, 12, commit=12)  # This is a heartbeat.
        assert 12 == await applied_after(13, 14, commit=13)
        for _ in range(POSTPONED_TICKS_MAX):
            follower.ledger.parts.driver.tick()
        assert 13 == len(follower.machine.commands)
        assert 13 == await applied_after(15, 15, commit=14)
        follower.ledger.apply_postponed()
        assert 14 == len(follower.machine.commands)


async def test_late_append_from_a_deposed_leader_does_not_stop_the_leader_from_applying(open_group):
    async with open_group(3) as group:
        members = [group.make(name) for name in ("n0", "n1", "n2")]
        for member in members:
            member.ledger.apply_in_groups(unless=lambda: False)
            await group.nursery.start(member.run)
        leader, deposed = await group.wait_leader(), Leader()
        deposed.log(1, term=0)
        sender = next(member for member in members if member is not leader)

        driver = leader.ledger.parts.driver
        driver.receive(sender.name, [deposed.append(1, 1, term=0)])

        assert not driver.postponement.is_active  # Otherwise, the leader would wait for a tick.
        with trio.fail_after(20):
            await leader.ledger.commit(b"after")
        assert [b"after"] == leader.machine.commands


async def test_an_append_of_many_small_writes_is_sent_in_few_buffers(open_group):
    """One system call accepts only a limited number of buffers."""
    async with open_group(1) as group:
        await group.start("n0")
        leader = await group.wait_leader()
        for number in range(2 * PARTS_LIMIT):
            await leader.ledger.commit(b"%d" % number)
        driver, log = leader.ledger.parts.driver, leader.ledger.log
        _, entries = leader.ledger.parts.tail.get(1, log.last_index)
        append = AppendEntries(
            term=1, prev_index=0, prev_term=0, entries=tuple(entries), commit=0, round=1
        )

        (_head, *body), _size_bytes = driver._outbox.encode_append(append)

        assert len(body) < PARTS_LIMIT
        assert await written(leader, log.durable_position) == b"".join(body)
