"""Builds backlogs that outlive a short log."""

from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

from dledger_py.broker.archive.rewriter import Rewriter
from dledger_py.broker.retention import retention
from dledger_py.broker.retention.retention import Retention
from dledger_py.client import connect
from dledger_py.ledger.persistence import snapshotter
from tests.broker.retention.sessions import LIMIT_BYTES, SEGMENT_BYTES, Session
from tests.broker.running_brokers import brokers, dial
from tests.polling import wait_until

JOB_BYTES = 20_000
FLOOR_BYTES = 1_000_000


def check_only_on_request(monkeypatch):
    monkeypatch.setattr(retention, "CHECK_INTERVAL_S", 1e9)
    monkeypatch.setattr(snapshotter, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(Retention, "watch_size", lambda self: None)
    monkeypatch.setattr(Rewriter, "run", AsyncMock(return_value=False))


@asynccontextmanager
async def open_session(folder, size=1, **settings):
    """Start a group whose log is short, and in which `workers` has not consumed `Jobs`."""
    settings = {"retention_bytes": LIMIT_BYTES} | settings
    async with brokers(folder, size, disk_floor_bytes=FLOOR_BYTES, **settings) as group:
        group.ledger_settings["segment_size_bytes"] = SEGMENT_BYTES
        await group.start()
        leader = await group.wait_upgraded()
        async with dial(leader) as client:
            session = Session(leader, client)
            await session.put_topic("Jobs")
            await session.commit("workers", "Jobs", 0)
            yield session


async def push_out(session):
    await session.push_out()
    ledger = session.leader.broker.context.ledger
    await wait_until(lambda: ledger.committed_position - ledger.first_position < 2 * LIMIT_BYTES)


async def archive_jobs(session, chunks):
    """Archive two jobs per chunk."""
    for number in range(chunks):
        await session.send("Jobs", (2 * number, 2 * number + 1), JOB_BYTES)
        await push_out(session)


async def abandon_a_job(cluster, mq):
    """Send a job after its worker has stopped."""
    await mq.create_topic("Jobs")
    state = (await cluster.group.wait_leader()).broker.context.state
    async with connect(cluster.address) as worker, worker.pop_consumer("workers", "Jobs"):
        await wait_until(lambda: state.subscribed_groups("Jobs"))
    await mq.send("Jobs", b"job", queue=0)
