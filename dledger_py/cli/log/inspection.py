"""The read-only `dledger log` commands, which inspect the data directory of a stopped member.

See also: `dledger_py.backup.inspection` reads the directory, and `backups` copies it.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from attrs import asdict

from dledger_py.cli.log.backups import (
    backup,
    config_option,
    restore,
    source_document,
    verify_backup,
    without_trailing_slash,
)
from dledger_py.cli.log.group_directories import (
    directory_of_group,
    group_option,
    nested_directories,
)
from dledger_py.cli.log.rescue import rescue
from dledger_py.cli.options.declarations import JSON, JSON_LINES
from dledger_py.cli.options.quantities import Integer
from dledger_py.cli.terminal.exits import DONE, FAILED, UNREACHABLE, fail
from dledger_py.cli.terminal.output import hint, print_json, print_table, say
from dledger_py.cli.terminal.progress import progress_reporter
from dledger_py.values.json_output import json_text
from dledger_py.values.quantities import SIZE

if TYPE_CHECKING:
    from dledger_py.backup.inspection import DumpedEntry, Finding, Inspection, SegmentSummary

DEFAULT_DUMP_LIMIT = 1000
"""The default maximum number of entries in a dump."""

PREVIEW_BYTES = 24
"""The number of payload bytes that a dump shows by default.

This is enough to show a command's tag and the start of its topic or group name.
"""

PREVIEW_MAX_BYTES = 64 * 1024

_KINDS = {0: "no-op", 1: "command", 2: "config"}

_directory = click.argument("directory", metavar="DIR", type=click.Path())


@click.group(
    commands=[backup, restore, rescue], context_settings={"help_option_names": ["-h", "--help"]}
)
def log() -> None:
    """Inspect, back up and restore member logs."""


@log.command()
@_directory
@config_option
@JSON
def verify(directory: str, config: Path | None, as_json: bool) -> None:
    """Verify all checksums of a stopped member or a backup.

    The command changes nothing. A data directory is "sound" if the member can start from it and its
    archive is intact. A torn tail, which is an incomplete write left by a crash, does not count as
    damage. A backup is sound if it is complete and unmodified, and the bucket has the objects that
    it needs. If a data directory has several broker groups, all of them are verified.

    The exit code is 0 if DIR is sound, 1 if it is damaged, and 3 if it contains no log.
    """
    from dledger_py.backup.backup import is_backup
    from dledger_py.storage import RealFiles

    if is_backup(RealFiles(), directory):
        document = verify_backup(directory, config, as_json=as_json)
    else:
        document = _verify_groups(directory, as_json=as_json)
    if as_json:
        print_json(document)
    raise click.exceptions.Exit(DONE if document["sound"] else FAILED)


def _verify_groups(directory: str, *, as_json: bool) -> dict[str, Any]:
    """Verify a data directory and those inside it. The document's `sound` covers all of them."""
    document = _verify_directory(directory, as_json=as_json)
    nested = nested_directories(directory).values()
    others = [_verify_directory(path, as_json=as_json) for path in nested]
    if not others:
        return document
    damaged = [group["directory"] for group in (document, *others) if not group["sound"]]
    if damaged and not as_json:
        say(f"DAMAGED: {', '.join(damaged)}", style="bold red")
    return document | {"sound": not damaged, "otherGroups": others}


def _verify_directory(directory: str, *, as_json: bool) -> dict[str, Any]:
    """Verify one broker group, and print the result unless `as_json`. Return the JSON document."""
    from dledger_py.backup.inspection import inspect, inspect_archive
    from dledger_py.ledger.repair.log_source import directory_source
    from dledger_py.storage import RealFiles

    with _reported_errors(directory), progress_reporter(as_json=as_json) as progress:
        inspection = inspect(RealFiles(), without_trailing_slash(directory), progress)
        archive_damage = inspect_archive(RealFiles(), inspection.directory, progress)
    is_sound, described = inspection.sound and not archive_damage, {}
    if inspection.sound and inspection.identity and inspection.hard_state and inspection.terms:
        last_term, configuration = inspection.terms[-1][1], inspection.configuration
        source = directory_source(RealFiles(), inspection.directory, last_term, configuration)
        described = source_document(source)
        if limitation := source.limitation(inspection.identity.member):
            hint(limitation)
    if not as_json:
        _print_inspection(inspection)
        for line in archive_damage:
            say(f"DAMAGED: {line}", style="bold red")
        if archive_damage:
            say("  This does not prevent a start. The member fetches these files from the others.")
    archive = {"sound": is_sound, "archiveDamage": list(archive_damage)}
    return _as_document(inspection) | archive | described


@log.command()
@_directory
@click.option(
    "--from", "first", type=Integer(1), default=1, help="Index of the first entry to show."
)
@click.option("--to", "last", type=Integer(1), help="Index of the last entry to show.")
@click.option(
    "--limit",
    type=Integer(1),
    default=DEFAULT_DUMP_LIMIT,
    show_default=True,
    help="Maximum number of entries to show.",
)
@click.option(
    "--preview",
    "preview_bytes",
    type=Integer(0, PREVIEW_MAX_BYTES, SIZE),
    default=PREVIEW_BYTES,
    show_default=True,
    help="Number of payload bytes to show for each entry.",
)
@group_option
@JSON_LINES
def dump(
    directory: str,
    first: int,
    last: int | None,
    limit: int,
    preview_bytes: int,
    group: str | None,
    as_json: bool,
) -> None:
    """Show the log entries of a stopped member or a backup.

    If an entry cannot be read, the command shows the entries before it and exits with code 1.
    """
    from dledger_py.backup.inspection import dump as read_entries
    from dledger_py.storage import Corrupt, RealFiles

    directory = directory_of_group(directory, group)
    with _reported_errors(directory):
        entries = read_entries(
            RealFiles(), without_trailing_slash(directory), first, preview_bytes=preview_bytes
        )
        try:
            next_index = _print_entries(_up_to(entries, last), limit, as_json=as_json)
            sys.stdout.flush()
        except BrokenPipeError:  # The reader closed the pipe, as in `… | head`.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            return
        except Corrupt as error:
            fail(
                f"{error.file}, byte {error.offset}: {error.reason}; for details, run: dledger "
                f"log verify {directory}",
                FAILED,
            )
    if next_index is not None:
        print(f"dledger: more entries follow; continue with --from {next_index}", file=sys.stderr)


@contextmanager
def _reported_errors(directory: str) -> Iterator[None]:
    """Convert errors into a message on standard error and an exit code."""
    from dledger_py.backup.inspection import NoLog
    from dledger_py.storage import DirectoryInUse

    try:
        yield
    except NoLog as error:
        fail(str(error), UNREACHABLE)
    except DirectoryInUse:
        fail(
            f"{directory} is in use by a running member; stop the member first (nothing was read)",
            FAILED,
        )


# -- verify


def _print_inspection(inspection: Inspection) -> None:
    state = inspection.hard_state
    say(
        str(inspection.identity)
        if inspection.identity
        else "unknown owner: the identity of the directory cannot be read"
    )
    if state is not None:
        say(
            f"term {state.term}, vote {state.vote or 'none'}, committed at least up to "
            f"{state.commit}"
        )
    headings = ["Segment", ">Size", ">First", ">Last", ">Terms", ">Entries", ">Watermark", "State"]
    print_table(headings, [_row(segment) for segment in inspection.segments])
    for finding in inspection.findings:
        if finding is not inspection.first_damage:
            say(f"{finding.severity.value}: {_location(finding)}: {finding.reason}")
            say(f"  {finding.meaning}; {finding.advice}")
    damage = inspection.first_damage
    if damage is not None:
        say(f"DAMAGED: {_location(damage)}: {damage.reason}", style="bold red")
        say(f"  {damage.meaning}.")
        say(f"  {damage.advice}.")
        return
    entries = sum(segment.entries for segment in inspection.segments)
    tail = " after the torn tail is truncated" if inspection.torn_tail else ""
    say(f"sound{tail}: {entries} entries", style="green")


def _row(segment: SegmentSummary) -> tuple[object, ...]:
    name = segment.file.rpartition("/")[2]
    severities = [finding.severity.value for finding in segment.findings]
    state = next(
        (severity for severity in ("damage", "torn tail", "note") if severity in severities),
        "sound",
    )
    if not segment.entries:
        return name, segment.size_bytes, "", "", "", 0, segment.watermark_position, state
    terms = f"{segment.first_term}-{segment.last_term}"
    if segment.first_term == segment.last_term:
        terms = str(segment.first_term)
    first, last = segment.first_index, segment.last_index
    watermark = segment.watermark_position
    return name, segment.size_bytes, first, last, terms, segment.entries, watermark, state


def _location(finding: Finding) -> str:
    entry = "" if finding.index is None else f", entry {finding.index}"
    return f"{finding.file}, byte {finding.offset}{entry}"


def _as_document(inspection: Inspection) -> dict[str, Any]:
    identity, state = inspection.identity, inspection.hard_state
    first = inspection.first_damage
    return {
        "directory": inspection.directory,
        "sound": inspection.sound,
        "identity": identity and asdict(identity),
        "hardState": state and {"term": state.term, "vote": state.vote, "commit": state.commit},
        "firstDamage": first and _finding_document(first),
        "findings": [_finding_document(finding) for finding in inspection.findings],
        "segments": [_segment_document(segment) for segment in inspection.segments],
    }


def _finding_document(finding: Finding) -> dict[str, Any]:
    return {
        "severity": finding.severity.name.lower(),
        "file": finding.file,
        "byte": finding.offset,
        "index": finding.index,
        "reason": finding.reason,
        "meaning": finding.meaning,
        "advice": finding.advice,
    }


def _segment_document(segment: SegmentSummary) -> dict[str, Any]:
    return {
        "file": segment.file,
        "sizeBytes": segment.size_bytes,
        "startPosition": segment.start_position,
        "endPosition": segment.end_position,
        "firstIndex": segment.first_index,
        "lastIndex": segment.last_index,
        "firstTerm": segment.first_term,
        "lastTerm": segment.last_term,
        "entries": segment.entries,
        "attestedPosition": segment.watermark_position,
        "followed": segment.followed,
        "startsLog": segment.starts_log,
    }


# -- dump


def _print_entries(entries: Iterator[DumpedEntry], limit: int, *, as_json: bool) -> int | None:
    """Print at most `limit` entries, and return the index of the next entry if there is one.

    They are printed one at a time, so that dumping a complete log needs little memory.
    """
    if not as_json:
        print(_TABLE.format("#Index", "#Term", "#Kind", "#Position", "#Size", "#Crc", "#Payload"))
    for count, entry in enumerate(entries):
        if count == limit:
            return entry.index
        fields = {
            "index": entry.index,
            "term": entry.term,
            "kind": _KINDS.get(entry.kind, str(entry.kind)),
            "position": entry.position,
            "sizeBytes": entry.size_bytes,
            "crc": f"{entry.crc:08x}",
        }
        if as_json:
            payload = {"payloadHex": entry.preview.hex(), "payloadText": _text(entry.preview)}
            print(json_text(fields | payload))
        else:
            print(_TABLE.format(*fields.values(), _preview(entry)).rstrip())
    return None


def _up_to(entries: Iterator[DumpedEntry], last: int | None) -> Iterator[DumpedEntry]:
    """Yield the entries up to `last`. Later entries are not read, because they may be damaged."""
    for entry in entries:
        if last is not None and entry.index > last:
            return
        yield entry
        if entry.index == last:
            return


_TABLE = "{:>10}  {:>6}  {:<7}  {:>14}  {:>8}  {:<8}  {}"


def _preview(entry: DumpedEntry) -> str:
    more = "…" if len(entry.preview) < entry.size_bytes and entry.preview else ""
    return f"{entry.preview.hex(' ', -4)}{more}  {_text(entry.preview)}{more}"


def _text(content: bytes) -> str:
    """Return the bytes as ASCII text, with a dot in place of each unprintable byte."""
    return "".join(chr(byte) if 0x20 <= byte < 0x7F else "." for byte in content)
