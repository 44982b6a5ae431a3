"""Tests that a new broker group obtains the cluster's users and consumer groups."""

from unittest.mock import AsyncMock

import pytest
import trio
from structlog.testing import capture_logs

from dledger_py.admin import partial_results
from dledger_py.admin.broker_groups import settings
from dledger_py.admin.requests.missing_groups import NO_USERS
from dledger_py.admin.requests.requester import ask
from dledger_py.broker.peers import adoption, catalogue, sources
from dledger_py.broker.state.peers import Peer
from dledger_py.client.errors import AccessDenied, ClientError, ResponseError
from dledger_py.ledger.errors import NotLeader
from dledger_py.remoting.commands.access import DeleteUser
from dledger_py.remoting.commands.definitions import AWAITING_USERS
from dledger_py.remoting.commands.groups import CreateGroup, DeleteGroup, GroupConfig
from dledger_py.remoting.commands.operations import GetBrokerRuntime
from tests.broker.peers.growing_cluster import growing_cluster
from tests.polling import wait_until

BILLING = GroupConfig(group_name="billing", retry_max_times=3)


def users(state):
    return [user.name for user in state.users]


async def wait_attempts(monkeypatch, name, count=3):
    """Wait until a broker group has looked for other groups several more times."""
    attempts = []

    async def find_sources(broker):
        attempts.append(broker.config.broker_name)
        return await sources.find_sources(broker)

    monkeypatch.setattr(adoption, "find_sources", find_sources)
    await wait_until(lambda: attempts.count(name) > count)


async def test_a_new_group_obtains_users_policies_quotas_and_groups(tmp_path, monkeypatch):
    monkeypatch.setattr(catalogue, "PAGE_ENTRIES", 2)
    monkeypatch.setattr(adoption, "BATCH_SIZE", 2)
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        admin = cluster.admin
        for name in ("gone", "shop", "u1", "u2", "u3"):
            await admin.create_user(name, "a secret")
        await admin.allow("shop", ["Cluster:*"], ["Get"])
        await admin.set_quota("user", "shop", "send", messages_per_second=5)
        await admin.delete_user("gone")
        await cluster.ask("broker-a", CreateGroup(), BILLING)
        assert [] == await cluster.notes()

        await cluster.add("broker-b")
        new, old = await cluster.wait_adopted("broker-b"), await cluster.wait_adopted("broker-a")

        assert ["shop", "u1", "u2", "u3"] == users(new)
        assert list(old.users) == list(new.users)
        assert [("shop", "send", 5, 0)] == list(new.user_quotas.rows())
        assert 3 == new.groups.get("billing").retry_max_times
        assert new.change_times.get("user", "gone") is not None
        assert () == (await cluster.signed_by("shop").health()).findings


async def test_a_new_group_waits_for_the_only_group_that_knows_a_deletion(tmp_path, monkeypatch):
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        for name in ("fired", "monitor"):
            await cluster.admin.create_user(name, "a secret")
        await cluster.admin.allow("monitor", ["Cluster:*"], ["Get"])
        await cluster.ask("broker-a", CreateGroup(), BILLING)
        second = await cluster.add("broker-b")
        await cluster.wait_adopted("broker-b")
        await cluster.wait_adopted("broker-a")  # Otherwise, it would wait for broker-b too.
        await cluster.ask("broker-b", DeleteUser(username="fired"))
        await cluster.ask("broker-b", DeleteGroup(group_name="billing"))
        await second.stop("n0")

        third = await cluster.add("broker-c", size=3)
        await wait_attempts(monkeypatch, "broker-c")
        assert [] == users(await cluster.state("broker-c"))
        (note,) = await cluster.notes()
        assert note.startswith("broker-c has yet to obtain")
        assert "it waits for broker-b" in note
        monitor = cluster.signed_by("monitor")
        (note,) = await cluster.notes(monitor)
        assert note.startswith("if broker-c is new, it has no users until broker-b can respond")
        assert "removeBrokerGroup" in note

        await third.stop((await third.wait_leader()).node)
        await cluster.groups["broker-b"].start()
        state = await cluster.wait_adopted("broker-c")
        assert ["monitor"] == users(state)
        assert "billing" not in state.groups


async def test_a_name_server_that_lists_nobody_does_not_end_the_adoption(tmp_path, monkeypatch):
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.admin.create_user("shop", "a secret")
        await cluster.groups["broker-a"].stop("n0")
        await cluster.restart_name_server()

        await cluster.add("broker-b")
        await wait_attempts(monkeypatch, "broker-b")
        await cluster.start("broker-a")

        assert ["shop"] == users(await cluster.wait_adopted("broker-b"))


async def test_a_lone_group_repeats_its_lookup_when_another_group_reports(tmp_path, monkeypatch):
    found = []

    async def find_sources(broker):
        others = await sources.find_sources(broker)
        if broker.config.broker_name == "broker-b":
            found.append(list(others))
        return others

    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.admin.create_user("shop", "a secret")
        await cluster.groups["broker-a"].stop("n0")
        await cluster.restart_name_server()
        monkeypatch.setattr(adoption, "ALONE_S", 1e9)
        monkeypatch.setattr(adoption, "find_sources", find_sources)

        await cluster.add("broker-b")
        await wait_until(lambda: found)
        await cluster.start("broker-a")

        assert ["shop"] == users(await cluster.wait_adopted("broker-b"))
        assert 1 == found.count([])


async def test_a_new_group_waits_for_a_peer_that_no_name_server_lists(tmp_path, monkeypatch):
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        broker = await cluster.leader("broker-a")
        broker.context.state.peers.by_name["broker-x"] = Peer("broker-x", "DefaultCluster")

        await wait_until(lambda: "broker-x" in broker.parts.adopter.current.waits_for)
        assert broker.parts.adopter.current.is_pending


async def test_a_deletion_that_is_in_flight_to_the_old_groups_is_respected(tmp_path, monkeypatch):
    has_read, is_deleted, table = trio.Event(), trio.Event(), sources.Source.table

    async def read_and_pause(source, kind):
        result = await table(source, kind)
        has_read.set()
        await is_deleted.wait()
        return result

    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        for name in ("fired", "shop"):
            await cluster.admin.create_user(name, "a secret")
        monkeypatch.setattr(sources.Source, "table", read_and_pause)
        await cluster.add("broker-b")
        await has_read.wait()
        await cluster.ask("broker-a", DeleteUser(username="fired"))
        is_deleted.set()

        assert ["shop"] == users(await cluster.wait_adopted("broker-b"))


async def test_a_group_adopts_neither_from_another_cluster_nor_twice(tmp_path, monkeypatch):
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.admin.create_user("shop", "a secret")
        await cluster.add("other-a", cluster_name="Other")
        await cluster.add("other-b", cluster_name="Other")
        assert [] == users(await cluster.wait_adopted("other-b"))
        await cluster.wait_adopted("other-a")

        await cluster.ask("other-a", CreateGroup(), BILLING)
        await cluster.groups["other-b"].stop("n0")
        await cluster.start("other-b")
        assert not (await cluster.leader("other-b")).parts.adopter.current.is_pending
        assert "billing" not in (await cluster.state("other-b")).groups


async def test_a_new_group_obtains_the_settings_on_which_the_others_agree(tmp_path, monkeypatch):
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        changes = {"fileReservedTime": "720", "autoCreateTopicEnable": "false"}
        await settings.update(cluster.admin, changes)
        await cluster.add("broker-b")
        await cluster.wait_adopted("broker-b")
        address = (await cluster.leader("broker-a")).context.config.advertised
        await settings.update(cluster.admin, {"retentionBytes": "1GiB"}, broker_address=address)

        await cluster.add("broker-c")
        await cluster.wait_adopted("broker-c")

        live = (await cluster.leader("broker-c")).context.settings
        assert changes == live.changed_in_log()
        assert (720, False) == (live.config.retention_hours, live.config.auto_create_topics)


async def test_a_group_that_waits_for_its_users_says_so_and_counts_as_missing(
    tmp_path, monkeypatch
):
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        root, first = cluster.signed_by("root"), (await cluster.leader("broker-a")).context
        with pytest.raises(AccessDenied):  # A group that is alone expects no users.
            await ask(root, first.config.advertised, GetBrokerRuntime())
        await cluster.admin.create_user("root", "a secret", super_user=True)
        with monkeypatch.context() as delay:
            delay.setattr(sources.Source, "summary", AsyncMock(side_effect=ClientError("is down")))
            await cluster.add("broker-b")
            new = (await cluster.leader("broker-b")).context
            await wait_until(new.state.peers.members)

            for user in ("root", "nobody"):
                with pytest.raises(ResponseError) as refusal:
                    await ask(cluster.signed_by(user), new.config.advertised, GetBrokerRuntime())
                assert (14, AWAITING_USERS) == (refusal.value.code, refusal.value.remark)
            for call in (root.quotas, root.users, root.events):
                with partial_results() as missing:
                    await call()
                assert ["broker-b"] == list(missing)
            assert f"broker-b {NO_USERS}" in (await root.health()).findings[0].text

        await cluster.wait_adopted("broker-b")
        with pytest.raises(AccessDenied):
            await ask(cluster.signed_by("nobody"), new.config.advertised, GetBrokerRuntime())


async def test_an_adoption_that_loses_the_leadership_is_repeated_quietly(tmp_path, monkeypatch):
    commands = adoption._commands

    def fail_once(*arguments):
        monkeypatch.setattr(adoption, "_commands", commands)
        raise NotLeader("n1")

    monkeypatch.setattr(adoption, "_commands", fail_once)
    async with growing_cluster(tmp_path, monkeypatch) as cluster:
        with capture_logs() as lines:
            await cluster.add("broker-b")
            await cluster.wait_adopted("broker-b")

    assert commands is adoption._commands
    assert "definitions.not_adopted" not in [line["event"] for line in lines]
