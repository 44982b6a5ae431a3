"""Tests that a consumer group's retry policy determines the delays of pop consumers."""

from contextlib import asynccontextmanager

import pytest
import trio

from dledger_py.admin import Admin, groups
from dledger_py.admin.definitions.retry_policies import parse_policy
from dledger_py.client import Message, connect
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.worker import Worker
from tests.broker.pop.pop_requests import populate
from tests.broker.running_brokers import brokers, dial
from tests.client.fake_broker import FakeNameServer, route_body
from tests.client.fake_servers import running
from tests.polling import PATIENCE_S

HOUR_S = 3600

KINDS = {
    "unordered": {},
    "ordered": {"ordered": True},
    "keyed": {"ordered": True, "order_by": "message_group"},
    "lite": {},
}


async def set_policy(rocketmq, text):
    changes = {"group_retry_policy": parse_policy(text)}
    await groups.update(Admin(rocketmq.address), "g", changes, cluster="DefaultCluster")


@asynccontextmanager
async def consumer_with_message(rocketmq, kind):
    is_lite = kind == "lite"
    await rocketmq.create_topic("t", type="LITE" if is_lite else None)
    await rocketmq.create_group("g", lite_parent="t" if is_lite else None)
    with trio.fail_after(30):
        async with connect(rocketmq.address) as mq:
            await mq.send("t", b"m", **({"lite_topic": "a"} if is_lite else {"group": "a"}))
            open_consumer = mq.lite_consumer if is_lite else mq.pop_consumer
            async with open_consumer("g", "t", **KINDS[kind]) as messages:
                if is_lite:
                    await messages.subscribe("a")
                yield messages


async def redelivery_after(rocketmq, messages, delay_s):
    """Return the redelivered message, which must not arrive a minute too early."""
    await rocketmq.clock.advance(seconds=delay_s - 60)
    assert messages.receive_nowait() is None
    await rocketmq.clock.advance(seconds=61)
    return await anext(messages)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_failed_message_returns_after_the_delay_of_the_policy(rocketmq, kind, monkeypatch):
    async with consumer_with_message(rocketmq, kind) as messages:
        await set_policy(rocketmq, "1h, 3h")
        (await anext(messages)).nack()
        (await redelivery_after(rocketmq, messages, HOUR_S)).nack()
        (await redelivery_after(rocketmq, messages, 3 * HOUR_S)).nack(retry_after=600)
        message = await redelivery_after(rocketmq, messages, 600)
        with monkeypatch.context() as patch:  # Release 0.11 stores such a policy.
            patch.setattr("dledger_py.broker.admin.groups.checked_policy", lambda _policy: None)
            await set_policy(rocketmq, "30d")
        changes = {"retry_max_times": 9}
        await groups.update(Admin(rocketmq.address), "g", changes, cluster="DefaultCluster")
        message.nack()
        assert 5 == (await redelivery_after(rocketmq, messages, 12 * HOUR_S)).delivery_attempt


@pytest.mark.parametrize("backoff, attempts_per_hour", [((), [1, 2, 2]), ("100m", [1, 1, 2])])
async def test_a_worker_without_a_backoff_follows_the_policy(
    rocketmq, rocketmq_worker, backoff, attempts_per_hour
):
    app, attempts, counts = Worker(), [], []
    await set_policy(rocketmq, "50m to 10h, factor 4")

    @app.handler("t", group="g", backoff=backoff)
    async def fail(message: Message) -> None:
        attempts.append(message.delivery_attempt)
        raise KeyError("price")

    async with rocketmq_worker(app) as worker:
        await worker.client.send("t", b"m")
        await worker.wait_idle()
        for _ in range(3):
            counts.append(len(attempts))
            await rocketmq.clock.advance(hours=1)

    assert attempts_per_hour == counts


async def test_the_policy_applies_through_a_follower(tmp_path):
    config = GroupConfig(group_name="g", group_retry_policy=parse_policy("1h"))
    names = FakeNameServer()
    async with brokers(tmp_path, 3, drain_ms=0) as group, running(names):
        await group.start()
        await group.wait_initialised()
        leader, (follower, _other) = await group.wait_leader(), await group.wait_followers()
        async with dial(leader) as connection:
            await populate(connection, 1)
            await connection.call(CreateGroup(), encode_body(config), timeout_s=PATIENCE_S)
        names.routes["orders"] = route_body({"0": "{}:{}".format(*follower.address)}, 1)
        async with connect(names.address) as mq, mq.pop_consumer("g", "orders") as messages:
            (await anext(messages)).nack()
            queue = leader.broker.context.state.pops.get(("g", "orders", 0))
            (pop_id,) = await group.wait_until(lambda: queue.failed)

            delay_ms = queue.checkpoints[pop_id].until_ms - pop_id.pop_ms
            assert HOUR_S == round(delay_ms / 1000)
