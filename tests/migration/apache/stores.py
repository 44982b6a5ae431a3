"""Produces the stores of stopped Apache brokers, together with a record of their contents.

To keep a store for repeated use, run `python -m tests.migration.apache.stores CASE DIRECTORY`.
"""

import json
import re
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio
from attrs import asdict, frozen

from dledger_py.cluster.leaders import addresses_by_group
from tests.migration.apache.application import Application, eventually, message, open_application
from tests.migration.apache.servers import HOST, VERSIONS, Apache, Broker, open_apache
from tests.migration.apache.workload import (
    FILE_SIZE,
    FIRST_LEVEL_COUNT,
    Consumer,
    Expected,
    Workload,
)

RELEASE_4 = next((version for version in VERSIONS if version.startswith("4.")), "4.9.7")
BROKER_NAME = "apache-a"
AUTH = "org.apache.rocketmq.auth"

PLAIN_ACL = """accounts:
  - accessKey: alice-4
    secretKey: alice-secret
    defaultTopicPerm: DENY
    defaultGroupPerm: DENY
    topicPerms: ["plain=PUB|SUB"]
"""
"""Release 4 keeps its users in this file, outside the store."""

SETTINGS = {
    "mappedFileSizeCommitLog": FILE_SIZE,
    "maxMessageSize": FILE_SIZE // 2,
    "autoCreateTopicEnable": "false",
    "flushConsumerOffsetInterval": 1000,
    "flushDelayOffsetInterval": 1000,
    "transactionTimeOut": 2000,
    "transactionCheckInterval": 5000,
    "transactionCheckMax": 1000,
    # By default, Apache 5 records a verdict up to 3 s late, and an early check commits it twice.
    "transactionOpBatchInterval": 100,
    "syncFlushTimeout": 20_000,
    "slaveTimeout": 20_000,
    "recallMessageEnable": "true",
    # By default, a timer is only stored again after two days.
    "timerRollWindowSlot": 12,
    "authenticationMetadataProvider": (
        f"{AUTH}.authentication.provider.LocalAuthenticationMetadataProvider"
    ),
    "authorizationMetadataProvider": (
        f"{AUTH}.authorization.provider.LocalAuthorizationMetadataProvider"
    ),
}


@frozen(kw_only=True)
class Case:
    version: str
    layout: str
    """One of `master`, `master and slave`, `dledger` and `switched`."""
    is_killed: bool
    has_inner_batches: bool = False
    settings: Mapping[str, object] = {}


SYNC_MASTER = {"brokerRole": "SYNC_MASTER", "totalReplicas": 2, "inSyncReplicas": 2}
LITE_TOPICS = {"enableLmq": "true", "enableMultiDispatch": "true"}
ROCKSDB = {"storeType": "defaultRocksDB"}

CASES = {
    "5.5.0-master-slave-killed": Case(
        version="5.5.0",
        layout="master and slave",
        is_killed=True,
        has_inner_batches=True,
        settings=LITE_TOPICS,
    ),
    "4.9-switched-stopped": Case(version=RELEASE_4, layout="switched", is_killed=False),
    "5.3.3-dledger-killed": Case(version="5.3.3", layout="dledger", is_killed=True),
    "5.5.0-rocksdb-stopped": Case(
        version="5.5.0", layout="master", is_killed=False, settings=LITE_TOPICS | ROCKSDB
    ),
}


@frozen(kw_only=True)
class Source:
    """The stores of one broker group. The master's store is the first."""

    stores: list[Path]
    expected: Expected

    def save(self, folder: Path) -> None:
        stores = [str(store.relative_to(folder)) for store in self.stores]
        fields = {"stores": stores, **asdict(self.expected)}
        (folder / "expected.json").write_text(json.dumps(fields, indent=1, ensure_ascii=False))

    @classmethod
    def load(cls, folder: Path) -> Source:
        fields = json.loads((folder / "expected.json").read_text())
        stores = [folder / store for store in fields.pop("stores")]
        consumers = {group: Consumer(**found) for group, found in fields.pop("consumers").items()}
        return cls(stores=stores, expected=Expected(consumers=consumers, **fields))


@asynccontextmanager
async def open_source(case: Case, folder: Path) -> AsyncIterator[list[Path]]:
    """Run a broker group, and yield its stores. Then fill it, stop it and save its `Source`."""
    async with (
        open_apache(case.version, folder) as apache,
        open_application(case.version, folder / "application") as app,
    ):
        apache.start_namesrv()
        brokers = await _start(apache, case)
        await app.connect(apache.namesrv, BROKER_NAME, brokers[0].address)
        await _wait_writable(app)
        yield [broker.store for broker in brokers]

        workload = Workload(app, case.version, case.has_inner_batches)
        await workload.begin()
        if case.layout == "switched":
            await apache.stop(brokers[0])
            apache.start(brokers[0], **_dledger_settings(apache, 1)[0])
            await apache.wait_registered(*brokers)
            await _wait_writable(app)
        await workload.finish()
        await workload.leave_pending()
        if case.is_killed:
            saved = partial(_are_offsets_saved, brokers[0].store, workload.expected)
            await eventually(
                partial(trio.to_thread.run_sync, saved), "the broker to save its offsets"
            )
        async with trio.open_nursery() as nursery:
            for broker in brokers:
                nursery.start_soon(apache.kill if case.is_killed else apache.stop, broker)
    source = Source(stores=[broker.store for broker in brokers], expected=workload.expected)
    _expire_first_file(source)
    if not workload.is_release_5:
        (folder / "plain_acl.yml").write_text(PLAIN_ACL)
        source.expected.users["alice-4"] = "alice-secret"
    source.save(folder)


async def _start(apache: Apache, case: Case) -> list[Broker]:
    """Start the brokers, and return them with the master first."""
    members: list[dict[str, object]] = [{}]
    if case.layout == "dledger":
        members = _dledger_settings(apache, 3)
    elif case.layout == "master and slave":
        members = [SYNC_MASTER, {"brokerRole": "SLAVE", "brokerId": 1}]
    brokers = [
        apache.configure(f"n{index}", BROKER_NAME, **SETTINGS, **case.settings, **member)
        for index, member in enumerate(members)
    ]
    for broker in brokers:
        apache.start(broker)
    await apache.wait_registered(*brokers)
    master = (await addresses_by_group(apache.namesrv))[BROKER_NAME][0]
    return sorted(brokers, key=lambda broker: broker.address != master)


def _dledger_settings(apache: Apache, count: int) -> list[dict[str, object]]:
    peers = ";".join(f"n{index}-{HOST}:{apache.ports.reserve_any()}" for index in range(count))
    shared = {"enableDLegerCommitLog": "true", "dLegerGroup": BROKER_NAME, "dLegerPeers": peers}
    return [shared | {"dLegerSelfId": f"n{index}"} for index in range(count)]


async def _wait_writable(app: Application) -> None:
    """Wait until a send succeeds, which also requires the slave to be connected."""

    async def is_writable() -> bool:
        config = {"topicName": "probe", "readQueueNums": 1, "writeQueueNums": 1}
        await app.request("createTopic", "TBW102", config)
        probe = {"messages": [message("probe", "probe")], "queue": app.queue("probe", 0)}
        return (await app.call("send", **probe))["sendStatus"] == "SEND_OK"

    await eventually(is_writable, "the master to accept messages")


def _are_offsets_saved(store: Path, expected: Expected) -> bool:
    """Return whether a kill would lose no offsets, which makes the expected deliveries exact."""
    try:
        # With lite topics enabled, the first file is called lmqConsumerOffset.json.
        (consumer_file,) = store.glob("config/*onsumerOffset.json")
        consumed, delayed = (
            json.loads(re.sub(r"([{,]\s*)(\d+):", r'\1"\2":', path.read_text()))["offsetTable"]
            for path in (consumer_file, store / "config/delayOffset.json")
        )
    except FileNotFoundError, ValueError:  # The broker is replacing the file.
        return False
    return delayed.get("1") == FIRST_LEVEL_COUNT and all(
        consumed.get(f"{topic}@{group}", {}).get(str(queue)) == offset
        for group, topic, queue, offset in expected.offsets
    )


def _expire_first_file(source: Source) -> None:
    """Delete the oldest commit log file, as a broker does when the file expires.

    A broker does not look for expired files during its first minute, which is too long to wait.
    """
    for store in source.stores:
        (first,) = (*store.glob(f"commitlog/{0:020}"), *store.glob(f"dledger-*/data/{0:020}"))
        first.unlink()
    for queue in source.expected.queues.values():
        queue["messages"] = [kept for kept in queue["messages"] if kept["position"] >= FILE_SIZE]
        queue["min"] = queue["messages"][0]["offset"] if queue["messages"] else queue["max"]


async def _produce(name: str, folder: Path) -> None:
    async with open_source(CASES[name], folder):
        pass


if __name__ == "__main__":
    trio.run(_produce, sys.argv[1], Path(sys.argv[2]).absolute() / sys.argv[1])
