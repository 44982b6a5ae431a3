"""Tests that the leader releases the locks that their owners have given up, and no others."""

import json

import pytest
import trio
import trio.testing

from dledger_py.broker.consume.abandoned_locks import GRACE_S
from dledger_py.remoting.commands.clients import NotifyConsumersChanged
from dledger_py.remoting.commands.heartbeats import UnregisterClient
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.frame import Frame
from tests.broker.consume.lock_requests import lock
from tests.broker.harness import BROKER, BrokerHarness, Connection

CLOSED = ""
UNREADABLE = ()  # Go's client responds with an empty body if it cannot encode its report.


@pytest.fixture
async def harness(tmp_path, nursery) -> BrokerHarness:
    harness = BrokerHarness(tmp_path)
    harness.ask(CreateTopic(topic="orders", read_queue_nums=2, write_queue_nums=2, perm=6))
    nursery.start_soon(harness.broker.parts.abandoned_locks.current.work)
    await trio.testing.wait_all_tasks_blocked()
    return harness


def join(harness: BrokerHarness, client_id: str, language: str = "JAVA") -> Connection:
    connection = harness.connect()
    harness.beat("shop", "orders", client_id=client_id, by=connection, language=language)
    return connection


async def run(harness: BrokerHarness, seconds: float, owner=None, queue_ids=None) -> None:
    """Let time pass, while the *owner* responds like Go's client that it reads these queues."""
    keys = (
        json.dumps({"topic": "orders", "brokerName": BROKER, "queueId": queue_id})
        for queue_id in queue_ids or ()
    )
    body = '{"mqTable":{' + ",".join(f'{key}:{{"locked":true}}' for key in keys) + '}, "jstack":""}'
    for _ in range(int(seconds * 4)):
        await trio.sleep(0.25)
        while queue_ids is not None and not owner.closed and owner.awaited:
            owner.awaited.popitem()[1](
                Frame(code=0, body=b"" if queue_ids is UNREADABLE else body.encode())
            )
        harness.end_iteration()


@pytest.mark.parametrize(("locked_again", "released"), [((), [0, 1]), ((0,), [1])])
async def test_the_locks_of_an_unregistered_consumer_are_released_after_a_grace_period(
    autojump_clock, harness, locked_again, released
):
    old, new = join(harness, "old"), join(harness, "new")
    lock(harness, "old", 0, 1)
    harness.ask(UnregisterClient(client_id="old", consumer_group="shop"), by=old)

    await run(harness, GRACE_S - 1)
    assert [] == lock(harness, "new", 0, 1)
    lock(harness, "old", *locked_again)
    new.told.clear()
    await run(harness, 2)

    assert [NotifyConsumersChanged(consumer_group="shop")] == new.told
    assert released == lock(harness, "new", 0, 1)


async def test_a_follower_forwards_the_unregistration_of_an_owner(harness):
    old = join(harness, "old")
    lock(harness, "old", 0)
    harness.leadership.leads = False

    for client_id in ("other", "old"):
        harness.ask(UnregisterClient(client_id=client_id, consumer_group="shop"), by=old)

    assert 1 == len(harness.leadership.relayed)


@pytest.mark.parametrize(
    ("language", "first_report", "later_report", "released"),
    [
        pytest.param("GO", [0], [0], [1], id="dropped"),
        pytest.param("GO", [], CLOSED, [0, 1], id="dropped, and then stopped"),
        pytest.param("GO", [0], [0, 1], [], id="still being assigned"),
        pytest.param("GO", UNREADABLE, [0], [1], id="unreadable at first"),
        pytest.param("GO", UNREADABLE, UNREADABLE, [], id="unreadable"),
        pytest.param("GO", None, None, [], id="silent"),
        pytest.param("GO", [0, 1], CLOSED, [], id="only disconnected"),
        pytest.param("JAVA", [0], [0], [], id="unlocks by itself"),
    ],
)
async def test_a_go_consumer_loses_only_the_locks_of_queues_that_it_has_dropped(
    autojump_clock, harness, language, first_report, later_report, released
):
    old = join(harness, "old", language)
    lock(harness, "old", 0, 1)

    assert [] == lock(harness, "new", 1)
    await run(harness, GRACE_S - 1, old, first_report)
    assert [] == lock(harness, "new", 1)
    if later_report is CLOSED:
        old.close()
    await run(harness, 40, old, later_report)

    assert released == lock(harness, "new", 0, 1)
