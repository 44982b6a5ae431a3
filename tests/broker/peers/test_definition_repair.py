"""Tests that `health` reports the definitions that differ, and `repairDefinitions` repairs them."""

import json
from contextlib import asynccontextmanager

import msgspec
import pytest

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin import Admin
from dledger_py.admin.access.secrets import read_rotation
from dledger_py.admin.definitions import definition_repair
from dledger_py.admin.health import definition_health
from dledger_py.admin.requests import all_groups
from dledger_py.admin.requests.requester import ask
from dledger_py.client.errors import AccessDenied, Refused
from dledger_py.remoting import definition_tables
from dledger_py.remoting.commands.access import CreateAcl, DeleteUser, UpdateUser, UserInfo
from dledger_py.remoting.commands.definitions import (
    CopyUsers,
    Definition,
    GetDefinitions,
    UserNames,
)
from dledger_py.remoting.commands.groups import CreateGroup, DeleteGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.quotas import SetQuota
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.definition_tables import Table
from tests.access.acls import acl
from tests.broker.peers.growing_cluster import growing_cluster

A, B = "broker-a", "broker-b"
BILLING = GroupConfig(group_name="billing", retry_max_times=3)
NEW_SECRET = UpdateUser(username="shop"), UserInfo(password="another secret")


def topic(name, queues=4, attributes="", **settings):
    return CreateTopic(
        topic=name,
        default_topic="TBW102",
        read_queue_nums=queues,
        write_queue_nums=queues,
        attributes=attributes,
        **{"perm": 6, "topic_filter_type": "SINGLE_TAG", **settings},
    )


@asynccontextmanager
async def two_groups(tmp_path, monkeypatch, size=1, **options):
    """Yield two broker groups, whose users `shop` and `monitor` were encrypted separately."""
    monkeypatch.setattr(definition_tables, "SIMULTANEOUS_MS", 1)
    async with growing_cluster(tmp_path, monkeypatch, **options) as cluster:
        await cluster.add(B, size)
        for name in (A, B):
            await cluster.wait_adopted(name)
        for name in ("shop", "monitor"):
            await cluster.admin.create_user(name, "a secret")
        await cluster.admin.allow("monitor", ["Cluster:*"], ["Get"])
        await age(cluster)
        yield cluster


async def age(cluster):
    """Make all changes so far a minute older."""
    for name in cluster.groups:
        for times in (await cluster.state(name)).change_times.by_kind.values():
            times.update({key: changed_ms - 60_000 for key, changed_ms in times.items()})


async def test_health_reports_each_difference_and_one_command_repairs_them(tmp_path, monkeypatch):
    monkeypatch.setattr(definition_health, "IN_PROGRESS_MS", 50_000)
    async with two_groups(tmp_path, monkeypatch) as cluster:
        await cluster.ask(A, topic("Orders"))
        await cluster.ask(A, CreateGroup(), GroupConfig(group_name="billing"))
        await age(cluster)
        await cluster.ask(B, *NEW_SECRET)
        await cluster.ask(B, CreateAcl(subject="User:shop"), acl("Allow Pub Topic:Orders"))
        await cluster.ask(
            B, SetQuota(kind="user", name="shop", direction="send", bytes_per_second=9)
        )
        await cluster.ask(B, CreateGroup(), BILLING)
        await cluster.ask(B, topic("Orders", 2, "+message.type=FIFO,+reserve.time=9", order=True))

        report = await cluster.signed_by("monitor").health()
        assert report.healthy
        assert [
            "users differ between broker groups: shop (policies, quotas, secret)",
            "consumer groups differ between broker groups: billing (retryMaxTimes)",
            "topics differ between broker groups: Orders (message.type, order, reserve.time)",
        ] == [finding.text.partition(";")[0] for finding in report.findings]

        planned = json.loads((await cluster.repair("--dry-run", "--json")).stdout)
        assert [("copy", B, [A])] * 3 == [(r["action"], r["source"], r["targets"]) for r in planned]
        assert 3 == len(await cluster.notes())

        assert "also allowed Pub on Topic:Orders" in (await cluster.repair()).stderr
        assert 0 == (await cluster.repair("--force")).exit_code
        assert [] == await cluster.notes()
        assert "have the same definitions" in (await cluster.repair()).stdout
        state = await cluster.state(A)
        assert (4, True) == (state.topics.get("Orders").queues, state.topics.get("Orders").order)
        assert (await cluster.state(B)).users.get("shop") == state.users.get("shop")


async def test_a_revocation_that_missed_a_group_degrades_the_cluster(tmp_path, monkeypatch):
    async with two_groups(tmp_path, monkeypatch) as cluster:
        await cluster.ask(A, DeleteUser(username="shop"))
        await age(cluster)

        report = await cluster.admin.health()
        assert (False, True) == (report.healthy, report.allows_restart)
        assert "half-protected" == report.protection.status
        assert "shop (missing in broker-a); run `dledger admin repairD" in report.findings[0].text

        await cluster.repair("--force")
        report = await cluster.admin.health()
        assert (True, "closed") == (report.healthy, report.protection.status)


@pytest.mark.parametrize(
    ("is_new", "deleted_ms_ago", "is_lasting"),
    [(False, None, True), (False, 10, False), (True, None, False), (True, 60_000, True)],
)
async def test_a_change_in_progress_or_a_new_group_is_not_a_gap(is_new, deleted_ms_ago, is_lasting):
    now_ms = definition_health._now_ms()
    user = Definition(name="shop", fingerprint={}, changed_ms=now_ms - 90_000)
    deletion = deleted_ms_ago and Definition(name="shop", changed_ms=now_ms - deleted_ms_ago)
    tables = {
        A: Table(definitions={"shop": user}),
        B: Table(definitions={"shop": deletion} if deletion else {}, is_adopting=is_new),
    }

    assert is_lasting == definition_health._is_lasting("shop", tables)


async def test_a_rotation_that_missed_a_group_cannot_be_finished_before_a_repair(
    tmp_path, monkeypatch
):
    update = UpdateUser(username="shop")
    async with two_groups(tmp_path, monkeypatch) as cluster:
        await cluster.ask(A, update, UserInfo(added_password="new"))
        with pytest.raises(Refused, match="different new secrets"):
            await (await read_rotation(cluster.admin, "shop")).finish()
        assert 0 == (await cluster.repair()).exit_code
        for secret in ("a secret", "new"):
            await cluster.signed_by("shop", secret).cluster_routes()

        await cluster.ask(A, update, UserInfo(drops_old_password=True))
        assert (A, B) == await (await read_rotation(cluster.admin, "shop")).finish()
        assert [] == await cluster.notes()
        with pytest.raises(AccessDenied):
            await cluster.signed_by("shop").cluster_routes()

        monkeypatch.setattr(all_groups, "RETRY_TIMEOUT_FACTOR", 0)
        await cluster.groups[B].stop("n0")
        with pytest.raises(Refused, match=f"nothing was changed.*{B}"):
            await read_rotation(cluster.admin, "shop")


async def test_placement_and_defaults_are_not_differences(tmp_path, monkeypatch):
    async with two_groups(tmp_path, monkeypatch) as cluster:
        await cluster.ask(A, topic("Orders", 8, "+message.type=NORMAL"))
        await cluster.ask(A, CreateGroup(), GroupConfig(group_name="billing"))
        (note,) = await cluster.notes()
        assert note.startswith("broker-b has no topics")
        assert "dledger admin spreadTopics" in note

        await cluster.ask(B, topic("Orders", 2, perm=4))
        with monkeypatch.context() as patch:
            patch.delattr(definition_health, "read_table")  # The digests must be enough.
            assert [] == await cluster.notes()
        await cluster.ask(B, topic("Jobs", 2, "+message.type=FIFO"))
        assert [] == await cluster.notes()


async def test_a_missed_deletion_is_repeated_after_confirmation(tmp_path, monkeypatch):
    async with two_groups(tmp_path, monkeypatch) as cluster:
        await cluster.ask(B, CreateGroup(), BILLING)
        await age(cluster)
        await cluster.ask(A, DeleteUser(username="shop"))
        await cluster.ask(A, DeleteGroup(group_name="billing"))
        state = await cluster.state(B)

        result = await cluster.repair()
        assert (1, True) == (result.exit_code, "--force" in result.stderr)
        assert state.users.get("shop")

        assert 0 == (await cluster.repair("--force")).exit_code
        assert (None, None) == (state.users.get("shop"), state.groups.get("billing"))


async def test_the_operator_decides_what_the_times_do_not(tmp_path, monkeypatch):
    async with two_groups(tmp_path, monkeypatch) as cluster:
        await cluster.ask(B, *NEW_SECRET)
        for name in (A, B):  # Earlier releases record no times.
            (await cluster.state(name)).change_times.by_kind.clear()
        await cluster.ask(A, DeleteUser(username="monitor"))

        result = await cluster.repair("--dry-run")
        assert (1, True) == (result.exit_code, "--from" in result.stderr)
        assert "no broker group 'broker-x'" in (await cluster.repair("--from", "broker-x")).stderr

        assert "lets monitor use broker-a again" in (await cluster.repair("--from", B)).stderr
        assert 0 == (await cluster.repair("--from", B, "--force")).exit_code
        assert list((await cluster.state(B)).users) == list((await cluster.state(A)).users)
        assert (await cluster.state(A)).users.get("monitor")


async def test_a_topic_that_cannot_be_repaired_does_not_block_the_rest(tmp_path, monkeypatch):
    async with two_groups(tmp_path, monkeypatch) as cluster:
        await cluster.ask(A, topic("Prices"))
        await cluster.ask(B, topic("Prices", attributes="+cleanup.policy=COMPACTION"))
        await cluster.ask(B, *NEW_SECRET)

        result = await cluster.repair()

        assert (1, True) == (result.exit_code, "cleanup.policy cannot be changed" in result.stderr)
        assert ["topics"] == [note.split()[0] for note in await cluster.notes()]


async def test_an_outdated_plan_or_a_silent_group_stops_a_repair(tmp_path, monkeypatch):
    monkeypatch.setattr(all_groups, "RETRY_TIMEOUT_FACTOR", 0)
    async with two_groups(tmp_path, monkeypatch) as cluster:
        await cluster.ask(A, *NEW_SECRET)
        plan = await definition_repair.plan(cluster.admin)
        await cluster.ask(B, DeleteUser(username="shop"))
        with pytest.raises(Refused, match="changed meanwhile"):
            await definition_repair.apply(cluster.admin, plan)

        await cluster.groups[B].stop("n0")
        with pytest.raises(Refused, match="cannot read the definitions of broker-b"):
            await definition_repair.plan(cluster.admin)


@pytest.mark.parametrize("mode", ["enforcing", "disabled"])
async def test_only_a_super_user_repairs_users_and_sees_no_secrets(tmp_path, monkeypatch, mode):
    async with two_groups(tmp_path, monkeypatch, size=3, mode=mode) as cluster:
        await cluster.admin.create_user("root", "a secret", super_user=True)
        await cluster.admin.allow("monitor", ["Cluster:*"], ["All"])
        await cluster.ask(A, *NEW_SECRET)
        follower = (await cluster.groups[B].wait_followers())[0].broker.context.config.advertised
        root, names = cluster.signed_by("root"), encode_body(UserNames(names=("shop",)))

        with pytest.raises(Refused, match="only a super user"):
            await ask(cluster.signed_by("monitor"), follower, CopyUsers(source=A), names)
        with pytest.raises(Refused, match="only servers"):
            await ask(root, follower, GetDefinitions(kind="user", with_contents=True))
        with pytest.raises(AccessDenied):
            await ask(Admin(cluster.address), follower, GetDefinitions(kind="user"))
        page = msgspec.json.decode((await ask(root, follower, GetDefinitions(kind="user"))).body)
        assert {""} == {definition["content"] for definition in page["definitions"]}

        await ask(root, follower, CopyUsers(source=A), names)
        assert [] == await cluster.notes()


async def test_a_plan_stays_valid_whichever_equal_copy_seems_newest(tmp_path, monkeypatch):
    async with two_groups(tmp_path, monkeypatch) as cluster:
        await cluster.add("broker-c")
        await cluster.wait_adopted("broker-c")
        for name in (A, B):
            await cluster.ask(name, *NEW_SECRET)
        plan = await definition_repair.plan(cluster.admin)
        await cluster.ask(A, *NEW_SECRET)  # The latency of the responses has the same effect.

        await definition_repair.apply(cluster.admin, plan)

        assert [] == await cluster.notes()


def test_the_fingerprint_of_a_secret_depends_on_the_key_but_not_on_the_nonce():
    old, new = b"o" * 32, b"n" * 32

    def fingerprint(*keys, user="shop", secret="a secret", encrypted_by=old):
        encrypted = ClusterKeys((encrypted_by,)).encrypt(user, secret)
        return ClusterKeys(keys).secret_fingerprint(user, encrypted)

    assert fingerprint(old) == fingerprint(old) == fingerprint(new, old)
    assert fingerprint(old) not in (
        fingerprint(old, secret="another"),
        fingerprint(old, user="other"),
        fingerprint(new, encrypted_by=new),
    )
