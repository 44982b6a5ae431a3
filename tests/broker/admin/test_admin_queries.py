"""Tests of `dledger_py.admin` queries and updates against a real broker."""

from pathlib import Path

import pytest
import trio

from dledger_py.admin import UnknownName, groups
from dledger_py.admin.broker_groups import settings
from dledger_py.admin.messages import lookups
from dledger_py.admin.messages.lookups import ConsumeStatus
from dledger_py.admin.messages.topic_reader import stored_between
from dledger_py.client.errors import ResponseError
from dledger_py.remoting.wire.message import offset_message_id, pack_host
from tests.broker.admin.admin_harness import admin_harness
from tests.polling import PATIENCE_S


async def test_a_message_is_found_by_every_kind_of_lookup(tmp_path: Path) -> None:
    async with admin_harness(tmp_path) as at:
        first = await at.client.send("orders", b"one", keys=["k1"], tag="paid", queue=0)
        await at.client.send("orders", b"two", keys=["k1"], queue=1)
        by_key = (await lookups.search(at.admin, "orders", "k1")).messages
        (by_unique,) = await lookups.by_id(at.admin, "orders", first.message_id)
        (by_offset,) = await lookups.by_id(at.admin, "orders", first.offset_message_id)
        stored_ms = round(by_offset.stored_at.timestamp() * 1000)
        all_bodies = [
            stored.body async for stored in stored_between(at.client, "orders", 0, 2**63 - 1)
        ]
        paid = [
            stored.body
            async for stored in stored_between(
                at.client, "orders", stored_ms, stored_ms, tags="paid"
            )
        ]
        before = [stored async for stored in stored_between(at.client, "orders", 0, stored_ms - 1)]

    assert {b"one", b"two"} == {stored.body for stored in by_key}
    assert by_unique == by_offset
    assert ([b"one", b"two"], [b"one"], []) == (all_bodies, paid, before)


async def test_consumer_groups_can_be_created_reset_and_deleted(tmp_path: Path) -> None:
    async with admin_harness(tmp_path) as at:
        admin = at.admin
        for number in range(4):
            await at.client.send("orders", b"%d" % number, queue=number % 2)
        with pytest.raises(UnknownName, match="'shop'"):
            await groups.settings(admin, "shop")
        updated = await groups.update(
            admin, "shop", {"retry_max_times": 3}, cluster="DefaultCluster"
        )
        await groups.update(admin, "shop", {"consume_enable": False}, broker_address=updated[0])
        (shop,) = await groups.settings(admin, "shop")
        await groups.update(admin, "audit", {}, cluster="DefaultCluster")
        to_one = await groups.reset(admin, "shop", "orders", queue_id=1, offset=1, force=True)
        to_end = await groups.reset(admin, "shop", "orders", force=True)
        to_start = await groups.reset(admin, "shop", "orders", at_ms=0)
        await groups.reset(admin, "shop", "orders", force=True)
        await groups.clone(admin, "shop", "audit", "orders", offline=True, force=True)
        progress = await admin.consumer_progress("audit")
        (message, *_) = [
            stored async for stored in stored_between(at.client, "orders", 0, 2**63 - 1)
        ]
        tracks = {track.group: track.status for track in await lookups.tracks(admin, message)}
        with pytest.raises(UnknownName, match="group 'shop' has no connected consumers"):
            await groups.consumers(admin, "shop")
        with pytest.raises(UnknownName, match="'nobody' is not connected to group 'shop'"):
            await groups.consumer_running_info(admin, "shop", "nobody")
        await groups.delete(admin, "shop", clean=True, cluster="DefaultCluster", force=True)
        with pytest.raises(UnknownName):
            await groups.settings(admin, "shop")

    assert ("broker-a", 3, False) == (
        shop.broker_name,
        shop.config.retry_max_times,
        shop.config.consume_enable,
    )
    assert [(1, 1)] == [(target.queue_id, target.offset) for target in to_one]
    assert [(0, 2), (1, 2)] == [(target.queue_id, target.offset) for target in to_end]
    assert [(0, 0), (1, 0)] == [(target.queue_id, target.offset) for target in to_start]
    assert 0 == progress.lag
    assert {"shop": ConsumeStatus.CONSUMED, "audit": ConsumeStatus.CONSUMED} == tracks


async def test_connected_clients_are_listed(tmp_path: Path) -> None:
    async with admin_harness(tmp_path) as at:
        await at.client.send("orders", b"x")
        async with at.client.consumer("shop", {"orders": "paid"}):
            with trio.fail_after(PATIENCE_S):
                while True:
                    try:
                        online = await groups.consumers(at.admin, "shop")
                        break
                    except UnknownName:
                        pass
        address = "{}:{}".format(*at.leader.address)
        none = await groups.group_producers(at.admin, "nobody", "orders")
        producers = await groups.producers(at.admin, address)

    assert ["PYTHON"] == [connection.language for connection in online.connection_set]
    assert "paid" == online.subscription_table["orders"].sub_string
    assert () == none
    assert isinstance(producers, dict)


async def test_settings_and_permissions_can_be_changed(tmp_path: Path) -> None:
    async with admin_harness(tmp_path) as at:
        admin = at.admin
        (address,) = await settings.update(admin, {"maxMessageSize": "4"}, cluster="DefaultCluster")
        ((_, shown),) = await settings.read_settings(admin, broker_address=address)
        with pytest.raises(ResponseError, match="brokerName"):
            await settings.update(admin, {"brokerName": "b"}, broker_address=address)
        await admin.update_topic_perm("orders", 4, cluster="DefaultCluster")
        topic = at.leader.broker.context.state.topics.get("orders")
        with pytest.raises(ResponseError, match="17"):
            await admin.update_topic_perm("nobody", 4, cluster="DefaultCluster")

    assert "4" == shown["maxMessageSize"]
    assert (4, 2, 2) == (topic.perm, topic.read_queues, topic.write_queues)


async def test_only_expired_transactions_are_resumed(tmp_path: Path) -> None:
    async with admin_harness(tmp_path) as at:
        receipt = await at.client.send("orders", b"x")
        with pytest.raises(ResponseError, match="TRANS_CHECK_MAX_TIME_TOPIC"):
            await settings.resume_transaction(at.admin, receipt.offset_message_id)
        for other in ("rubbish", offset_message_id(pack_host("10.1.2.3", 1), 0)):
            with pytest.raises(UnknownName, match="offset message id"):
                await settings.resume_transaction(at.admin, other)
