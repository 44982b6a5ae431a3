"""Tests of duplicate detection across leader changes in a group of three real brokers."""

from typing import Any

import pytest

from dledger_py.broker.retention import retention
from dledger_py.client.transport.connection import Connection
from dledger_py.ledger.persistence import snapshotter
from dledger_py.remoting.commands.operations import TransferLeadership
from tests.broker.produce.resends import count_stored, send_one, text
from tests.broker.running_brokers import BrokerGroup, brokers, dial, send
from tests.broker.supervised_brokers import DialTarget, Nodes
from tests.broker.transaction.transaction_requests import half_send
from tests.polling import wait_until

TIMED = {"TIMER_DELAY_SEC": "3600"}


async def send_all(client: Connection, queue_id: int = 0) -> list[Any]:
    """Send a plain message, a timed message and a half message."""
    half = half_send(queue_id=queue_id)
    return [
        await send_one(client, 1, queue_id=queue_id),
        await send_one(client, 2, queue_id=queue_id, **TIMED),
        (await client.call(half, b"pay")).header,
    ]


def pending_halves(group: BrokerGroup) -> set[int]:
    return {
        len(member.broker.context.state.transactions)
        for member in group.members.values()
        if not member.ended.is_set()
    }


async def test_a_new_leader_detects_duplicates_of_messages_stored_by_the_old_one(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start()
        first = await group.wait_leader()
        follower, other = await group.wait_followers()
        async with dial(follower) as client:
            before = await send_all(client)
            await group.stop(first.node)
            await group.wait_leader()
            after = await send_all(client, queue_id=1)
            stored = await count_stored(client)
        await group.wait_all_applied()
        half_counts = pending_halves(group)
        leads = [member.leads for member in (follower, other)]
        sizes = [len(member.broker.context.deduplication_cache) for member in (follower, other)]

    assert before == after
    assert 1 == stored
    assert {1} == half_counts
    assert sizes == [3 if is_leader else 0 for is_leader in leads], (
        "only the leader keeps the cache"
    )


async def test_a_new_leader_matches_only_the_newest_content_of_an_id(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start()
        leader = await group.wait_leader()
        follower, _ = await group.wait_followers()
        async with dial(follower) as client:
            for number in (1, 2):
                for body in (b"on", b"off"):
                    await send(client, "orders", body, properties=text(number, {}))
            await group.stop(leader.node)
            await group.wait_leader()
            await send(client, "orders", b"off", properties=text(1, {}))
            assert 4 == await count_stored(client)
            await send(client, "orders", b"on", properties=text(2, {}))
            assert 5 == await count_stored(client)


async def test_leader_changes_do_not_cause_duplicates(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start()
        leader = await group.wait_leader()
        followers = await group.wait_followers()
        answers = []
        for successor in (*followers, leader):
            member = await group.wait_leader()
            async with dial(member) as client:
                answers.append(await send_one(client, len(answers)))
                await client.call(TransferLeadership(transferee_id=successor.node))
            await group.wait_until(lambda successor=successor: successor.leads)
            async with dial(successor) as client:
                again = [await send_one(client, number) for number in range(len(answers))]
                stored = await count_stored(client)
            assert answers == again
    assert 3 == stored


@pytest.mark.parametrize("size", [1, 3])
async def test_a_member_started_from_a_snapshot_detects_duplicates(tmp_path, size) -> None:
    async with brokers(tmp_path, size) as group:
        await group.start()
        member = await group.wait_leader()
        async with dial(member) as client:
            before = await send_all(client)
        for _ in range(2):
            for name in group.names:
                await group.stop(name)
            await group.start()
            member = await group.wait_leader()
            async with dial(member) as client:
                assert before == await send_all(client, queue_id=1)
                stored = await count_stored(client)
    assert 1 == stored


async def test_deduplication_can_be_disabled_in_the_settings(tmp_path) -> None:
    async with brokers(tmp_path, 1, deduplication_s=0) as group:
        await group.start()
        member = await group.wait_leader()
        async with dial(member) as client:
            offsets = [(await send_one(client, 1)).queue_offset for _ in range(2)]
    assert [0, 1] == offsets
    assert member.broker.context.deduplication_cache is None


async def test_a_member_that_installed_a_snapshot_detects_duplicates(tmp_path, monkeypatch) -> None:
    """The others have trimmed the entries that the member is missing.

    It therefore copies their log and state before it becomes the leader.
    """
    monkeypatch.setattr(retention, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(retention, "LAGGING_MEMBER_BYTES_MAX", 0)
    monkeypatch.setattr(snapshotter, "CHECK_INTERVAL_S", 0.01)
    small = {"retention_bytes": 40_000, "retention_hours": 0}
    async with brokers(tmp_path, 3, **small) as group:
        group.ledger_settings["segment_size_bytes"] = 10_000
        nodes = Nodes(group)
        for name in group.names:
            nodes.start(name)
        await wait_until(lambda: len(nodes.ready) == 3)
        leader = await nodes.wait_leader(*group.names)
        away, _third = (name for name in group.names if name != leader)
        # Otherwise it has no state to resume from.
        await wait_until(lambda: len(nodes.broker(away).context.state.topics) >= 10)
        await nodes.stop(away)
        async with dial(DialTarget(nodes.broker(leader))) as client:
            for number in range(200):
                last = await send(client, "orders", b"%0500d" % number, properties=text(number, {}))
            await wait_until(lambda: nodes.broker(leader).context.ledger.first_position >= 60000)
            nodes.start(away)
            await wait_until(lambda: nodes.ready.count(away) == 1)
            await client.call(TransferLeadership(transferee_id=away))
            await nodes.wait_leader(away)
            again = await send(client, "orders", b"%0500d" % 199, properties=text(199, {}))
            trimmed = await send(client, "orders", b"%0500d" % 0, properties=text(0, {}))
        copies = len(nodes.made[away])
        group.nursery.cancel_scope.cancel()

    assert 3 == copies, "the ledger was reopened to install a copy"
    assert last.header == again.header
    assert 200 == trimmed.header.queue_offset, "a duplicate of a trimmed message is stored"
