"""Tests that starting from a snapshot gives clients the same data as replaying the whole log."""

import shutil

from structlog.testing import capture_logs

from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands import topics_and_groups as commands
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.snapshot import encode_snapshot
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.broker.store.queue_files import QueueFiles
from dledger_py.broker.store.state_machine import BrokerStateMachine
from dledger_py.ledger.machine import AppliedPoint, Committed
from dledger_py.remoting.commands.offsets import (
    GetEarliestTime,
    GetMaxOffset,
    QueryConsumerOffset,
    UpdateConsumerOffset,
)
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic, GetTopic
from dledger_py.remoting.wire.message import decode_records
from tests.broker.running_brokers import GROUP, brokers, dial, pull, send


def bodies(reply) -> list[bytes]:
    return [record.body for record in decode_records(reply.body)]


async def send_all(client, first, stop, topic="orders"):
    for number in range(first, stop):
        await send(client, topic, b"%d" % number, queue_id=number % 2)


async def commit_offset(client, offset):
    await client.call(
        UpdateConsumerOffset(consumer_group=GROUP, topic="orders", queue_id=0, commit_offset=offset)
    )


async def client_view(client, begin=0):
    """Return both queues' messages, the group's offset, the oldest store time and the topic."""
    pulled = [bodies(await pull(client, "orders", begin, queue_id=queue_id)) for queue_id in (0, 1)]
    query = QueryConsumerOffset(consumer_group=GROUP, topic="orders", queue_id=0)
    offset = await client.call(query)
    earliest = await client.call(GetEarliestTime(topic="orders", queue_id=0))
    topic = await client.call(GetTopic(topic="orders"))
    return pulled, offset.header.offset, earliest.header.timestamp, topic.body


def started_from(logs):
    """Return the indexes of the snapshots that were loaded at startup."""
    return [entry["index"] for entry in logs if entry["event"] == "snapshot.restored"]


async def restarted_after_a_kill(group, tmp_path):
    """Start a broker on a copy of the data directory, as if it had been killed at this moment."""
    shutil.copytree(tmp_path / "n0", tmp_path / "killed")
    await group.stop("n0")
    await group.start("n0", data_dir=tmp_path / "killed")
    return await group.wait_leader()


async def test_a_snapshot_and_later_entries_restore_the_complete_state(tmp_path) -> None:
    async with brokers(tmp_path, 1, flush="sync") as group:
        await group.start()
        member = await group.wait_leader()
        async with dial(member) as client:
            await send_all(client, 0, 20)
            await commit_offset(client, 3)
        await group.stop("n0")
        await group.start()
        member = await group.wait_leader()
        async with dial(member) as client:
            await send_all(client, 20, 30)
            await commit_offset(client, 7)
            before = await client_view(client)
        with capture_logs() as logs:
            member = await restarted_after_a_kill(group, tmp_path)
        async with dial(member) as client:
            after = await client_view(client)
            last = await send(client, "orders", b"new", queue_id=0)

    assert 1 == len(started_from(logs))
    assert before == after
    assert [b"%d" % number for number in range(0, 30, 2)] == after[0][0]
    assert (7, 15) == (after[1], last.header.queue_offset)


async def test_a_topic_recreated_after_the_snapshot_is_restored(tmp_path) -> None:
    async with brokers(tmp_path, 1, flush="sync") as group:
        await group.start()
        member = await group.wait_leader()
        async with dial(member) as client:
            await send_all(client, 0, 20)
            await send_all(client, 0, 6, topic="others")
        await group.stop("n0")
        await group.start()
        member = await group.wait_leader()
        level = member.broker.context.state.feature_level
        await group.wait_until(lambda: level.has(HIGHEST))
        async with dial(member) as client:
            await client.call(DeleteTopic(topic="others"))
            await client.call(DeleteTopic(topic="orders"))
            await client.call(
                CreateTopic(topic="orders", read_queue_nums=2, write_queue_nums=2, perm=6)
            )
            await send_all(client, 40, 44)
            before = await client_view(client, 10)
        with capture_logs() as logs:
            member = await restarted_after_a_kill(group, tmp_path)
        async with dial(member) as client:
            after = await client_view(client, 10)
            end = await client.call(GetMaxOffset(topic="orders", queue_id=0))
        others = member.broker.context.state.topics.get("others")

    assert 1 == len(started_from(logs))
    assert before == after
    assert others is None
    assert [b"40", b"42"] == after[0][0]
    assert 12 == end.header.offset  # The offsets continue from the end of the deleted topic.


async def test_the_whole_log_is_replayed_if_the_index_files_are_missing(tmp_path) -> None:
    async with brokers(tmp_path, 1, flush="sync") as group:
        await group.start()
        member = await group.wait_leader()
        async with dial(member) as client:
            await send_all(client, 0, 20)
            await commit_offset(client, 3)
            before = await client_view(client)
        await group.stop("n0")
        shutil.rmtree(tmp_path / "n0/consumequeue/orders")
        with capture_logs() as logs:
            await group.start()
            member = await group.wait_leader()
        async with dial(member) as client:
            after = await client_view(client)
        await group.stop("n0")
        with capture_logs() as later_logs:  # The next shutdown saved the index again.
            await group.start()
            member = await group.wait_leader()
        async with dial(member) as client:
            deferred = await client_view(client)

    (warning,) = [entry for entry in logs if entry["event"] == "snapshot.not_used"]
    assert "orders" in warning["reason"]
    assert [] == started_from(logs)
    assert 1 == len(started_from(later_logs))
    assert before == after == deferred


def test_an_empty_state_can_be_saved_while_the_first_command_arrives(tmp_path) -> None:
    """This happens when a member is stopped immediately after it starts."""
    folder = tmp_path / "consumequeue"
    state_machine = BrokerStateMachine(ReplicatedState(), ConsumeQueues(QueueFiles(folder)))
    written = state_machine.capture(AppliedPoint(index=1, term=1, position=40))
    more = written.prepare()
    command = encode_command(commands.DeleteTopic(stamped_ms=1, name="none"))
    applied = state_machine.apply(
        Committed(index=2, term=1, position=80, payload=memoryview(command))
    )
    written.sync()
    written.release()
    written.end()

    assert not more
    assert () == tuple(applied.effects)


def test_a_large_state_is_encoded_in_slices_as_it_was_captured(tmp_path) -> None:
    machine = ReplicatedState()
    machine.topics.put([TopicConfig(name=f"t{number}") for number in range(3000)], 0)
    expected = encode_snapshot(machine, AppliedPoint(index=1, term=1, position=40))
    state_machine = BrokerStateMachine(
        machine, ConsumeQueues(QueueFiles(tmp_path / "consumequeue"))
    )
    written = state_machine.capture(AppliedPoint(index=1, term=1, position=40))
    slices = 0
    while written.prepare():
        slices += 1
        machine.topics.drop(f"t99{slices}", 0)

    assert (3, expected) == (slices, b"".join(written.chunks()))
