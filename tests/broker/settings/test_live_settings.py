"""Tests of changing settings while a broker is running."""

from pathlib import Path
from typing import Any

import pytest

from dledger_py.client.errors import ResponseError
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.capabilities import GetBrokerConfig
from dledger_py.remoting.commands.operations import UpdateBrokerConfig
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.settings_text import decode_settings, encode_settings
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire import schema
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import encode_request
from dledger_py.remoting.wire.properties import encode
from tests.broker.running_brokers import BrokerGroup, Member, brokers, dial, send
from tests.polling import PATIENCE_S


async def change(connection: Connection, **settings: str) -> None:
    await connection.call(UpdateBrokerConfig(), encode_settings(settings))


async def shown(member: Member) -> dict[str, str]:
    async with dial(member) as client:
        return decode_settings((await client.call(GetBrokerConfig())).body)


async def code_of(call: Any) -> int:
    """Return 0 on success, or the error code."""
    try:
        await call
    except ResponseError as error:
        return error.code
    return 0


async def send_v2(connection: Connection, topic: str, properties: str) -> int:
    """Send a message with the short field names that Java clients use, and return the code."""
    request = SendMessage(
        producer_group="pg", topic=topic, queue_id=0, default_topic="TBW102", properties=properties
    )
    opaque, code = connection.next_opaque(), RequestCode.SEND_MESSAGE_V2
    data = encode_request(code, opaque, schema.encode(request, code), b"x")
    return int((await connection.exchange(opaque, data, PATIENCE_S)).code)


async def started(group: BrokerGroup) -> Member:
    await group.start()
    return await group.wait_upgraded()


async def test_each_setting_takes_effect(tmp_path: Path) -> None:
    async with brokers(tmp_path, 1) as group:
        leader = await started(group)
        broker = leader.broker
        mixed = CreateTopic(
            topic="any", read_queue_nums=1, write_queue_nums=1, perm=6,
            attributes="+message.type=MIXED",
        )  # fmt: skip
        async with dial(leader) as client:
            await send(client, "first")
            sharded = encode({"__SHARDINGKEY": "k", "UNIQ_KEY": "U"})
            assert 0 == await send_v2(client, "first", sharded)
            assert 29 == await code_of(client.call(mixed))
            await change(
                client,
                autoCreateTopicEnable="false",
                maxMessageSize="5",
                enableMixedMessageType="TRUE",
                enableTopicMessageTypeCheck="true",
                fileReservedTime="1",
                retentionBytes="1000000",
                diskFloorBytes="4096",
                transactionTimeOut="1000",
                transactionCheckInterval="2000",
                transactionCheckMax="3",
            )

            assert 17 == await code_of(send(client, "second"))
            assert 13 == await code_of(send(client, "first", b"123456"))
            assert 13 == await code_of(send(client, "first", properties=sharded))
            assert 13 == await send_v2(client, "first", sharded)
            assert 0 == await code_of(client.call(mixed))
            assert 0 == await code_of(send(client, "any", properties=sharded))
        limits = broker.parts.retention.current.limits
        assert (3_600_000, 1_000_000) == (limits.age_ms, limits.bytes)
        assert 4096 == broker.context.disk.floor_bytes
        times = broker.parts.check_back.current.times
        assert (1000, 2000, 3) == (times.timeout_ms, times.interval_ms, times.checks_max)
        found = await shown(leader)

    assert {"maxMessageSize": "5", "fileReservedTime": "1"}.items() <= found.items()


async def test_allowing_automatic_topics_creates_the_template_topic(tmp_path: Path) -> None:
    async with brokers(tmp_path, 1, auto_create_topics=False) as group:
        leader = await started(group)
        async with dial(leader) as client:
            assert 17 == await code_of(send(client, "orders"))
            await change(client, autoCreateTopicEnable="true", defaultTopicQueueNums="2")
            await group.wait_until(lambda: "TBW102" in leader.broker.context.state.topics)
            assert 0 == await code_of(send(client, "orders"))
        topics = leader.broker.context.state.topics

        assert 2 == topics.get("orders").read_queues == topics.get("TBW102").read_queues


async def test_a_changed_setting_reaches_every_member_and_survives_a_restart(
    tmp_path: Path,
) -> None:
    async with brokers(tmp_path, 3) as group:
        await started(group)
        await group.wait_initialised()
        follower = (await group.wait_followers())[0]
        async with dial(follower) as client:
            await change(client, maxMessageSize="77")
        await group.wait_all_applied()
        found = [(await shown(member))["maxMessageSize"] for member in group.members.values()]
        await group.stop(follower.node)
        await group.start(follower.node, max_message_bytes=1000)
        again = group.members[follower.node]
        kept = (await shown(again))["maxMessageSize"]
        async with dial(again) as client:
            await change(client, maxMessageSize="")
        await group.wait_all_applied()
        left = [(await shown(member))["maxMessageSize"] for member in group.members.values()]

    assert ["77", "77", "77"] == found
    assert "77" == kept
    assert sorted(["1000", str(4 << 20), str(4 << 20)]) == sorted(left)


async def test_automatic_creation_of_groups_can_be_changed(tmp_path: Path) -> None:
    async with brokers(tmp_path, 1, delay_levels="3s 9s") as group:
        leader = await started(group)
        async with dial(leader) as client:
            await change(client, autoCreateSubscriptionGroup="false")
        found = await shown(leader)
        broker = leader.broker

    assert ("false", "3s 9s") == (found["autoCreateSubscriptionGroup"], found["messageDelayLevel"])
    assert not broker.context.config.auto_create_groups


async def test_a_member_that_missed_a_change_of_the_disk_floor_is_reported(tmp_path: Path) -> None:
    async with brokers(tmp_path, 3) as group:
        leader = await started(group)
        stopped = next(node for node in group.members if node != leader.node)
        await group.stop(stopped)
        async with dial(leader) as client:
            with pytest.raises(ResponseError, match=f"{stopped} did not respond") as caught:
                await change(client, diskFloorBytes="77")
        found = await shown(leader)

    assert 1 == caught.value.code
    assert "77" == found["diskFloorBytes"]


REFUSED = {
    "namesrvAddr": ("127.0.0.1:1", 16, "cannot be changed while"),
    "brokerPermission": ("4", 16, "wipeWritePerm"),
    "messageDelayLevel": ("1s", 16, "delay_levels in the configuration file"),
    "deleteWhen": ("04", 16, "fileReservedTime"),
    "brokerRole": ("SLAVE", 16, "elect their leader"),
    "colour": ("red", 16, "autoCreateTopicEnable"),
    "maxMessageSize": ("big", 29, "is not a valid size"),
    "transactionCheckMax": ("0", 29, "between 1 and"),
    "autoCreateTopicEnable": ("maybe", 29, "true or false"),
    "fileReservedTime": ("-1", 29, "between 0 and"),
}


async def test_a_rejected_change_changes_nothing(tmp_path: Path) -> None:
    async with brokers(tmp_path, 1) as group:
        leader = await started(group)
        before = await shown(leader)
        async with dial(leader) as client:
            for name, (value, code, remark) in REFUSED.items():
                with pytest.raises(ResponseError, match=remark) as caught:
                    await change(client, **({"defaultTopicQueueNums": "3"} | {name: value}))
                assert code == caught.value.code
            for body in (b"", b"# nothing\n"):
                with pytest.raises(ResponseError, match="29"):
                    await client.call(UpdateBrokerConfig(), body)

        assert before == await shown(leader)
        assert not (tmp_path / "n0" / "settings.json").exists()


@pytest.mark.parametrize(
    "text", ['{"maxMessageSize":"9","newer":"1","transactionCheckMax":"0"}', "torn {", "[1]", ""]
)
async def test_a_missing_or_incompatible_settings_file_does_not_prevent_startup(
    tmp_path: Path, text: str
) -> None:
    (tmp_path / "n0").mkdir()
    (tmp_path / "n0" / "settings.json").write_text(text)
    async with brokers(tmp_path, 1) as group:
        found = await shown(await started(group))

    assert ("9" if "Size" in text else str(4 << 20)) == found["maxMessageSize"]
    assert "15" == found["transactionCheckMax"]


async def test_the_leader_is_the_broker_with_id_0(tmp_path: Path) -> None:
    """As on name servers, this does not depend on which node is the leader."""
    async with brokers(tmp_path, 3) as group:
        leader = await started(group)
        await group.wait_followers()
        found = {node: await shown(member) for node, member in group.members.items()}

    assert ("0", "SYNC_MASTER") == (
        found[leader.node]["brokerId"],
        found[leader.node]["brokerRole"],
    )
    assert {(str(int(node[1:]) + 1), "SLAVE") for node in found if node != leader.node} == {
        (settings["brokerId"], settings["brokerRole"])
        for node, settings in found.items()
        if node != leader.node
    }
