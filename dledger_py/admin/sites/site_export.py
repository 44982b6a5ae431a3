"""Saves the messages that only a superseded site has.

Invariants: Where it is uncertain whether the promoted site has a message, the message is exported.
A recall or a verdict can follow its message by any distance, so the messages wait in a temporary
database until the whole log has been read.

See also: `broker.sites.export` reads them, and `site_resend` sends the messages again.
"""

import errno
import sqlite3
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
from attrs import define, evolve, field

from dledger_py.admin.requests.requester import Requester, ask, decoding_from
from dledger_py.admin.sites.export_files import ExportEnd, create_export, encode_line
from dledger_py.admin.sites.sites import GroupSites
from dledger_py.client.errors import Refused, Unreachable
from dledger_py.remoting.commands.site_exports import (
    ArchivePage,
    ArchiveQuery,
    DescribeFork,
    ExportArchive,
    ExportedMessage,
    ExportMessages,
    ExportPage,
    ForkReport,
)
from dledger_py.remoting.commands.site_resends import message_digest
from dledger_py.remoting.commands.sites import LogPlace
from dledger_py.remoting.wire.schema import Request
from dledger_py.runtime.progress import SILENT, ProgressReporter
from dledger_py.terms import epoch_of

PAGE_TIMEOUT_S: Final = 60.0  # The largest page may have to cross a slow link between the sites.


_IN_LOG: Final = 2**63 - 1  # The messages from the log follow those from the archive.

_EMPTY_TABLES: Final = """
    PRAGMA journal_mode = OFF;
    PRAGMA synchronous = OFF;
    DROP TABLE IF EXISTS messages;
    DROP TABLE IF EXISTS withdrawn;
    DROP TABLE IF EXISTS timers;
    CREATE TABLE messages (position INTEGER, key TEXT, is_half INTEGER, timer BLOB, line BLOB);
    CREATE INDEX in_order ON messages (position);
    CREATE TABLE timers (digest BLOB PRIMARY KEY) WITHOUT ROWID;
    CREATE TABLE withdrawn (key TEXT PRIMARY KEY) WITHOUT ROWID;
"""


@define(kw_only=True)
class GroupExport:
    """What was exported from one broker group."""

    broker_name: str
    member: str | None = None
    """The member whose log was read, or None if the site is not superseded in this group."""
    messages: int = 0
    undecided: int = 0
    """The number of undecided transactions. They are in the file, but not in `messages`."""
    recalled: int = 0
    warnings: list[str] = field(factory=list)
    missing: list[str] = field(factory=list)
    fork_position: int | None = None


async def export_site(
    admin: Requester,
    groups: Sequence[GroupSites],
    site: str,
    path: Path,
    progress: ProgressReporter = SILENT,
) -> list[GroupExport]:
    """Write the messages that only *site* has to a new file.

    **Raises** ClientError if a group cannot be read, and OSError if the file cannot be created. No
    file is left in either case.
    """
    plans = [_plan(group, site) for group in groups]
    if not any(request for _, request in plans):
        raise Refused(
            f"the site {site!r} is not superseded, so there is nothing to export",
            hint="if it has rejoined, it has deleted the messages that only it had",
        )
    with (
        create_export(path) as file,
        closing(sqlite3.connect(f"{file.name}.db")) as database,
    ):
        try:
            for group, (result, request) in zip(groups, plans, strict=True):
                if request is not None:
                    await _fetch(admin, group, request, database, result, progress)
                    _write(database, file, result)
        except sqlite3.OperationalError as error:
            raise OSError(errno.EIO, str(error)) from error
        missing = (
            f"{result.broker_name}: {text}" for result, _ in plans for text in result.missing
        )
        forks = {r.broker_name: r.fork_position for r, _ in plans if r.fork_position is not None}
        end = ExportEnd(site=site, missing=tuple(missing), fork_positions=forks)
        file.write(encode_line(end))
    return [result for result, _ in plans]


def _plan(group: GroupSites, site: str) -> tuple[GroupExport, ExportMessages | None]:
    """Choose the member to read, and build the request for its first page."""
    name = group.broker_name
    result = GroupExport(broker_name=name)
    if leftovers := group.leftovers_at(site):
        raise Refused(f"{name}: {group.describe_leftover(leftovers[0])}")
    if len({member.site for member in group.members}) == 1:
        return result, None
    try:
        responding = group.responding_at(site)
    except Unreachable as error:
        raise Unreachable(f"{name} at the site {site!r}", "no member responded") from error
    newest = max(group.statuses.values(), key=lambda status: status.log_epoch)
    superseded = [status.node for status in responding if status.state == "superseded"]
    if not superseded:
        if any(
            s.state == "active" and epoch_of(s.term) < epoch_of(newest.term) for s in responding
        ):
            raise Refused(f"{name}: the site {site!r} has not learned of the promotion yet")
        return result, None
    result.member = superseded[0]  # Among a majority of voters, the most recent log is complete.
    epoch = group.statuses[result.member].log_epoch
    fork, commit_index = newest.fork, newest.fork_commit_index
    if fork is None or newest.state not in ("active", "standby") or epoch_of(newest.term) <= epoch:
        raise Unreachable(f"{name} at the promoted site", "no active member responded")
    # A commit index proves nothing about a log whose history diverged in an earlier promotion.
    if epoch_of(fork.term) < epoch:
        commit_index = min(commit_index, group.statuses[result.member].fork_commit_index)
    elif epoch_of(fork.term) > epoch:
        ends = (end for end in reversed(newest.epoch_ends) if epoch_of(end.term) <= epoch)
        fork, commit_index = next(ends, LogPlace(index=0, term=0)), 0
        result.warnings.append("after several promotions, both sites may have some of the messages")
    absent = [m.node for m in group.members if m.site == site and m.node not in superseded]
    if len(absent) >= len(superseded):
        result.missing.append(
            f"fewer than a majority of the old logs were compared, so {', '.join(absent)} may have "
            "further acknowledged messages; if possible, start them and export again"
        )
    return result, ExportMessages(
        fork_index=fork.index, fork_term=fork.term, fork_commit_index=commit_index
    )


async def _fetch(
    admin: Requester,
    group: GroupSites,
    request: ExportMessages,
    database: sqlite3.Connection,
    result: GroupExport,
    progress: ProgressReporter,
) -> None:
    assert result.member is not None
    address = group.address_of(result.member)
    entries = max(0, group.statuses[result.member].last_index - request.fork_index)
    progress.begin(f"exporting {group.broker_name}", entries, "entries")
    database.executescript(_EMPTY_TABLES)
    page = await _ask(admin, address, request, ExportPage)
    result.fork_position = page.fork_position
    if page.trimmed:
        await _fetch_archive(admin, group, page.trimmed, database, result)
        request = evolve(request, with_copies=True)
        page = await _ask(admin, address, request, ExportPage)
    while True:
        rows = ((_IN_LOG, key, message) for key, message in page.messages)
        _insert(database, rows, page.withdrawn, has_copies=request.with_copies)
        if page.next_index is None:
            return
        request = evolve(request, from_index=page.next_index)
        progress.update(max(0, page.next_index - 1 - request.fork_index))
        page = await _ask(admin, address, request, ExportPage)


async def _fetch_archive(
    admin: Requester,
    group: GroupSites,
    trimmed: tuple[int, int],
    database: sqlite3.Connection,
    result: GroupExport,
) -> None:
    assert result.member is not None
    promoted = max(group.statuses.values(), key=lambda status: (status.log_epoch, status.leads))
    request = DescribeFork(index=trimmed[0])
    fork = await _ask(admin, group.address_of(promoted.node), request, ForkReport)
    query, missing, problems = ArchiveQuery(fork=fork), Counter[str](), set[str]()
    while True:
        body = msgspec.msgpack.encode(query)
        page = await _ask(
            admin, group.address_of(result.member), ExportArchive(), ArchivePage, body
        )
        _insert(database, page.messages, page.withdrawn, has_copies=True)
        missing.update(page.missing)
        problems.update(page.problems)
        if page.cursor is None:
            break
        query = ArchiveQuery(fork=fork, cursor=page.cursor)
    result.fork_position = page.fork_position
    result.missing += sorted(problems)
    result.missing += (
        f"entries {trimmed[0]} to {trimmed[1]} were trimmed from the log, and the archive lacks "
        f"up to {count:,} of their messages in the topic {topic!r}"
        for topic, count in sorted((+missing).items())
    )


async def _ask[T](
    admin: Requester, address: str, request: Request[None], kind: type[T], body: bytes = b""
) -> T:
    reply = await ask(admin, address, request, body, timeout_s=PAGE_TIMEOUT_S)
    with decoding_from(address):
        return msgspec.msgpack.decode(reply.body, type=kind)


def _insert(
    database: sqlite3.Connection,
    messages: Iterable[tuple[int, str, ExportedMessage]],
    withdrawn: Iterable[str],
    *,
    has_copies: bool,
) -> None:
    for position, key, message in messages:
        is_half, timer = message.transaction == "undecided", None
        if has_copies and key and not is_half:
            timer = message_digest(message.topic, message.properties, message.body)
        row = position, key, is_half, timer, encode_line(message)
        database.execute("INSERT INTO messages VALUES (?, ?, ?, ?, ?)", row)
    database.executemany("INSERT OR IGNORE INTO withdrawn VALUES (?)", zip(withdrawn))


def _write(database: sqlite3.Connection, file: BinaryIO, result: GroupExport) -> None:
    rows = database.execute(
        "SELECT key IN withdrawn, is_half, timer, line FROM messages ORDER BY position, rowid"
    )
    first_copy = "INSERT OR IGNORE INTO timers VALUES (?)"
    for is_withdrawn, is_half, timer, line in rows:
        if is_withdrawn:
            result.recalled += not is_half
        elif timer is None or database.execute(first_copy, (timer,)).rowcount:
            file.write(line)
            result.undecided += is_half
            result.messages += not is_half
