"""Tests that two simultaneous changes to a definition both apply, or that one is refused."""

import pytest
import trio

from dledger_py.admin import User, groups, retention
from dledger_py.admin.definitions import definitions, stored_settings
from dledger_py.client import connect
from dledger_py.client.errors import ClientError, ResponseError
from tests.admin.two_groups import open_two_groups
from tests.broker.peers.cluster import A, B, open_cluster


async def together(*calls):
    """Run the calls concurrently, and return the error of each, or None."""
    errors = [None] * len(calls)

    async def run(number):
        try:
            await calls[number]()
        except ClientError as error:
            errors[number] = error

    async with trio.open_nursery() as nursery:
        for number in range(len(calls)):
            nursery.start_soon(run, number)
    return errors


async def topic_settings(admin):
    return [await admin.topic_config(address, "x") for address in await admin.masters(None, None)]


async def test_changes_of_different_settings_of_a_topic_all_apply(tmp_path):
    async with open_cluster(tmp_path, A, B) as cluster:
        admin = cluster.admin
        await admin.update_topic("x")

        errors = await together(
            lambda: admin.update_topic("x", read_queues=12),
            lambda: admin.update_topic("x", order=True),
            lambda: admin.update_topic_perm("x", 4),
            lambda: admin.set_quota("topic", "x", messages_per_second=5),
            lambda: retention.set_rule(admin, "x", "forever"),
        )

        assert not any(errors)
        for config in await topic_settings(admin):
            assert (12, True, 4) == (config.read_queue_nums, config.order, config.perm)
            assert {"5", "forever"} == set(config.attributes.values())


async def test_changes_of_different_settings_of_a_consumer_group_all_apply(tmp_path):
    async with open_cluster(tmp_path, A, B) as cluster:
        admin = cluster.admin
        await groups.update(admin, "x", {}, attributes="+priority.factor=10")

        errors = await together(
            lambda: groups.update(admin, "x", {"retry_max_times": 3}),
            lambda: groups.update(admin, "x", {"consume_enable": False}),
            lambda: groups.replace_attributes(admin, "x", {"priority.factor": "20"}),
            lambda: admin.set_quota("group", "x", messages_per_second=5),
        )

        assert not any(errors)
        for config in (entry.config for entry in await groups.settings(admin, "x")):
            assert (3, False) == (config.retry_max_times, config.consume_enable)
            assert {"5", "20"} == set(config.attributes.values())


@pytest.mark.parametrize("exists", [True, False], ids=["update", "creation"])
async def test_one_of_two_values_for_a_setting_wins_in_every_broker_group(tmp_path, exists):
    async with open_cluster(tmp_path, A, B) as cluster:
        admin = cluster.admin
        if exists:
            await admin.update_topic("x")

        first, second = await together(
            lambda: admin.update_topic("x", read_queues=10),
            lambda: admin.update_topic("x", read_queues=12),
        )

        winner = 12 if first else 10
        assert not (first and second)
        assert f"has just set readQueueNums to {winner}" in str(first or second)
        assert [winner] * 2 == [config.read_queue_nums for config in await topic_settings(admin)]


@pytest.mark.parametrize(
    ("meanwhile", "reason"),
    [
        (lambda admin: retention.set_rule(admin, "x", "20GiB"), "changed its retention rule"),
        (lambda admin: admin.delete_topic("x"), "deleted it"),
    ],
    ids=["rule", "deletion"],
)
async def test_a_plan_neither_mixes_two_rules_nor_undoes_a_deletion(tmp_path, meanwhile, reason):
    async with open_cluster(tmp_path, A) as cluster:
        admin = cluster.admin
        await admin.update_topic("x")
        stored = await stored_settings.of_topic(admin, "x")
        plan = stored.plan({A: {**stored.by_broker[A], "attributes": {"reserve.time": "168"}}})
        await meanwhile(admin)
        expected = await topic_settings(admin)

        with pytest.raises(ResponseError, match=reason):
            await definitions.apply(admin, plan)

        assert expected == await topic_settings(admin)


async def test_a_rule_is_refused_if_another_was_set_since_its_preview(tmp_path):
    async with open_cluster(tmp_path, A) as cluster:
        admin = cluster.admin
        (address,) = await admin.update_topic("x")
        read = {address: await admin.topic_config(address, "x")}
        await retention.set_rule(admin, "x", "20GiB")

        with pytest.raises(ResponseError, match="changed its retention rule"):
            await admin.update_topic("x", attributes="+reserve.time=168", based_on=read)


async def test_clients_that_ensure_a_topic_keep_the_most_queues_and_other_changes(tmp_path):
    async with open_cluster(tmp_path, A) as cluster:
        admin = cluster.admin
        await admin.update_topic("x")

        async def ensure(queues):
            async with connect(admin.name_servers) as client:
                await client.ensure_topic("x", queues=queues, message_type="NORMAL")

        errors = await together(
            lambda: ensure(12), lambda: ensure(10), lambda: admin.update_topic("x", order=True)
        )

        (config,) = await topic_settings(admin)
        assert ([None] * 3, 12, True) == (errors, config.write_queue_nums, config.order)


async def test_changes_within_one_millisecond_have_different_versions(tmp_path, monkeypatch):
    async with open_cluster(tmp_path, A) as cluster:
        admin, broker = cluster.admin, cluster.leader(A)
        frozen_ms = broker.now_ms()
        monkeypatch.setattr(broker, "now_ms", lambda: frozen_ms)
        versions = []

        for queues in (9, 10):
            await admin.update_topic("x", read_queues=queues)
            versions.append(broker.state.change_times.get("topic", "x"))

        assert versions[0] != versions[1]


@pytest.mark.not_awkward("groups", "follower", "gap", "slow-link", reason="it builds a cluster")
async def test_a_new_secret_undoes_no_other_change_of_the_user(tmp_path):
    async with open_two_groups(tmp_path) as scene:
        admin = scene.admin
        read = [user for user in await admin.users() if user.name == "ann"]
        await admin.update_user("ann", enabled=False)

        await admin.create_user("ann", "another secret", based_on=read)

        assert User(name="ann", enabled=False) in await admin.users()
        with pytest.raises(ResponseError, match="user ann already exists"):
            await admin.create_user("ann", "a third secret", based_on=[])
