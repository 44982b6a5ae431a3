"""Tests a rolling upgrade from the processes of an earlier release to this version."""

import json

import pytest
import trio

from dledger_py import __version__
from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.admin.groups import update as update_group
from dledger_py.admin.records import UnknownName
from dledger_py.broker.state.feature_level import HIGHEST, MEMBER_PROOF
from dledger_py.client import SendRefused, connect
from dledger_py.client.errors import ResponseError
from dledger_py.cluster.layout import node_names
from dledger_py.cluster.local import LocalCluster
from dledger_py.cluster.servers import ServerProcess
from dledger_py.ledger.peers.member_proof import FILE_NAME
from dledger_py.remoting.commands.operations import GetBrokerRuntime
from dledger_py.remoting.commands.topics import GetTopic
from dledger_py.remoting.secret_files import create_secret_file
from tests.e2e.feature_levels import levels_of, wait_level
from tests.polling import wait_next_poll, wait_until
from tests.released.ordered_pops import pop_one, send_ordered
from tests.released.sources import extract_sources
from tests.released.switchable_broker import release_link
from tests.transactional import TRANSACTIONAL

pytestmark = pytest.mark.e2e

DEADLINE_S = 180
MODULES = {"namesrv": "dledger_py.namesrv", "broker": "tests.released.switchable_broker"}
RELEASES = {"0.2.0": ("15dced2", 2), "0.4.0": ("0b375b11", 3)}
"""The commit and the highest feature level of each release."""
BEFORE_ARCHIVE = "50771586"  # Release 0.7.0, whose highest feature level is 5.
BEFORE_PROOFS = "9c6fc658"  # Release 0.11.0, whose members cannot prove the cluster key.
ARCHIVE_ATTRIBUTES = (
    "reserve.time=1",
    "reserve.bytes=1000",
    "reserve.mode=forever",
    "cleanup.policy=COMPACTION",
    "quota.messages.per.second=5",
)


@pytest.fixture(autouse=True)
def _upgraded_members_start_directly(monkeypatch):
    """Start a member of this version as an ordinary broker, so that it can be forked."""
    spawn = ServerProcess._spawn

    def spawn_directly(server, ready_fd):
        if server.module == MODULES["broker"]:
            config_path = server.arguments[server.arguments.index("--config") + 1]
            if not release_link(config_path).exists():
                server.module = "dledger_py.broker"
        return spawn(server, ready_fd)

    monkeypatch.setattr(ServerProcess, "_spawn", spawn_directly)


async def upgrade(cluster, node):
    await cluster.stop(node)
    release_link(cluster.layout.config_path(node)).unlink()
    await cluster.start(node)


async def make_leader(cluster, node):
    """Transfer leadership to a member, and return its address."""
    while await cluster.wait_leader() != node:
        try:
            await cluster.admin().transfer_leader(node)
        except (ResponseError, UnknownName):  # The member is behind, or the route is outdated.
            await wait_next_poll()
    return cluster.members[node].address


async def check_keyed_pops_keep_order_per_queue(admin, leader, group):
    await update_group(admin, group, {})
    for expected in (b"a1", b"b1"):
        body, ack = await pop_one(admin, leader, group, by_message_group=True)
        assert expected == body
        assert (None, None) == await pop_one(admin, leader, group, by_message_group=True)
        await admin.ask(leader, ack)


async def check_new_topic_types_are_refused(admin, reason):
    for kind in ("LITE", "PRIORITY"):
        with pytest.raises(ResponseError, match=reason):
            await admin.update_topic("Early", attributes=f"+message.type={kind}")


async def check_new_member_refuses(mq, admin):
    await check_new_topic_types_are_refused(admin, "requires feature level 4; upgrade all members")
    with pytest.raises(ResponseError, match="requires feature level 4; upgrade all members"):
        await update_group(admin, "early", {"attributes": {"+order.scope": "message_group"}})
    await check_rules_and_quotas_are_refused(admin)
    with pytest.raises(SendRefused, match="cannot have lite topics"):
        await mq.send("KeptOrdered", b"too early", lite_topic="alice")


async def check_rules_and_quotas_are_refused(admin):
    for attribute in ARCHIVE_ATTRIBUTES:
        with pytest.raises(ResponseError, match="requires feature level 6; upgrade all members"):
            await admin.update_topic("Early", attributes=f"+{attribute}")
    with pytest.raises(ResponseError, match="requires feature level 6; upgrade all members"):
        await update_group(admin, "early", {"attributes": {"+quota.bytes.per.second": "9"}})


async def check_old_group_keeps_order_per_queue(admin, leader, first_ack):
    """The message that the old release delivered blocks the queue, and its handle is valid."""
    assert (None, None) == await pop_one(admin, leader, "packing")
    assert (None, None) == await pop_one(admin, leader, "packing", by_message_group=True)
    await admin.ask(leader, first_ack)
    for expected in (b"b1", b"a2", b"b2"):
        body, ack = await pop_one(admin, leader, "packing")
        assert expected == body
        assert (None, None) == await pop_one(admin, leader, "packing")
        await admin.ask(leader, ack)


async def check_order_per_message_group(admin, leader):
    await update_group(admin, "keyed", {"attributes": {"+order.scope": "message_group"}})
    assert [b"a1", b"b1", None] == [(await pop_one(admin, leader, "keyed"))[0] for _ in range(3)]


async def check_transaction(mq, offset):
    async with mq.transaction("Paid", b"paid", queue=0):
        pass
    assert offset + 1 == await mq.max_offset("Paid", 0)


async def check_priorities(mq, admin):
    await admin.update_topic("Jobs", attributes="+message.type=PRIORITY")
    for priority in (0, 2, 1):
        await mq.send("Jobs", b"job", priority=priority)
    async with mq.pop_consumer("workers", "Jobs") as jobs:
        for expected in (2, 1, 0):
            job = await anext(jobs)
            job.ack()
            assert expected == job.priority


async def check_lite_topics(mq, admin):
    await admin.update_topic("Sessions", attributes="+message.type=LITE")
    await update_group(admin, "gateway", {"attributes": {"+lite.bind.topic": "Sessions"}})
    for name in ("alice", "bob"):
        await mq.send("Sessions", f"for {name}".encode(), lite_topic=name)
    async with mq.lite_consumer("gateway", "Sessions", ["bob"]) as messages:
        message = await anext(messages)
        message.ack()
        assert b"for bob" == message.body


async def check_rules_and_quotas(cluster, admin):
    """The rules also survive a restart of every member."""
    for number, attribute in enumerate(ARCHIVE_ATTRIBUTES):
        await admin.update_topic(f"Ruled{number}", attributes=f"+{attribute}")
    for node in cluster.members:
        await cluster.stop(node)
        await cluster.start(node)
    leader = cluster.members[await cluster.wait_leader()].address
    for number, attribute in enumerate(ARCHIVE_ATTRIBUTES):
        reply = await admin.ask(leader, GetTopic(topic=f"Ruled{number}"))
        assert dict([attribute.split("=")]) == json.loads(reply.body)["attributes"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("release", RELEASES)
async def test_new_features_start_only_after_the_last_member_is_upgraded(release, tmp_path) -> None:
    assert release != __version__
    commit, old_level = RELEASES[release]
    extract_sources(commit, tmp_path / release)
    for node in node_names(3):
        release_link(tmp_path / f"{node}.toml").symlink_to(tmp_path / release)
    with trio.fail_after(DEADLINE_S):
        async with (
            LocalCluster(tmp_path, modules=MODULES).running() as cluster,
            connect(cluster.namesrv_address, timeout_s=30, **TRANSACTIONAL) as mq,
        ):
            admin, old_node = cluster.admin(), await cluster.wait_leader()
            new_nodes = sorted(cluster.members.keys() - {old_node})
            await wait_level(cluster, old_level)
            await send_ordered(mq, admin)
            await update_group(admin, "packing", {})
            body, first_ack = await pop_one(admin, cluster.members[old_node].address, "packing")
            assert b"a1" == body

            for node in new_nodes:
                await upgrade(cluster, node)
            leader = await make_leader(cluster, new_nodes[0])
            await check_new_member_refuses(mq, admin)
            await check_keyed_pops_keep_order_per_queue(admin, leader, "with-new-leader")
            await check_transaction(mq, 0)

            # The old release must replay what the new leader wrote, and must be able to lead.
            await cluster.kill(old_node)
            await cluster.start(old_node)
            assert (old_level, HIGHEST) == await levels_of(cluster, new_nodes[0])
            leader = await make_leader(cluster, old_node)
            assert (old_level, old_level) == await levels_of(cluster, old_node)
            await check_new_topic_types_are_refused(admin, "message.type")
            await check_keyed_pops_keep_order_per_queue(admin, leader, "with-old-leader")

            await upgrade(cluster, old_node)
            await wait_level(cluster, HIGHEST)
            leader = await make_leader(cluster, old_node)
            await check_old_group_keeps_order_per_queue(admin, leader, first_ack)
            await check_order_per_message_group(admin, leader)
            await check_transaction(mq, 1)
            await check_priorities(mq, admin)
            await check_lite_topics(mq, admin)
            await check_rules_and_quotas(cluster, admin)


async def test_the_archive_is_used_only_after_the_last_member_is_upgraded(tmp_path) -> None:
    extract_sources(BEFORE_ARCHIVE, tmp_path / "old")
    release_link(tmp_path / "n0.toml").symlink_to(tmp_path / "old")
    with trio.fail_after(DEADLINE_S):
        async with (
            LocalCluster(tmp_path, modules=MODULES).running() as cluster,
            connect(cluster.namesrv_address, timeout_s=30, **TRANSACTIONAL) as mq,
        ):
            admin = cluster.admin()
            await wait_level(cluster, 5)
            await make_leader(cluster, "n1")
            await check_rules_and_quotas_are_refused(admin)
            await admin.update_topic("Orders", attributes="+reserve.time=-1")
            await mq.send("Orders", b"early", queue=0)
            assert (5, 5) == await levels_of(cluster, "n0")

            await upgrade(cluster, "n0")
            await wait_level(cluster, HIGHEST)
            for number, attribute in enumerate(ARCHIVE_ATTRIBUTES):
                await admin.update_topic(f"Ruled{number}", attributes=f"+{attribute}")
            assert 1 == await mq.max_offset("Orders", 0)


async def requires_proof(cluster, node):
    reply = await cluster.admin().ask(cluster.members[node].address, GetBrokerRuntime())
    return json.loads(reply.body)["table"]["membersProveKey"] == "true"


async def test_members_require_the_proof_once_the_last_one_is_upgraded(tmp_path) -> None:
    extract_sources(BEFORE_PROOFS, tmp_path / "old")
    links = {node: release_link(tmp_path / f"{node}.toml") for node in node_names(3)}
    for link in links.values():
        link.symlink_to(tmp_path / "old")
    keys = ClusterKeys((b"k" * 32,))
    create_secret_file(tmp_path / "key", "k" * 32)
    settings = {"access.mode": "enforcing", "access.key_file": str(tmp_path / "key")}
    account = {"access_key": SERVER_USER, "secret_key": keys.server_secrets[0]}
    with trio.fail_after(DEADLINE_S):
        async with (
            LocalCluster(tmp_path, modules=MODULES, settings=settings).running() as cluster,
            connect(cluster.namesrv_address, timeout_s=30, **account) as mq,
        ):
            await wait_level(cluster, MEMBER_PROOF - 1)
            for node in ("n0", "n1"):
                await upgrade(cluster, node)
                await make_leader(cluster, node)
                await mq.send("Orders", b"with a new leader")
                assert not await requires_proof(cluster, node)

            # The next send needs the new member to follow one that has been rolled back.
            await cluster.stop("n0")
            links["n0"].symlink_to(tmp_path / "old")
            await cluster.start("n0")
            await make_leader(cluster, "n0")
            await cluster.stop("n2")
            await mq.send("Orders", b"with an old leader")

            await upgrade(cluster, "n2")
            await upgrade(cluster, "n0")
            await wait_level(cluster, MEMBER_PROOF)
            assert all([await requires_proof(cluster, node) for node in links])
            await wait_until(lambda: len(list(tmp_path.rglob(FILE_NAME))) == 3)
            await mq.send("Orders", b"with proofs")
