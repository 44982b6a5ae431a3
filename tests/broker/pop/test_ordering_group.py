"""Lite topics and keyed pops in a group of three real brokers."""

import shutil

from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.lite import (
    ChangeLiteSubscriptions,
    SubscriptionAction,
    SubscriptionChange,
    SubscriptionChanges,
)
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import decode_records
from tests.broker.pop.ordering_harness import LITE_GROUP, PARENT, lite_pop
from tests.broker.pop.pop_requests import LONG_MS, popped, populate
from tests.broker.running_brokers import brokers, dial, digests, send
from tests.polling import PATIENCE_S


async def subscribe(client, *names):
    await client.call(
        CreateTopic(
            topic=PARENT,
            read_queue_nums=1,
            write_queue_nums=1,
            perm=6,
            attributes="+message.type=LITE",
        )
    )
    config = GroupConfig(group_name=LITE_GROUP, attributes={"+lite.bind.topic": PARENT})
    await client.call(CreateGroup(), encode_body(config))
    change = SubscriptionChange(
        action=SubscriptionAction.PARTIAL_ADD,
        client_id="x",
        group=LITE_GROUP,
        topic=PARENT,
        lite_topic_set=names,
    )
    await client.call(
        ChangeLiteSubscriptions(), encode_body(SubscriptionChanges(subscription_set=(change,)))
    )


async def pop_both(client, count):
    """Return the bodies that a lite pop and a keyed pop receive."""
    request = lite_pop("x", max_msg_num=count, invisible_time=LONG_MS)
    lite = await client.call(request, timeout_s=PATIENCE_S)
    keyed = await popped(
        client, order=True, by_message_group=True, max_msg_nums=count, invisible_time=LONG_MS
    )
    return [record.body for record in decode_records(lite.body)], keyed.bodies


async def test_subscriptions_and_blocked_sequences_survive_leader_changes_and_restarts(tmp_path):
    async with brokers(tmp_path, 3) as group:
        await group.start()
        await group.wait_initialised()
        first, (follower, _other) = await group.wait_leader(), await group.wait_followers()
        async with dial(follower) as client:
            await populate(client, 0)
            await subscribe(client, *"abc")
            for word in ("a1", "a2", "b1", "c1"):
                for topic, key in ((PARENT, props.LITE_TOPIC), ("orders", props.SHARDING_KEY)):
                    await send(
                        client, topic, word.encode(), properties=props.encode({key: word[0]})
                    )
            assert await pop_both(client, 1) == ([b"a1"], [b"a1"])
        await group.stop(first.node)
        async with dial(await group.wait_leader()) as client:
            assert await pop_both(client, 1) == ([b"b1"], [b"b1"])
        shutil.rmtree(tmp_path / first.node / "consumequeue")
        await group.start(first.node)
        await group.wait_all_applied()
        assert len(await digests(group)) == 1
        restarted = group.members[first.node].broker.context
        assert restarted.lite_index.range(f"%LMQ%${PARENT}$a", 0, 0, 2)
