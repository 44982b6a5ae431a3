"""Finds the pending messages of real brokers whose checkpoints are stale or kept in RocksDB."""

from functools import partial
from pathlib import Path

import pytest

from dledger_py.migration.metadata import read_metadata
from dledger_py.remoting.wire.message import Record, decode_record
from tests.migration.apache.application import (
    TIMEOUT_MS,
    Application,
    eventually,
    message,
    now_ms,
    open_application,
)
from tests.migration.apache.servers import open_apache
from tests.migration.pending_logs import Outcome, survey

VERSION = "5.5.0"
HOUR_MS = 3_600_000
NAMES = ("waiting", "revived", "popped", "ordered")

STALE_CHECKPOINTS = dict.fromkeys(
    ("flushConsumerOffsetInterval", "flushDelayOffsetInterval", "timerFlushIntervalMs"), HOUR_MS
) | {"transactionOpBatchInterval": HOUR_MS}

ROCKSDB = {
    "timerRocksDBEnable": "true",
    "transRocksDBEnable": "true",
    "transWriteOriginTransHalfEnable": "false",
    "popConsumerKVServiceInit": "true",
    "popConsumerKVServiceEnable": "true",
}

pytestmark = pytest.mark.e2e


async def test_the_log_corrects_the_stale_checkpoints_of_a_killed_broker(tmp_path) -> None:
    outcome = await fill_and_survey(tmp_path, STALE_CHECKPOINTS, is_killed=True)

    # The rollback's op record was still in the broker's memory.
    assert outcome.labels == ["level-pending", "timer-pending", "rolled-back", "undecided"]
    assert outcome.in_flight("popped") == [1, 3, 4]
    assert outcome.summary.commands[-1].pops[-1].lease_requests[0].next_offset == 6
    assert outcome.in_flight("revived") == []
    assert outcome.summary.notes == ()


async def test_timers_transactions_and_pops_in_rocksdb_are_found(tmp_path) -> None:
    outcome = await fill_and_survey(tmp_path, ROCKSDB, is_killed=False)

    assert outcome.labels == ["level-pending", "timer-pending", "undecided"]
    assert outcome.in_flight("popped") == [1, 3, 4]
    assert outcome.in_flight("revived") == []
    assert outcome.in_flight("ordered") == [1, 3]
    assert outcome.summary.notes == ()


async def fill_and_survey(folder: Path, settings: dict, *, is_killed: bool) -> Outcome:
    async with (
        open_apache(VERSION, folder) as apache,
        open_application(VERSION, folder / "application") as app,
    ):
        apache.start_namesrv()
        broker = apache.configure("n0", recallMessageEnable="true", **settings)
        apache.start(broker)
        await apache.wait_registered(broker)
        await app.connect(apache.namesrv, broker.group, broker.address)
        await fill(app)
        await (apache.kill if is_killed else apache.stop)(broker)
    records = read_records(broker.store)
    return survey(broker.store, read_metadata(broker.store), records, now_ms=now_ms())


async def fill(app: Application) -> None:
    async def has_messages(topic: str, count: int) -> bool:
        return (await app.read(topic))["max"] >= count

    async def pop(name: str, count: int, **options) -> list:
        for number in range(count):
            await app.send(message(name, f"{name}-{number}"))
        await eventually(partial(has_messages, name, count), f"the messages of {name}")
        return await app.pop(name, name, count=count, **options)

    for name in NAMES:
        await app.request("createSubscriptionGroup", {"groupName": name})
        config = {"topicName": name, "readQueueNums": 1, "writeQueueNums": 1}
        await app.request("createTopic", "TBW102", config)
    for name in NAMES:
        await eventually(partial(app.read, name), f"the route of {name}")

    await app.acknowledge("revived", (await pop("revived", 3, invisible_ms=5000))[1])
    await app.send(message("waiting", "level-delivered", DELAY=1))
    await app.send(message("waiting", "level-pending", DELAY=18))
    await app.send(message("waiting", "timer-delivered", TIMER_DELAY_SEC=4))
    await app.send(message("waiting", "timer-pending", TIMER_DELAY_SEC=3600))
    sent = await app.send(message("waiting", "timer-recalled", TIMER_DELAY_SEC=3600))
    await app.call("recall", topic="waiting", handle=sent["recallHandle"])
    verdicts = {"rolled-back": "ROLLBACK_MESSAGE", "committed": "COMMIT_MESSAGE"}
    for label, verdict in (verdicts | {"undecided": "UNKNOW"}).items():
        half = message("waiting", label)
        await app.call("sendInTransaction", message=half, label=label, verdict=verdict)
    await eventually(partial(has_messages, "waiting", 3), "the deliveries and the commit")
    await eventually(partial(has_messages, "%RETRY%revived_revived", 2), "the pop retries")

    popped = await pop("popped", 6, invisible_ms=HOUR_MS)
    receipts = [popped[number]["properties"]["POP_CK"] for number in (0, 2)]
    await app.api(
        "batchAckMessageAsync", app.address, TIMEOUT_MS, None, "popped", "popped", receipts
    )
    await app.acknowledge("popped", popped[5])
    await app.change_invisible_time("popped", popped[3], 2 * HOUR_MS)
    assert await app.pop("popped", "popped", count=1, invisible_ms=HOUR_MS) == []
    for done in (await pop("ordered", 4, invisible_ms=HOUR_MS, ordered=True))[::2]:
        await app.acknowledge("ordered", done)


def read_records(store: Path) -> list[Record]:
    data, records, position = (store / "commitlog" / f"{0:020}").read_bytes(), [], 0
    while any(data[position : position + 4]):
        records.append(decode_record(data, position))
        position += records[-1].size
    return records
