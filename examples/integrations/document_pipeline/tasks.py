"""The tasks that read a document's pages and merge their texts.

A job runs again if its worker dies, so each task checks the document's state before it changes it.
"""

import os
from datetime import timedelta
from uuid import UUID

from sqlalchemy import exists, func, select
from sqlalchemy.dialects.postgresql import insert

from dledger_py.integrations.sqlalchemy import TaskTable
from dledger_py.tasks import Postpone, Reject, TaskApp
from document_pipeline.database import (
    UNFINISHED,
    Base,
    Document,
    Page,
    Quota,
    Session,
    State,
    engine,
)
from document_pipeline.fake_ocr import UnreadableImage, pretend_to_read

PAGES_PER_WINDOW = int(os.environ.get("PAGES_PER_WINDOW", "600"))
WINDOW = timedelta(seconds=float(os.environ.get("WINDOW_S", "60")))
"""The rate limit of each tenant."""

BACKOFF = ("2s", "10s", "1m", "10m")
"""Users are waiting, so the first retry is early."""

table = TaskTable(Base.metadata, engine)
app = TaskApp("documents", table=table)


@app.task(backoff=BACKOFF, timeout_s=60)
async def ocr(document_id: UUID, number: int) -> None:
    """Read one page. No transaction is open while the service works."""
    async with Session() as session:
        document = await session.get_one(Document, document_id)
        page = await session.get_one(Page, (document_id, number))
    if document.state != State.READING or page.text is not None:
        return
    await spend_quota(document.tenant)
    try:
        text = await pretend_to_read(page.image)
    except UnreadableImage as error:
        raise Reject(str(error)) from error
    await save_page(document_id, number, text)


async def spend_quota(tenant: str) -> None:
    """Count one page, or postpone the job until the tenant's next window."""
    async with Session.begin() as session:
        await session.execute(insert(Quota).values(tenant=tenant).on_conflict_do_nothing())
        quota = await session.get_one(Quota, tenant, with_for_update=True)
        now = (await session.execute(select(func.clock_timestamp()))).scalar_one()
        if quota.resets_at <= now:
            quota.used, quota.resets_at = 0, now + WINDOW
        if quota.used >= PAGES_PER_WINDOW:
            raise Postpone(f"{tenant} has reached its rate limit", after=quota.resets_at - now)
        quota.used += 1


async def save_page(document_id: UUID, number: int, text: str) -> None:
    """Store a page's text, and enqueue the merge if no other page is unread."""
    async with Session.begin() as session:
        document = await session.get_one(Document, document_id, with_for_update=True)
        if document.state != State.READING:
            return
        (await session.get_one(Page, (document_id, number))).text = text
        has_unread = exists().where(Page.document_id == document_id, Page.text.is_(None))
        if not await session.scalar(select(has_unread)):
            document.state = State.MERGING
            await merge.using(session=session, fair_key=document.tenant).aenqueue(document_id)


@app.task(backoff=BACKOFF, timeout_s=60)
async def merge(document_id: UUID) -> None:
    """Join the texts of all pages."""
    texts = select(Page.text).where(Page.document_id == document_id).order_by(Page.number)
    async with Session.begin() as session:
        document = await session.get_one(Document, document_id, with_for_update=True)
        if document.state == State.MERGING:
            document.text = "\n".join(text or "" for text in await session.scalars(texts))
            document.state = State.DONE


@ocr.on_dead
async def fail_page(error: str, document_id: UUID, number: int) -> None:
    """Mark the document as failed. The jobs of its other pages then do nothing."""
    await fail_document(f"page {number}: {error}", document_id)


@merge.on_dead
async def fail_document(error: str, document_id: UUID) -> None:
    """Mark the document as failed, unless it has finished."""
    async with Session.begin() as session:
        document = await session.get_one(Document, document_id, with_for_update=True)
        if document.state in UNFINISHED:
            document.state, document.error = State.FAILED, error
