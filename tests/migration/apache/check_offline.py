"""Imports the stores of Apache's real brokers, as docs/migration/offline.md describes.

If `APACHE_STORES` names a directory that was filled by `stores.py`, its stores are used instead of
new ones.
"""

import hashlib
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import trio

from dledger_py.admin import groups
from dledger_py.client import AccessDenied, connect
from dledger_py.cluster.local import LocalCluster
from tests.migration.apache import comparison
from tests.migration.apache.application import WAIT_TIMEOUT_S, Application, open_application
from tests.migration.apache.servers import CLUSTER
from tests.migration.apache.stores import BROKER_NAME, CASES, Source, open_source
from tests.migration.apache.workload import Expected

pytestmark = pytest.mark.e2e


@pytest.mark.parametrize("name", CASES)
async def test_java_consumers_receive_exactly_what_they_had_not_consumed(name, tmp_path, subtests):
    cluster_path, key_file = tmp_path / "cluster", tmp_path / "cluster.key"
    await dledger("access", "keygen", key_file)
    options = ["--into", cluster_path, "--key-file", key_file]
    options += ["--cluster", f"{CLUSTER}/{BROKER_NAME}"]

    if saved := os.environ.get("APACHE_STORES"):
        folder = Path(saved, name)
    else:
        folder = tmp_path / "apache"
        async with open_source(CASES[name], folder) as running_stores:
            refused = await dledger("migrate", "import", running_stores[0], *options, check=False)
            assert refused.returncode != 0
            assert "running" in refused.stderr
            assert str(running_stores[0]) in refused.stderr
            assert not cluster_path.exists()
    source = Source.load(folder)
    if (plain_acl := folder / "plain_acl.yml").exists():
        options += ["--plain-acl", plain_acl]

    options += ["-c", source.stores[0].with_name("broker.conf")]
    before = fingerprint(source.stores)

    await dledger("migrate", "import", *reversed(source.stores), *options, "--dry-run")
    assert not cluster_path.exists()
    await dledger("migrate", "import", *reversed(source.stores), *options)
    assert fingerprint(source.stores) == before

    settings = {"access.key_file": str(key_file), "transaction_check_interval_ms": "3000"}
    cluster = LocalCluster(cluster_path, broker_name=BROKER_NAME, settings=settings)
    async with (
        open_application(CASES[name].version, tmp_path / "application") as app,
        cluster.running(),
    ):
        leader = await cluster.wait_leader(timeout_s=WAIT_TIMEOUT_S)
        await app.connect(cluster.namesrv_address, BROKER_NAME, cluster.members[leader].address)
        checks = [
            partial(comparison.compare_queues, app, source.expected),
            partial(comparison.compare_offsets, app, source.expected),
            partial(comparison.check_key_query, app),
            partial(check_unique_id_query, cluster, source.expected),
            partial(check_definitions, cluster, source.expected),
            partial(comparison.compare_deliveries, app, source.expected),
            partial(check_far_ahead, cluster, app, source.expected),
            partial(check_lite_topics, cluster, source.expected),
        ]
        for check in checks:
            with subtests.test(check.func.__name__):
                await check()

    settings["access.mode"] = "enforcing"
    async with LocalCluster(
        cluster_path, broker_name=BROKER_NAME, settings=settings
    ).running() as cluster:
        await cluster.wait_leader(timeout_s=WAIT_TIMEOUT_S)
        await check_users(cluster, source.expected)


async def check_unique_id_query(cluster: LocalCluster, expected: Expected) -> None:
    query = ("-t", "plain", "-i", expected.sent["plain-late-7"]["id"])
    found = await dledger("admin", "queryMsgByUniqueKey", "-n", cluster.namesrv_address, *query)
    assert "plain-late-7" in found.stdout


async def check_definitions(cluster: LocalCluster, expected: Expected) -> None:
    admin = cluster.admin()
    assert "deleted" not in await admin.topic_list()
    for topic in ("plain", "empty", "%DLQ%retried"):
        assert len(await admin.topic_status(topic)) == expected.topics[topic]
    (retried,) = await groups.settings(admin, "retried")
    assert retried.config.retry_max_times == 7


async def check_far_ahead(cluster: LocalCluster, app: Application, expected: Expected) -> None:
    """Check that each message that is due in hours waits in an internal topic, exactly once."""
    waiting = []
    for topic in ("SCHEDULE_TOPIC_XXXX", "rmq_sys_wheel_timer"):
        for queue in await cluster.admin().topic_status(topic):
            if queue.max_offset > queue.min_offset:
                waiting += (await app.read(topic, queue.queue_id))["messages"]
    labels = [message["properties"].get("label") for message in waiting]
    assert sorted(label for label in labels if label in expected.far_ahead) == sorted(
        expected.far_ahead
    )


async def check_lite_topics(cluster: LocalCluster, expected: Expected) -> None:
    """Use the Python client, because Java's remoting consumers do not support lite topics."""
    for name, labels in expected.lite_topics.items():
        received = []
        with trio.fail_after(WAIT_TIMEOUT_S):
            async with (
                connect(cluster.namesrv_address) as mq,
                mq.lite_consumer("gateway", "sessions", names=[name]) as messages,
            ):
                async for message in messages:
                    async with message.ack_on_success():
                        received.append(message.body.decode())
                    if received[-1] == labels[-1]:
                        break
        assert received == labels


async def check_users(cluster: LocalCluster, expected: Expected) -> None:
    ((user, secret),) = expected.users.items()
    async with connect(cluster.namesrv_address, access_key=user, secret_key=secret) as mq:
        await mq.send("plain", b"allowed")
        with pytest.raises(AccessDenied):
            await mq.send("ordered", b"denied")


async def dledger(*arguments: object, check: bool = True) -> "subprocess.CompletedProcess[str]":
    command = [sys.executable, "-m", "dledger_py.cli", *map(str, arguments)]
    with trio.fail_after(WAIT_TIMEOUT_S):
        done = await trio.run_process(
            command, capture_stdout=True, capture_stderr=True, check=False
        )
    stdout, stderr = done.stdout.decode(), done.stderr.decode()
    print("$ dledger", *arguments, f"\n{stdout}{stderr}")
    assert done.returncode == 0 or not check, stderr
    return subprocess.CompletedProcess(command, done.returncode, stdout, stderr)


def fingerprint(stores: list[Path]) -> dict[Path, tuple[int, bytes]]:
    """Return the modification time and the digest of every file and directory."""
    return {
        path: (
            path.stat().st_mtime_ns,
            hashlib.sha1(path.read_bytes() if path.is_file() else b"").digest(),
        )
        for store in stores
        for path in (store, *store.rglob("*"))
    }
