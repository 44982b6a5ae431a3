"""Tests that real brokers reuse no offset or position after they have lost acknowledged writes."""

import shutil
from random import Random

import pytest

from dledger_py.backup.backup import back_up
from dledger_py.broker.state.feature_level import ARCHIVE
from dledger_py.client.errors import ResponseError
from dledger_py.ledger.errors import FellBehind
from dledger_py.ledger.persistence.losses import record_lost_log
from dledger_py.ledger.repair.group_recovery import members_of, rescue_member, restore_member
from dledger_py.remoting.commands.queries import ViewMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.message import decode_records, parse_offset_message_id
from dledger_py.storage import RealFiles
from tests.broker.old_data import write_old_data
from tests.broker.running_brokers import brokers, dial, pull, send


async def send_all(leader, numbers, topic="orders"):
    """Send numbered messages to queue 0, and return their positions."""
    async with dial(leader) as client:
        await client.call(CreateTopic(topic=topic, perm=6, read_queue_nums=1, write_queue_nums=1))
        replies = [await send(client, topic, b"%04d" % number) for number in numbers]
    return [parse_offset_message_id(reply.header.msg_id)[2] for reply in replies]


async def read_from(leader, offset, topic="orders"):
    """Follow the responses as a running consumer does. Return the numbers and the last offset."""
    numbers = []
    async with dial(leader) as client:
        while True:
            reply = await pull(client, topic, offset)
            assert reply.code != 21, "the consumer would drop the queue"
            if reply.header.next_begin_offset == offset:
                return numbers, offset
            numbers += [int(record.body) for record in decode_records(reply.body)]
            offset = reply.header.next_begin_offset


async def start(group, *names):
    await group.start(*names)
    return await group.wait_leader()


async def stop_all(group):
    for name in group.names:
        await group.stop(name)


def copy_of(folder, name):
    """Keep a stopped member's directory, as it would be on a disk that has lost later writes."""
    return shutil.copytree(folder / name, folder / f"{name}-copy")


def lose_power(folder, name):
    shutil.rmtree(folder / name)
    shutil.copytree(folder / f"{name}-copy", folder / name)
    (folder / name / "flush-state").write_text("open\n")


def restore(folder, name):
    backup = f"{folder}/backup"
    shutil.rmtree(backup, ignore_errors=True)
    shutil.rmtree(folder / name)
    files, bits = RealFiles(), Random(1).getrandbits
    back_up(files, f"{folder}/{name}-copy", backup, taken="", members_of=members_of, whole=True)
    names = {"member": name, "members": [name], "cluster": None, "group": None}
    restore_member(files, backup, f"{folder}/{name}", random_bits=bits, **names)


def rescue(folder, name):
    shutil.rmtree(folder / name)
    shutil.copytree(folder / f"{name}-copy", folder / name)
    rescue_member(RealFiles(), f"{folder}/{name}", Random(1).getrandbits)


async def test_a_group_that_a_restore_has_left_out_is_new_but_reuses_no_offset(tmp_path):
    record_lost_log(RealFiles(), f"{tmp_path}/n0")
    async with brokers(tmp_path, 1) as group:
        leader = await start(group)
        await send_all(leader, range(5))

        assert list(range(5)) == (await read_from(leader, 3))[0]
        assert leader.broker.context.state.adoption.is_pending


@pytest.mark.parametrize("go_back", [restore, rescue, lose_power])
async def test_a_running_consumer_receives_everything_sent_after_a_loss(tmp_path, go_back):
    async with brokers(tmp_path, 1) as group:
        leader = await start(group)
        kept = await send_all(leader, range(10))
        await stop_all(group)
        copy_of(tmp_path, "n0")
        leader = await start(group)
        lost = await send_all(leader, range(10, 20))
        await send_all(leader, range(5), "created-later")
        await stop_all(group)

        go_back(tmp_path, "n0")
        leader = await start(group)
        assert [] == (await read_from(leader, 20))[0]
        new = await send_all(leader, range(100, 115))
        await send_all(leader, range(8), "created-later")

        assert list(range(100, 115)) == (await read_from(leader, 20))[0]
        assert [*range(10), *range(100, 115)] == (await read_from(leader, 0))[0]
        assert list(range(8)) == (await read_from(leader, 5, "created-later"))[0]
        assert min(new) > max(lost)
        assert ["log.gap_left"] == [
            event.key for event in leader.broker.monitor.events.all() if "gap" in event.key
        ]
        async with dial(leader) as client:
            for position, body in ((kept[3], b"0003"), (new[3], b"0103")):
                reply = await client.call(ViewMessage(offset=position))
                assert [body] == [record.body for record in decode_records(reply.body)]
            for position in lost:
                with pytest.raises(ResponseError, match="can not find message"):
                    await client.call(ViewMessage(offset=position))


async def test_restoring_a_backup_of_an_earlier_release_leaves_a_gap(tmp_path):
    async with brokers(tmp_path, 1) as group:
        await write_old_data(group, ARCHIVE, [b"0", b"1", b"2"])
        copy_of(tmp_path, "n0")
        restore(tmp_path, "n0")
        leader = await start(group)
        await send_all(leader, range(100, 115))

        assert list(range(100, 115)) == (await read_from(leader, 10))[0]
        assert [0, 1, 2, *range(100, 115)] == (await read_from(leader, 0))[0]
        assert "log.gap_left" in [event.key for event in leader.broker.monitor.events.all()]


async def test_a_second_restore_of_a_backup_clears_the_offsets_of_the_first(tmp_path):
    async with brokers(tmp_path, 1) as group:
        await send_all(await start(group), range(3))
        await stop_all(group)
        copy_of(tmp_path, "n0")
        restore(tmp_path, "n0")
        leader = await start(group)
        lost = await send_all(leader, range(10, 20))
        _numbers, offset = await read_from(leader, 0)
        await stop_all(group)

        restore(tmp_path, "n0")
        leader = await start(group)
        new = await send_all(leader, range(100, 115))

        assert list(range(100, 115)) == (await read_from(leader, offset))[0]
        assert min(new) > max(lost)


@pytest.mark.parametrize("damage", ["none", "consumequeue"])
async def test_gaps_survive_a_restart_and_a_rebuild(tmp_path, damage):
    async with brokers(tmp_path, 1) as group:
        await send_all(await start(group), range(3))
        await stop_all(group)
        for first in (10, 20):
            rescue_member(RealFiles(), f"{tmp_path}/n0", Random(first).getrandbits)
            leader = await start(group)
            await send_all(leader, range(first, first + 3))
            await send_all(leader, range(first, first + 3), "created-later")
            before = [await read_from(leader, 0, topic) for topic in ("orders", "created-later")]
            await stop_all(group)
        shutil.rmtree(tmp_path / "n0" / damage, ignore_errors=True)
        leader = await start(group)

        assert [0, 1, 2, 10, 11, 12, 20, 21, 22] == before[0][0]
        assert before == [await read_from(leader, 0, name) for name in ("orders", "created-later")]


async def test_a_clean_stop_and_the_crash_of_a_minority_leave_no_gap(tmp_path):
    async with brokers(tmp_path, 3) as group:
        leader = await start(group)
        await group.wait_initialised()
        await send_all(leader, range(3))
        await stop_all(group)
        (tmp_path / "n2" / "flush-state").write_text("open\n")
        await start(group, "n0", "n1")
        await group.start("n2")
        await group.members["n2"].broker.context.ledger.wait_current()
        await group.stop("n2")
        await stop_all(group)
        leader = await start(group, "n1", "n2")  # The member that crashed has caught up since.
        await send_all(leader, range(3, 6))

        assert (list(range(6)), 6) == await read_from(leader, 0)


async def test_a_member_that_kept_what_the_majority_lost_follows_the_majority(tmp_path):
    async with brokers(tmp_path, 3) as group:
        leader = await start(group)
        await group.wait_initialised()
        await send_all(leader, range(3))
        await group.wait_all_applied()
        await stop_all(group)
        for name in ("n0", "n1"):
            copy_of(tmp_path, name)
        await send_all(await start(group), range(10, 40))
        await group.wait_all_applied()
        await stop_all(group)
        for name in ("n0", "n1"):
            lose_power(tmp_path, name)
        for _ in range(2):  # A real disk keeps the term, so use up the terms that were lost.
            leader = await start(group, "n0", "n1")
            await stop_all(group)
        leader = await start(group, "n0", "n1")
        await send_all(leader, range(100, 103))

        await group.start("n2")
        await group.members["n2"].ended.wait()
        assert group.members["n2"].error is not None
        assert pytest.RaisesGroup(FellBehind, allow_unwrapped=True, flatten_subgroups=True).matches(
            group.members["n2"].error
        )
        await group.start("n2")  # A broker process does this by itself.
        await group.wait_all_applied()

        for member in group.members.values():
            assert [0, 1, 2, 100, 101, 102] == (await read_from(member, 0))[0]
            assert [100, 101, 102] == (await read_from(member, 33))[0]
