"""The connection to PostgreSQL, and the application's tables."""

import os
from datetime import datetime
from enum import StrEnum, auto
from uuid import UUID, uuid7

from sqlalchemy import DateTime, ForeignKey, func
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

engine = create_async_engine(os.environ["DATABASE_URL"], pool_pre_ping=True)
Session = async_sessionmaker(engine, expire_on_commit=False)


class Base(DeclarativeBase):
    """Its metadata also receives the table of tasks."""


class State(StrEnum):
    """A document's progress. The last three states are final."""

    READING = auto()
    MERGING = auto()
    DONE = auto()
    FAILED = auto()
    CANCELLED = auto()


UNFINISHED = (State.READING, State.MERGING)


class Document(Base):
    """An upload. A transaction locks this row before it changes the document or its pages."""

    __tablename__ = "documents"
    id: Mapped[UUID] = mapped_column(primary_key=True, default=uuid7)
    tenant: Mapped[str]
    state: Mapped[State] = mapped_column(default=State.READING)
    text: Mapped[str | None]
    error: Mapped[str | None]


class Page(Base):
    """One page of a document. It has a text once it has been read."""

    __tablename__ = "pages"
    document_id: Mapped[UUID] = mapped_column(ForeignKey(Document.id), primary_key=True)
    number: Mapped[int] = mapped_column(primary_key=True)
    image: Mapped[bytes]
    job_id: Mapped[str]
    text: Mapped[str | None]


class Quota(Base):
    """How many pages a tenant has used in its current window."""

    __tablename__ = "quotas"
    tenant: Mapped[str] = mapped_column(primary_key=True)
    used: Mapped[int] = mapped_column(default=0)
    resets_at: Mapped[datetime] = mapped_column(DateTime(timezone=True), default=func.now())
