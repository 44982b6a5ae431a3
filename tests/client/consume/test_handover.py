"""Tests of queue handover, in which the next consumer starts where the previous one stopped."""

import anyio
import pytest

from dledger_py.client import connect
from dledger_py.client.consume import assignment, handover
from dledger_py.client.consume.handover import lock_group
from dledger_py.remoting.wire.frame import Frame, encode_response
from tests.client.consume.fake_locks import Locks, locking, receives_nothing
from tests.client.fake_broker import COMMIT, MEMBERS, NOTIFY, FakeBroker, connected
from tests.client.fake_servers import Peer, on_both_loops, running
from tests.polling import wait_until

SEND_BACK = 36


@pytest.fixture(autouse=True)
def _fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(assignment, "REBALANCE_RETRY_S", 0.01)
    monkeypatch.setattr(handover, "FIRST_PAUSE_S", 0.001)


async def tell_members(locks: Locks) -> None:
    await locks.cluster.broker.notify(NOTIFY, {"consumerGroup": "g"})


@on_both_loops
async def test_a_new_consumer_reads_a_queue_after_its_last_offset_is_committed() -> None:
    async with locking(group=lock_group("g")) as (locks, mq):
        names = locks.cluster.names.address
        async with (
            mq.consumer("g", "t", from_="first") as old,
            connect(names, client_id="!first of all") as other,
        ):
            in_work = await anext(old)
            (await anext(old)).ack()
            async with other.consumer("g", "t", from_="first") as new:
                broker = locks.cluster.broker
                await broker.wait_for(lambda: len(broker.groups["g"]) == 2)
                await tell_members(locks)
                await broker.wait_for(lambda: bool(broker.requests_of(COMMIT)))
                assert await receives_nothing(new)
                assert await receives_nothing(old)

                in_work.ack()
                assert (await anext(new)).queue_offset == 2
                assert locks.of(other) == [0]
            assert old.queues == ()


@on_both_loops
async def test_messages_acknowledged_after_an_in_flight_message_are_not_redelivered() -> None:
    async with locking(group=lock_group("g")) as (locks, mq):
        returned: list[dict[str, str]] = []

        def take_back(peer: Peer, frame: Frame) -> bytes:
            returned.append(frame.fields)
            return encode_response(frame, 0)

        locks.cluster.broker.handlers[SEND_BACK] = take_back
        async with mq.consumer("g", "t", from_="first") as messages:
            await anext(messages)
            (await anext(messages)).ack()
            (await anext(messages)).ack()
            await anext(messages)

        assert [fields["offset"] for fields in returned] == ["0"]
        assert returned[0]["delayLevel"] == "1"
        assert locks.cluster.store.committed["g", "t", 0] == 3


@on_both_loops
async def test_without_retries_an_in_flight_message_is_redelivered_from_its_queue() -> None:
    async with locking(group=lock_group("g")) as (locks, mq):
        del locks.cluster.names.routes["%RETRY%g"]
        locks.cluster.broker.handlers[SEND_BACK] = lambda peer, frame: encode_response(frame, 0)
        async with mq.consumer("g", "t", from_="first") as messages:
            await anext(messages)
            (await anext(messages)).ack()

        assert locks.cluster.broker.requests_of(SEND_BACK) == []
        assert locks.cluster.store.committed["g", "t", 0] == 0


@on_both_loops
async def test_a_consumer_that_takes_over_without_waiting_is_not_rewound() -> None:
    async with locking(group=lock_group("g")) as (locks, mq):
        broker = locks.cluster.broker
        async with mq.consumer("g", "t", from_="first") as messages:
            (await anext(messages)).ack()
            in_work = await anext(messages)
            (peer,) = broker.groups["g"].values()
            broker.groups["g"]["!of another language"] = peer
            await tell_members(locks)
            await broker.wait_for(lambda: ("g", "t", 0) in locks.cluster.store.committed)
            assert locks.cluster.store.committed["g", "t", 0] == 1

            locks.cluster.store.committed["g", "t", 0] = 4  # The other consumer has read this far.
            in_work.ack()
            await broker.wait_for(lambda: locks.of(mq) == [])
            assert locks.cluster.store.committed["g", "t", 0] == 4


@on_both_loops
async def test_a_remaining_consumer_releases_the_lock_of_a_vanished_consumer() -> None:
    async with locking(queues=2, group=lock_group("g")) as (locks, mq):
        broker = locks.cluster.broker
        async with mq.consumer("g", "t", from_="first") as messages:
            await anext(messages)
            (peer,) = broker.groups["g"].values()
            broker.groups["g"]["~vanishes"] = peer
            await tell_members(locks)
            await broker.wait_for(lambda: len(locks.of(mq)) == 1)
            locks.owners["t", 1] = "~vanishes"

            del broker.groups["g"]["~vanishes"]
            await tell_members(locks)
            await broker.wait_for(lambda: locks.of(mq) == [0, 1])


@on_both_loops
async def test_a_queue_that_is_never_handed_over_is_eventually_read() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(handover, "HANDOVER_TIMEOUT_S", 0.05)
        async with locking(group=lock_group("g")) as (locks, mq):
            locks.owners["t", 0] = "~hangs"
            async with mq.consumer("g", "t", from_="first") as messages:
                broker = locks.cluster.broker
                await broker.wait_for(lambda: "g" in broker.groups)
                (peer,) = broker.groups["g"].values()
                broker.groups["g"]["~hangs"] = peer
                with anyio.fail_after(5):
                    assert (await anext(messages)).queue_offset == 0


@on_both_loops
async def test_a_consumer_keeps_its_queues_while_any_broker_lists_it() -> None:
    """A restarted broker knows only the consumers that have reconnected."""
    async with connected(queues=2) as (cluster, mq):
        leader, follower = cluster.broker, FakeBroker(cluster.store)

        async def rebalance() -> None:
            for _ in range(2):  # The second round starts when the first is complete.
                requests_before = len(leader.requests_of(MEMBERS))
                await leader.notify(NOTIFY, {"consumerGroup": "g"})
                await leader.wait_for(
                    lambda n=requests_before: len(leader.requests_of(MEMBERS)) > n + 1
                )

        async with running(follower):
            cluster.names.route("t", leader, follower, queues=2)
            async with mq.consumer("g", "t") as messages:
                for broker in (leader, follower):
                    await broker.wait_for(lambda b=broker: "g" in b.groups)
                    broker.groups["g"]["~other"] = next(iter(broker.groups["g"].values()))
                await rebalance()

                del leader.groups["g"]["~other"]
                await rebalance()
                assert len(messages.queues) == 1

                del follower.groups["g"]["~other"]
                await rebalance()
                assert len(messages.queues) == 2


@on_both_loops
async def test_a_consumer_adopts_the_route_of_one_that_joins() -> None:
    """With the old route, both would read the same queues until the next periodic refresh."""
    async with connected(queues=1) as (cluster, mq), mq.consumer("g", "t") as messages:
        broker = cluster.broker
        await wait_until(lambda: messages.queues)
        cluster.names.route("t", broker, queues=4)
        broker.groups["g"]["~other"] = next(iter(broker.groups["g"].values()))
        await broker.notify(NOTIFY, {"consumerGroup": "g"})
        with anyio.fail_after(assignment.REBALANCE_INTERVAL_S / 2):
            await wait_until(lambda: len(messages.queues) == 2)


@on_both_loops
async def test_a_consumer_follows_the_route_although_nothing_else_changes() -> None:
    """The other consumers may have the new route already, and would leave a queue unread."""
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(assignment, "ROUTE_CHECK_INTERVAL_S", 0.02)
        async with connected(queues=1) as (cluster, mq), mq.consumer("g", "t") as messages:
            await wait_until(lambda: messages.queues)
            cluster.names.route("t", cluster.broker, queues=4)
            with anyio.fail_after(assignment.REBALANCE_INTERVAL_S / 2):
                await wait_until(lambda: len(messages.queues) == 4)


async def test_a_message_that_a_closing_consumer_leaves_unfinished_loses_no_attempt(rocketmq):
    with anyio.fail_after(30):
        async with connect(rocketmq.address) as mq:
            await mq.send_batch("t", [b"unfinished", b"acknowledged"])
            async with mq.consumer("g", "t", from_="first") as messages:
                unfinished = await anext(messages)
                (await anext(messages)).ack()
            await rocketmq.clock.advance(seconds=2)
            async with mq.consumer("g", "t") as messages:
                again = await anext(messages)

    assert (unfinished.body, "%RETRY%g", 1) == (
        again.body,
        again.queue.topic,
        again.delivery_attempt,
    )
