"""Tests that the process keeps running when a corrupt ledger is reopened for repair."""

import pytest
import trio
from structlog.testing import capture_logs

from dledger_py.actors import FailStop
from dledger_py.broker import node
from dledger_py.broker.node import live
from dledger_py.client import ClientError
from dledger_py.ledger.errors import Reopen
from dledger_py.ledger.repair import scrubber
from dledger_py.storage import sparse_index
from tests.broker.running_brokers import brokers, dial, pull, send
from tests.broker.supervised_brokers import DialTarget, Nodes
from tests.polling import wait_until

TOPIC = "TopicTest"


@pytest.fixture(autouse=True)
def short_tails(monkeypatch):
    """Read only a short tail of every segment except the last."""
    monkeypatch.setattr(sparse_index, "INDEX_INTERVAL_BYTES", 500)


async def test_a_member_with_a_corrupt_log_repairs_it_and_serves_all_messages(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(scrubber, "PASS_INTERVAL_S", 0.0)
    async with brokers(tmp_path, 3) as group:
        nodes = Nodes(group)
        victim = await _start_and_store(nodes)
        with capture_logs() as logs:
            _corrupt(tmp_path / victim, b"message 7!")
            await wait_until(lambda: nodes.ready.count(victim) == 2)
        await _check_repaired(nodes, victim, logs)
        group.nursery.cancel_scope.cancel()


async def test_a_corrupt_message_is_served_once_it_is_repaired(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        nodes = Nodes(group)
        victim = await _start_and_store(nodes)
        with capture_logs() as logs:
            _corrupt(tmp_path / victim, b"message 7!")
            async with dial(DialTarget(nodes.broker(victim))) as connection:
                with pytest.raises(ClientError):
                    await pull(connection, TOPIC)
            await wait_until(lambda: nodes.ready.count(victim) == 2)
        await _check_repaired(nodes, victim, logs)
        group.nursery.cancel_scope.cancel()


async def _start_and_store(nodes: Nodes) -> str:
    """Store twenty messages on all three members and return a follower."""
    names = nodes.group.names
    for name in names:
        nodes.start(name)
    await wait_until(lambda: len(nodes.ready) == 3)
    leader = await nodes.wait_leader(*names)
    victim = next(name for name in names if name != leader)
    async with dial(DialTarget(nodes.broker(leader))) as connection:
        for number in range(20):
            await send(connection, TOPIC, b"message %d!" % number)
    ledger = nodes.broker(victim).context.ledger
    index = nodes.broker(leader).context.ledger.applied_index
    await wait_until(lambda: ledger.applied_index >= index)
    return victim


async def _check_repaired(nodes: Nodes, victim: str, logs) -> None:
    async with dial(DialTarget(nodes.broker(victim))) as connection:
        reply = await pull(connection, TOPIC)

    assert [b"message %d!" % number in reply.body for number in range(20)] == [True] * 20
    events = [record["event"] for record in logs]
    assert events.index("broker.reopened") < events.index("log.repaired")
    assert 2 == len(nodes.made[victim])
    assert [1, 1] == [len(nodes.made[name]) for name in nodes.group.names if name != victim]


def _corrupt(folder, wanted: bytes) -> None:
    (path,) = (segment for segment in folder.glob("*.log") if wanted in segment.read_bytes())
    with path.open("r+b") as file:
        file.seek(path.read_bytes().index(wanted))
        file.write(b"M")


class FailingNode:
    """A node that exits with the given error."""

    def __init__(self, error: Exception | None) -> None:
        self.error = error

    async def run(self, task_status) -> None:
        task_status.started()
        if self.error is not None:
            raise self.error


async def test_a_fatal_error_is_not_retried() -> None:
    created = []

    def make():
        created.append(FailingNode(FailStop("the disk is full")))
        return created[-1]

    with pytest.raises(FailStop, match="disk is full"):
        await live(make)
    assert 1 == len(created)


async def test_corruption_that_reopening_does_not_repair_stops_the_process(autojump_clock) -> None:
    created = []

    def make():
        created.append(FailingNode(Reopen("again")))
        return created[-1]

    with pytest.raises(Reopen):
        await live(make)
    assert node.REOPENINGS_MAX + 1 == len(created)


async def test_infrequent_repairs_do_not_stop_the_process(autojump_clock) -> None:
    created = []

    class Slow(FailingNode):
        async def run(self, task_status) -> None:
            await trio.sleep(node.REOPENING_WINDOW_S / node.REOPENINGS_MAX + 1)
            await super().run(task_status)

    def make():
        created.append(Slow(Reopen("again") if len(created) < 20 else None))
        return created[-1]

    await live(make)
    assert 21 == len(created)
