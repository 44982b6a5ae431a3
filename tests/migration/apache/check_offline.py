"""Imports the stores of Apache's real brokers, as docs/guide/migration/offline.md describes.

If `APACHE_STORES` names a directory that was filled by `stores.py`, its stores are used instead of
new ones.
"""

import hashlib
import os
from functools import partial
from pathlib import Path

import pytest
import trio

from dledger_py.admin import Admin, groups
from dledger_py.client import SendRefused, connect
from tests.migration.apache import comparison
from tests.migration.apache.application import WAIT_TIMEOUT_S, Application, open_application
from tests.migration.apache.offline_guide import Operator, open_operator
from tests.migration.apache.stores import BROKER_NAME, CASES, Source, open_source
from tests.migration.apache.workload import Expected

pytestmark = pytest.mark.e2e

IMPORT = "dledger migrate import old/n0 old/n1 old/n2 -c broker.conf --into new"


@pytest.mark.parametrize("name", CASES)
async def test_java_consumers_receive_exactly_what_they_had_not_consumed(name, tmp_path, subtests):
    async with open_operator(tmp_path / "operator") as operator:
        if saved := os.environ.get("APACHE_STORES"):
            folder = Path(saved, name)
        else:
            folder = tmp_path / "apache"
            async with open_source(CASES[name], folder) as running_stores:
                with subtests.test("check_running_broker_is_refused"):
                    await check_running_broker_is_refused(operator, running_stores[0])
        source = Source.load(folder)
        await import_stores(operator, source, folder / "plain_acl.yml")

        expected, admin = source.expected, Admin(operator.namesrv, timeout_s=WAIT_TIMEOUT_S)
        async with (
            open_application(CASES[name].version, tmp_path / "application") as app,
            operator.open_group(access_mode="disabled") as leader,
        ):
            await app.connect(operator.namesrv, BROKER_NAME, leader)
            checks = [
                partial(comparison.compare_queues, app, expected),
                partial(comparison.compare_offsets, app, expected),
                partial(comparison.check_key_query, app),
                partial(check_commands, operator, expected),
                partial(check_definitions, admin, expected),
                partial(comparison.compare_deliveries, app, expected),
                partial(check_far_ahead, admin, app, expected),
                partial(check_lite_topics, operator.namesrv, expected),
            ]
            for check in checks:
                with subtests.test(check.func.__name__):
                    await check()
        async with operator.open_group(access_mode="enforcing"):
            await check_users(operator.namesrv, expected)


async def check_running_broker_is_refused(operator: Operator, store: Path) -> None:
    refused = await operator.dledger("migrate", "import", store, "--into", "refused", check=False)
    assert refused.returncode != 0
    assert "running" in refused.stderr
    assert str(store) in refused.stderr
    assert not (operator.folder / "refused").exists()


async def import_stores(operator: Operator, source: Source, plain_acl: Path) -> None:
    await operator.follow("dledger access keygen cluster.key")
    copies = await operator.copy_stores(source.stores)
    before = fingerprint(copies)
    await operator.follow(f"{IMPORT} --dry-run")
    assert not (operator.folder / "new").exists()
    users = ["--key-file", "cluster.key"]
    if await trio.Path(plain_acl).exists():
        users += ["--plain-acl", str(await trio.Path(plain_acl).absolute())]
    await operator.follow(f"{IMPORT} --members n0,n1,n2", *users)
    assert fingerprint(copies) == before


async def check_commands(operator: Operator, expected: Expected) -> None:
    await operator.follow("dledger health", "--wait", "60s")
    assert "tagged" in (await operator.follow("dledger admin consumerProgress")).stdout
    query = ("-t", "plain", "-i", expected.sent["plain-late-7"]["id"])
    assert "plain-late-7" in (await operator.dledger("admin", "queryMsgByUniqueKey", *query)).stdout


async def check_definitions(admin: Admin, expected: Expected) -> None:
    assert "deleted" not in await admin.topic_list()
    for topic in ("plain", "empty", "%DLQ%retried"):
        assert len(await admin.topic_status(topic)) == expected.topics[topic]
    (retried,) = await groups.settings(admin, "retried")
    assert retried.config.retry_max_times == 7


async def check_far_ahead(admin: Admin, app: Application, expected: Expected) -> None:
    """Check that each message that is due in hours waits in an internal topic, exactly once."""
    waiting = []
    for topic in ("SCHEDULE_TOPIC_XXXX", "rmq_sys_wheel_timer"):
        for queue in await admin.topic_status(topic):
            if queue.max_offset > queue.min_offset:
                waiting += (await app.read(topic, queue.queue_id))["messages"]
    labels = [message["properties"].get("label") for message in waiting]
    assert sorted(label for label in labels if label in expected.far_ahead) == sorted(
        expected.far_ahead
    )


async def check_lite_topics(namesrv: str, expected: Expected) -> None:
    """Use the Python client, because Java's remoting consumers do not support lite topics."""
    for name, labels in expected.lite_topics.items():
        received = []
        with trio.fail_after(WAIT_TIMEOUT_S):
            async with (
                connect(namesrv) as mq,
                mq.lite_consumer("gateway", "sessions", names=[name]) as messages,
            ):
                async for message in messages:
                    async with message.ack_on_success():
                        received.append(message.body.decode())
                    if received[-1] == labels[-1]:
                        break
        assert received == labels


async def check_users(namesrv: str, expected: Expected) -> None:
    ((user, secret),) = expected.users.items()
    async with connect(namesrv, access_key=user, secret_key=secret) as mq:
        await mq.send("plain", b"allowed")
        with pytest.raises(SendRefused, match="no permission"):
            await mq.send("ordered", b"denied")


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
