"""The HTTP API. No request waits for the brokers, so it keeps working while they are down."""

from typing import Annotated
from uuid import UUID

from fastapi import FastAPI, Header, HTTPException
from pydantic import Base64Bytes, BaseModel, Field
from sqlalchemy import func, select
from sqlalchemy.ext.asyncio import AsyncSession

from document_pipeline.database import UNFINISHED, Document, Page, Session, State
from document_pipeline.tasks import app, ocr

PAGES_MAX = 1000
"""This bounds the transactions that upload and cancel a document."""

Tenant = Annotated[str, Header(min_length=1, max_length=100)]
"""The example trusts this header. A real service takes the tenant from its authentication."""

api = FastAPI()


class Upload(BaseModel):
    """A new document."""

    pages: list[Base64Bytes] = Field(min_length=1, max_length=PAGES_MAX)


class Progress(BaseModel):
    """What a tenant sees of its document."""

    id: UUID
    state: State
    pages: int
    pages_read: int
    text: str | None
    error: str | None


@api.post("/documents", status_code=202)
async def upload_document(upload: Upload, tenant: Tenant) -> Progress:
    """Store the document, its pages and their jobs in one transaction."""
    images = dict(enumerate(upload.pages, start=1))
    async with Session.begin() as session:
        session.add(document := Document(tenant=tenant))
        await session.flush()
        task = ocr.using(session=session, fair_key=tenant)
        jobs = await app.aenqueue_many(task.prepare(document.id, number) for number in images)
        session.add_all(
            Page(document_id=document.id, number=number, image=images[number], job_id=job.id)
            for number, job in zip(images, jobs, strict=True)
        )
        return await _progress(session, document)


@api.get("/documents/{document_id}")
async def show_document(document_id: UUID, tenant: Tenant) -> Progress:
    """Return the document's progress, and its text once it is done."""
    async with Session() as session:
        return await _progress(session, _owned(await session.get(Document, document_id), tenant))


@api.post("/documents/{document_id}/cancel")
async def cancel_document(document_id: UUID, tenant: Tenant) -> Progress:
    """Cancel the document unless it has finished. A running job discards its result."""
    unread = select(Page.job_id).where(Page.document_id == document_id, Page.text.is_(None))
    async with Session.begin() as session:
        document = _owned(await session.get(Document, document_id, with_for_update=True), tenant)
        if document.state in UNFINISHED:
            document.state = State.CANCELLED
            for job_id in await session.scalars(unread):
                await ocr.job(job_id).acancel(session=session)
        return await _progress(session, document)


def _owned(document: Document | None, tenant: str) -> Document:
    if document is None or document.tenant != tenant:
        raise HTTPException(404, "there is no such document")
    return document


async def _progress(session: AsyncSession, document: Document) -> Progress:
    counts = select(func.count(), func.count(Page.text)).where(Page.document_id == document.id)
    pages, pages_read = (await session.execute(counts)).one()
    return Progress(
        id=document.id,
        state=document.state,
        pages=pages,
        pages_read=pages_read,
        text=document.text,
        error=document.error,
    )
