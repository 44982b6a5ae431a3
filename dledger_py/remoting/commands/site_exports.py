"""The requests that read the messages of a superseded site. They extend RocketMQ's protocol."""

from typing import Annotated, Literal

from attrs import frozen
from msgspec import Meta, Struct, field

from dledger_py.remoting.commands.gaps import Range
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request

_Natural32 = Annotated[int, Meta(ge=0, lt=2**31)]


@frozen(kw_only=True)
class ExportMessages(Request[None]):
    """Read what producers sent to a superseded member after the fork. The response body is an
    `ExportPage` in MessagePack. Code 59037.
    """

    code = RequestCode.EXPORT_MESSAGES
    fork_index: int
    fork_term: int
    fork_commit_index: int
    from_index: int = 0
    with_copies: bool = False
    """Whether to include the copies that timers make of delayed messages."""


@frozen(kw_only=True)
class DescribeFork(Request[None]):
    """Ask the promoted site where its log diverges. The response body is a `ForkReport` in
    MessagePack. Code 59163.
    """

    code = RequestCode.DESCRIBE_FORK
    index: int
    """The first entry in which the logs may differ."""


@frozen(kw_only=True)
class ExportArchive(Request[None]):
    """Read what a superseded member has archived since the fork. The request body is an
    `ArchiveQuery`, and the response body is an `ArchivePage`, both in MessagePack. Code 59164.
    """

    code = RequestCode.EXPORT_ARCHIVE


class ExportedMessage(
    Struct,
    frozen=True,
    kw_only=True,
    rename="camel",
    omit_defaults=True,
    forbid_unknown_fields=True,
):
    """A message as its producer sent it, except that a delay has become a delivery time.

    This is also a line of an export file, so the names of the fields must not change.
    """

    broker_name: str
    topic: Annotated[str, Meta(pattern=r"^[%|A-Za-z0-9_-]+\Z")]
    queue_id: _Natural32
    born_timestamp: Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]
    flag: Annotated[int, Meta(ge=-(2**31), lt=2**31)] = 0
    sys_flag: _Natural32 = 0
    """The bits that show how the body is compressed."""
    transaction: Literal["committed", "undecided"] | None = None
    properties: dict[str, str]
    body: bytes = field(name="bodyBase64")


class ExportPage(Struct, kw_only=True, rename="camel"):
    """The messages in consecutive log entries."""

    messages: list[tuple[str, ExportedMessage]] = field(default_factory=list)
    """Each message with the key that withdraws it, which is empty if nothing can."""
    withdrawn: list[str] = field(default_factory=list)
    """The keys of recalled messages and decided half messages, which may be in other pages."""
    next_index: int | None = None
    """The `from_index` of the next page, or None at the end of the log."""
    trimmed: tuple[int, int] | None = None
    """The first and last of the requested entries that are no longer in the log."""
    fork_position: int | None = None
    """In the first page, the log position at which the export starts, if that is known."""


class ForkReport(Struct, frozen=True, kw_only=True, rename="camel"):
    """The gaps that promotions and other losses have left in a log."""

    position: int | None
    """The position of the requested entry, unless it has been trimmed."""
    position_gaps: tuple[Range, ...]
    offset_gaps: dict[str, dict[int, tuple[Range, ...]]]
    """The gaps of each queue, by topic and queue id."""


class ArchiveQuery(Struct, frozen=True, kw_only=True, rename="camel"):
    """Selects a page of the archive."""

    fork: ForkReport
    cursor: tuple[str, int, int] | None = None
    """The topic, queue id and offset at which to continue."""


class ArchivePage(Struct, kw_only=True, rename="camel"):
    """Some archived messages, sorted by queue."""

    fork_position: int
    messages: list[tuple[int, str, ExportedMessage]] = field(default_factory=list)
    """Each message with its position, and the key that withdraws it."""
    withdrawn: list[str] = field(default_factory=list)
    missing: dict[str, int] = field(default_factory=dict)
    """The sum over all pages is the number of each topic's messages that are gone. The first page
    adds those that have left the log, and each page subtracts those that it has found.
    """
    problems: list[str] = field(default_factory=list)
    """Describes other messages that could not be exported."""
    cursor: tuple[str, int, int] | None = None
    """The cursor for the next page, or None if this is the last one."""
