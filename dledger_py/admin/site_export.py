"""Saves the messages that only a superseded site has.

Invariants: Where it is uncertain whether the promoted site has a message, the message is exported.
A recall or a verdict can follow its message by any distance, so the messages wait in a temporary
database until the whole log has been read.

See also: `broker.sites.export` reads the log, and `site_resend` sends the messages again.
"""

import errno
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
from attrs import define, evolve, field

from dledger_py.admin.export_files import ExportEnd, create_export, encode_line
from dledger_py.admin.requester import Requester
from dledger_py.admin.sites import GroupSites
from dledger_py.client.errors import MalformedAnswer, Refused, Unreachable
from dledger_py.remoting.commands.site_exports import ExportMessages, ExportPage
from dledger_py.remoting.commands.sites import LogPlace, SiteStatus
from dledger_py.runtime.progress import SILENT, ProgressReporter
from dledger_py.terms import epoch_of

PAGE_TIMEOUT_S: Final = 60.0  # The largest page may have to cross a slow link between the sites.

_EMPTY_TABLES: Final = """
    PRAGMA journal_mode = OFF;
    PRAGMA synchronous = OFF;
    DROP TABLE IF EXISTS messages;
    DROP TABLE IF EXISTS withdrawn;
    CREATE TABLE messages (key TEXT, is_half INTEGER, line BLOB);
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
        raise Refused(f"the site {site!r} is not superseded, so there is nothing to export")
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
    if len({member.site for member in group.members}) == 1:
        return result, None
    try:
        responding = group.responding_at(site)
    except Unreachable as error:
        raise Unreachable(f"{name} at the site {site!r}", "no member responded") from error
    newest = max(group.statuses.values(), key=_log_epoch)
    superseded = [status.node for status in responding if status.state == "superseded"]
    if not superseded:
        if any(
            s.state == "active" and epoch_of(s.term) < epoch_of(newest.term) for s in responding
        ):
            raise Refused(f"{name}: the site {site!r} has not learned of the promotion yet")
        return result, None
    result.member = superseded[0]  # Among a majority of voters, the most recent log is complete.
    epoch = _log_epoch(group.statuses[result.member])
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
        result.warnings.append(
            f"fewer than a majority of the old logs were compared, so {', '.join(absent)} may have "
            "further acknowledged messages; if possible, start them and export again"
        )
    return result, ExportMessages(
        fork_index=fork.index, fork_term=fork.term, fork_commit_index=commit_index
    )


def _log_epoch(status: SiteStatus) -> int:
    return epoch_of(status.terms[-1].term)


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
    while True:
        reply = await admin.ask(address, request, timeout_s=PAGE_TIMEOUT_S)
        try:
            page = msgspec.msgpack.decode(reply.body, type=ExportPage)
        except msgspec.MsgspecError as error:
            raise MalformedAnswer(address, str(error)) from error
        rows = ((key, m.transaction == "undecided", encode_line(m)) for key, m in page.messages)
        database.executemany("INSERT INTO messages VALUES (?, ?, ?)", rows)
        database.executemany("INSERT OR IGNORE INTO withdrawn VALUES (?)", zip(page.withdrawn))
        if page.fork_position is not None:
            result.fork_position = page.fork_position
        if page.trimmed:
            result.missing.append(_describe_trimmed(*page.trimmed, page.first_stamped_ms))
        if page.next_index is None:
            return
        request = evolve(request, from_index=page.next_index)
        progress.update(max(0, page.next_index - 1 - request.fork_index))


def _describe_trimmed(first_index: int, last_index: int, until_ms: int | None) -> str:
    text = f"entries {first_index} to {last_index} were trimmed from the log"
    if until_ms is None:
        return f"{text}, so their messages are missing"
    until = datetime.fromtimestamp(until_ms / 1000, UTC).isoformat(timespec="milliseconds")
    return f"{text}, so the messages that were sent between the fork and {until} are missing"


def _write(database: sqlite3.Connection, file: BinaryIO, result: GroupExport) -> None:
    rows = database.execute("SELECT key IN withdrawn, is_half, line FROM messages ORDER BY rowid")
    for is_withdrawn, is_half, line in rows:
        if is_withdrawn:
            result.recalled += not is_half
        else:
            file.write(line)
            result.undecided += is_half
            result.messages += not is_half
