"""A task of Procrastinate. Each job is enqueued in the transaction of a SQLAlchemy session."""

import os

from procrastinate import App, PsycopgConnector
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from bench.tasks import programs
from bench.worker import meter

IS_ASYNC = bool(os.environ[meter.IS_ASYNC])

engine = create_engine(programs.DATABASE_URL)
async_engine = create_async_engine(programs.DATABASE_URL)
app = App(connector=PsycopgConnector())


async def record_start_in_loop(enqueued_at: float) -> None:
    meter.record_start(enqueued_at)


record_start = app.task(name="record_start")(
    record_start_in_loop if IS_ASYNC else meter.record_start
)


def enqueue(now: float) -> None:
    with Session(engine) as session, session.begin():
        connection = session.connection().connection.driver_connection
        record_start.configure(connection=connection).defer(enqueued_at=now)


async def enqueue_async(now: float) -> None:
    async with AsyncSession(async_engine) as session, session.begin():
        connection = (await (await session.connection()).get_raw_connection()).driver_connection
        await record_start.configure(connection=connection).defer_async(enqueued_at=now)


def create_table() -> None:
    with app.open():
        app.schema_manager.apply_schema()


def main() -> None:
    if IS_ASYNC:
        programs.enqueue_jobs_async(enqueue_async)
    else:
        programs.enqueue_jobs(enqueue)
