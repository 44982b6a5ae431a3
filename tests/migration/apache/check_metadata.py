"""Reads the metadata that Apache's real brokers have written, in each of their layouts."""

import hashlib
import time
from pathlib import Path

import pytest
from attrs import evolve, frozen

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.policies import PolicyRule, to_acl_info
from dledger_py.admin.requests.requester import Requester, ask
from dledger_py.broker.state.request_modes import RequestMode
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.client.errors import ClientError
from dledger_py.migration.errors import MigrationRefused
from dledger_py.migration.metadata import read_metadata
from dledger_py.migration.offline.store_import import ImportOptions, import_store
from dledger_py.remoting.commands import access, assignments, groups, topics
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.offsets import GetMaxOffset, UpdateConsumerOffset
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire.schema import Request
from tests.migration.apache.servers import CLUSTER, START_TIMEOUT_S, VERSIONS, open_apache
from toolchain.children import wait_until

pytestmark = pytest.mark.e2e

AUTH = "org.apache.rocketmq.auth"
SETTINGS = {
    "flushConsumerOffsetInterval": 500,
    "authenticationMetadataProvider": (
        f"{AUTH}.authentication.provider.LocalAuthenticationMetadataProvider"
    ),
    "authorizationMetadataProvider": (
        f"{AUTH}.authorization.provider.LocalAuthorizationMetadataProvider"
    ),
}
ROCKSDB = {"storeType": "defaultRocksDB"}
V2 = {"configManagerVersion": "v2"}
LAYOUTS = {
    "json": {},
    "json-lmq": {"enableLmq": "true", "enableMultiDispatch": "true"},
    "rocksdb": ROCKSDB,
    "rocksdb-single": ROCKSDB | {"useSingleRocksDBForAllConfigs": "true"},
    "rocksdb-v2": V2,
    "rocksdb-v2-with-queues": V2 | ROCKSDB,
}
LAYOUTS_BY_RELEASE = {
    "4.9": ["json"],
    "5.3": ["rocksdb", "rocksdb-v2"],
    "5.5": [layout for layout in LAYOUTS if layout != "json"],
}
CASES = [(version, layout) for version in VERSIONS for layout in LAYOUTS_BY_RELEASE[version[:3]]]
RULES = {
    PolicyRule(policy_type=kind, resource=name, actions=actions, sources=sources, allows=allows)
    for kind, name, actions, sources, allows in (
        ("Custom", "Topic:orders*", ("Pub", "Sub"), ("10.0.0.0/8",), True),
        ("Custom", "Topic:orders-secret", ("All",), (), False),
        ("Custom", "Group:*", ("Sub",), (), True),
        ("Default", "*", ("Get",), (), True),
    )
}


@frozen(kw_only=True)
class ForbidGroup(Request[None]):
    code = 353
    group: str
    topic: str
    readable: bool = False


class Operator:
    """Changes one broker's metadata. The broker needs no name server for that."""

    def __init__(self, apache, **settings):
        broker = apache.configure("broker", **SETTINGS, **settings)
        own_settings = {k: v for k, v in broker.settings.items() if k != "namesrvAddr"}
        self.apache, self.broker = apache, evolve(broker, settings=own_settings)
        self.requester = Requester(broker.address, 60)

    async def start(self, **changes):
        async def responds():
            try:
                return bool(await self.ask(topics.GetAllTopics()))
            except ClientError:
                return False

        self.apache.start(self.broker, **changes)
        await self.wait(responds)

    async def wait(self, condition):
        explain = self.apache.children.tails
        await wait_until(condition, what="waiting", explain=explain, timeout_s=START_TIMEOUT_S)

    async def ask(self, request, body=None):
        encoded = body if isinstance(body, bytes) else encode_body(body) if body else b""
        return await ask(self.requester, self.broker.address, request, encoded)

    async def create_topic(self, name, **fields):
        defaults = {"read_queue_nums": 3, "write_queue_nums": 2, "perm": 6}
        await self.ask(topics.CreateTopic(topic=name, default_topic="TBW102", **defaults | fields))

    async def commit(self, group, topic, queue_id, offset):
        await self.ask(
            UpdateConsumerOffset(
                consumer_group=group, topic=topic, queue_id=queue_id, commit_offset=offset
            )
        )

    async def kill_when_saved(self, key, offset):
        """Kill the broker once it has saved an offset, so that RocksDB's tables are not flushed."""

        async def is_saved():
            try:
                return read_metadata(self.broker.store, without_users=True).offsets[key] == offset
            except MigrationRefused, KeyError:  # The broker is still writing.
                return False

        await self.wait(is_saved)
        await self.apache.kill(self.broker)


async def fill(operator, is_release_5):
    await operator.create_topic("orders", order=True, attributes="+message.type=FIFO")
    await operator.create_topic("deleted")
    await operator.ask(topics.DeleteTopic(topic="deleted"))
    group = groups.GroupConfig(group_name="billing", retry_max_times=3, consume_enable=False)
    await operator.ask(groups.CreateGroup(), group)
    send = SendMessage(producer_group="p", topic="automatic", queue_id=3, default_topic="TBW102")
    await operator.ask(send, b"body")

    async def is_dispatched():
        return (await operator.ask(GetMaxOffset(topic="automatic", queue_id=3))).header.offset == 1

    await operator.wait(is_dispatched)
    if not is_release_5:
        return
    await operator.ask(ForbidGroup(group="billing", topic="orders"))
    await operator.ask(groups.CreateGroup(), group)  # RocksDB's log is flushed only by this change.
    mode = assignments.RequestMode(
        topic="orders", consumer_group="billing", mode="POP", pop_share_queue_num=2
    )
    await operator.ask(assignments.SetRequestMode(), mode)
    for name, kind, status in (("alice", "Normal", "disable"), ("root", "Super", "enable")):
        user = access.UserInfo(username=name, password=f"{name}-sécret", user_type=kind)
        await operator.ask(access.CreateUser(username=name), user)
        await operator.ask(access.UpdateUser(username=name), evolve(user, user_status=status))
    await operator.ask(access.CreateAcl(subject="User:alice"), to_acl_info("alice", list(RULES)))


def fingerprint(store: Path):
    files = (path for path in (store / "config").rglob("*") if path.is_file())
    return {
        path: (path.stat().st_mtime_ns, hashlib.sha256(path.read_bytes()).digest())
        for path in files
    }


@pytest.mark.parametrize(("version", "layout"), CASES)
async def test_a_killed_brokers_metadata_is_read(version, layout, tmp_path):
    is_release_5, is_v2 = version.startswith("5."), "v2" in layout
    async with open_apache(version, tmp_path) as apache:
        operator = Operator(apache, **LAYOUTS[layout])
        await operator.start()
        await fill(operator, is_release_5)
        await operator.commit("billing", "orders", 1, 7)
        await operator.kill_when_saved(("billing", "orders", 1), 7)
    store, keys = operator.broker.store, ClusterKeys.create(tmp_path / "key")
    before = fingerprint(store)

    options = ImportOptions(
        stores=[store], broker_name="new", key_file=tmp_path / "key", dry_run=True
    )
    plan = import_store(options, now_ms=time.time_ns() // 1_000_000).plan
    metadata = plan.metadata

    assert range(1) == plan.selection.ranges["automatic", 3]
    assert before == fingerprint(store)
    assert {"orders", "automatic"} == metadata.topics.keys()
    attributes = (("message.type", "FIFO"),) if is_release_5 else ()
    assert metadata.topics["orders"] == TopicConfig(
        name="orders", read_queues=3, write_queues=2, order=is_release_5, attributes=attributes
    )
    assert 4 == metadata.topics["automatic"].write_queues
    group = metadata.groups["billing"]
    assert (3, False) == (group.retry_max_times, group.consume_enable)
    assert 7 == metadata.offsets["billing", "orders", 1]
    if not is_v2:  # That layout saves neither the broker's own topics nor the forbidden table.
        assert (CLUSTER, "apache-a") == (metadata.cluster_name, metadata.broker_name)
        assert is_release_5 == any("forbidden to read 'orders'" in n for n in metadata.notes)
    if is_release_5:
        assert {("orders", "billing"): RequestMode("POP", 2)} == metadata.request_modes
        alice, root = metadata.users
        assert ("alice", False, False) == (alice.name, alice.is_super, alice.enabled)
        assert ("root", True, True) == (root.name, root.is_super, root.enabled)
        assert RULES == set(alice.entries)
        assert "alice-sécret".encode() == keys.decrypt("alice", alice.encrypted_secret)


@pytest.mark.parametrize("version", [version for version in VERSIONS if version >= "5.5"])
async def test_the_files_of_a_previous_layout_are_never_used_silently(version, tmp_path):
    async with open_apache(version, tmp_path) as apache:
        operator = Operator(apache)
        store = operator.broker.store
        for offset, layout in enumerate(("json", "rocksdb", "json")):
            await operator.start(**LAYOUTS[layout])
            await operator.create_topic(f"topic-{offset}")
            await operator.ask(groups.CreateGroup(), groups.GroupConfig(group_name="billing"))
            await operator.commit("billing", "topic-0", 0, offset)
            await apache.stop(operator.broker)
            if layout == "rocksdb":
                metadata = read_metadata(store)
                assert {"topic-0", "topic-1"} == metadata.topics.keys()
                assert 1 == metadata.offsets["billing", "topic-0", 0]
                assert any("format json is ignored" in note for note in metadata.notes)

    with pytest.raises(MigrationRefused, match="set --metadata-format to rocksdb"):
        read_metadata(store)
    metadata = read_metadata(store, metadata_format="json")
    assert {"topic-0", "topic-2"} == metadata.topics.keys()
    assert 2 == metadata.offsets["billing", "topic-0", 0]
