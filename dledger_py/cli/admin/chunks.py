"""The commands that list the unreadable chunks of the archive, and give them up."""

from typing import Final

import click

from dledger_py.admin import Admin, ChunkLoss, names
from dledger_py.cli.admin.command_group import admin, common_options, run_admin
from dledger_py.cli.options.timestamps import format_timestamp
from dledger_py.cli.terminal.confirmation import NO_CONFIRMATION, confirm
from dledger_py.cli.terminal.exits import fail
from dledger_py.cli.terminal.output import (
    Field,
    as_document,
    hint,
    print_json,
    print_records,
    program,
    say,
)

CHUNK: Final = (
    Field("brokerName", "Broker Name", "broker_name"),
    Field("chunk", "Chunk", "chunk"),
    Field("topic", "Topic", "topic"),
    Field("kind", "Kind", "kind"),
    Field("messages", ">Messages", "messages"),
    Field("sizeBytes", "", "size_bytes"),
    Field("oldestMs", "Oldest", "oldest_ms", format_timestamp),
    Field("newestMs", "Newest", "newest_ms", format_timestamp),
    Field("problems", "Unreadable On", "problems", lambda problems: ", ".join(sorted(problems))),
)

LOST: Final = (
    Field("queueId", ">Queue", "queue_id"),
    Field("firstOffset", ">First Offset", "first_offset"),
    Field("lastOffset", ">Last Offset", "last_offset"),
    Field("messages", ">Lost", "messages"),
    Field("pending", ">Pending", "pending"),
    Field("oldestMs", "Oldest", "oldest_ms", format_timestamp),
    Field("newestMs", "Newest", "newest_ms", format_timestamp),
)
DUE: Final = (
    Field("firstDueMs", "First Due", "first_due_ms", format_timestamp),
    Field("lastDueMs", "Last Due", "last_due_ms", format_timestamp),
)


@admin.command("unreadableChunks")
@common_options
@click.option("-b", "--brokerName", "broker_name", help="Broker group name.")
@click.option("--chunk", help="Show which messages of this chunk are lost. Requires -b.")
def unreadable_chunks(as_json: bool, broker_name: str | None, chunk: str | None) -> None:
    """List the chunks of the archive that are missing or damaged."""
    if chunk is not None:
        if broker_name is None:
            raise click.UsageError("--chunk requires -b")
        loss = run_admin(Admin.examine_chunk, broker_name, chunk)
        _print_loss(loss, as_json=as_json)
        return
    if broker_name is not None:
        run_admin(names.require, names.Kind.BROKER_GROUP, broker_name)
    found = run_admin(Admin.unreadable_chunks)
    chunks = [row for row in found if broker_name in (None, row.broker_name)]
    print_records(chunks, CHUNK, as_json=as_json)
    if chunks and not as_json:
        options = f"-b {chunks[0].broker_name} --chunk {chunks[0].chunk}"
        hint(f"to see what is lost, run: {program()} admin unreadableChunks {options}")


@admin.command("giveUpChunk")
@common_options
@click.option("-b", "--brokerName", "broker_name", required=True, help="Broker group name.")
@click.option("--chunk", required=True, help="Chunk id, as shown by unreadableChunks.")
@NO_CONFIRMATION
def give_up_chunk(as_json: bool, broker_name: str, chunk: str, force: bool) -> None:
    """Delete the unreadable messages of a chunk, so that consumers continue.

    The intact messages of the chunk are kept. The command is refused if a complete copy exists.
    """
    loss = run_admin(Admin.examine_chunk, broker_name, chunk)
    if not as_json:
        _print_loss(loss, as_json=False)
    if loss.intact_copies:
        fail(f"chunk {chunk} is not lost: {loss.intact_copies[0]} has an intact copy")
    for member, state in loss.copies.items():
        if state == "not responding":
            hint(f"{member} is not responding, and may still have an intact copy")
    count = loss.lost_messages
    if not force:
        confirm(f"Give up {count} messages permanently?", purpose="give up these messages")
    loss = run_admin(Admin.give_up_chunk, broker_name, chunk, lost_messages_max=count)
    if as_json:
        _print_loss(loss, as_json=True)
    else:
        say(f"Gave up chunk {chunk} of {broker_name}.")


def _print_loss(loss: ChunkLoss, *, as_json: bool) -> None:
    chunk = loss.chunk
    if as_json:
        details = {
            "copies": loss.copies,
            "intactMessages": loss.intact_messages,
            "lostMessages": loss.lost_messages,
            "lost": [as_document(lost, LOST + DUE) for lost in loss.lost],
            "unread": loss.unread,
        }
        print_json(as_document(chunk, CHUNK) | details)
        return
    say(f"Chunk:     {chunk.chunk} of {chunk.broker_name}")
    say(f"Topic:     {chunk.topic} ({chunk.kind} messages)")
    say(f"Copies:    {', '.join(f'{holder} {state}' for holder, state in loss.copies.items())}")
    say(f"Messages:  {loss.lost_messages} lost, {loss.intact_messages} intact")
    for group, count in sorted(loss.unread.items()):
        say(f"Unread:    {count} by {group}")
    if loss.lost:
        say()
        print_records(loss.lost, LOST + DUE if chunk.kind == "delayed" else LOST, as_json=False)
