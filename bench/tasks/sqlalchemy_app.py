"""A `TaskApp`. With the table, each job is enqueued in a session's transaction."""

import os

from sqlalchemy import MetaData, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from bench.tasks import programs
from bench.worker import meter
from dledger_py.integrations.sqlalchemy import TaskTable
from dledger_py.tasks import TaskApp

IS_ASYNC = bool(os.environ[meter.IS_ASYNC])

engine = create_engine(programs.DATABASE_URL)
async_engine = create_async_engine(programs.DATABASE_URL)
table = TaskTable(metadata := MetaData(), async_engine if IS_ASYNC else engine)
has_table = os.environ[programs.LIBRARY] == programs.TABLE
app = TaskApp(os.environ[meter.QUEUE], table=table if has_table else None)


async def record_start_in_loop(enqueued_at: float) -> None:
    meter.record_start(enqueued_at)


record_start = app.task(record_start_in_loop if IS_ASYNC else meter.record_start)


def enqueue(now: float) -> None:
    with Session(engine) as session, session.begin():
        record_start.using(session=session).enqueue(now)


async def enqueue_async(now: float) -> None:
    async with AsyncSession(async_engine) as session, session.begin():
        await record_start.using(session=session).aenqueue(now)


def create_table() -> None:
    metadata.create_all(engine)


def main() -> None:
    if not has_table:
        programs.enqueue_jobs(record_start.enqueue)
    elif IS_ASYNC:
        programs.enqueue_jobs_async(enqueue_async)
    else:
        programs.enqueue_jobs(enqueue)
