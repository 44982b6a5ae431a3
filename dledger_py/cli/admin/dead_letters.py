"""The `dledger admin deadLetters` and `resendDeadLetters` commands.

Dead letters are messages that a consumer group failed to process.
"""

from typing import Final

import click

from dledger_py.admin import UnknownName, names
from dledger_py.admin.messages import dead_letters as letters
from dledger_py.admin.messages.dead_letters import job_id_of
from dledger_py.admin.messages.resender import Resend, ResendCounts, Resender
from dledger_py.admin.messages.task_calls import task_call
from dledger_py.admin.requests.missing_groups import qualified
from dledger_py.admin.requests.shared_connections import sharing_connections
from dledger_py.cli.admin.command_group import (
    DEAD_LETTER_ID,
    GROUP,
    TASK,
    admin,
    common_options,
    new_admin,
    report_missing_hosts,
    run_admin,
)
from dledger_py.cli.admin.messages import BODY_SHOWN_CHARACTERS, body_text, decoded_body
from dledger_py.cli.options.connection import run_client
from dledger_py.cli.options.quantities import Integer
from dledger_py.cli.options.timestamps import as_timestamp, format_timestamp
from dledger_py.cli.terminal.confirmation import DRY_RUN
from dledger_py.cli.terminal.output import (
    hint,
    print_json,
    print_table,
    printable,
    say,
    shortened,
)
from dledger_py.cli.terminal.progress import progress_reporter
from dledger_py.client import Client, Message
from dledger_py.client.job_requests import dead_letter_marks
from dledger_py.remoting.commands.job_ids import JobId
from dledger_py.remoting.commands.offset_ranges import contains
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX

REASON_SHOWN_CHARACTERS: Final = 60  # This is enough for the type and the start of an error.


@admin.command("deadLetters")
@common_options
@GROUP
@click.option("--body", is_flag=True, help="Print complete message bodies and reasons.")
def dead_letters(as_json: bool, group: str, body: bool) -> None:
    """List a group's dead letters, oldest first."""
    documents: list[dict[str, object]] = []
    rows: list[tuple[object, ...]] = []

    async def read(client: Client) -> None:
        queue = marks = None
        async for letter in letters.dead_letters(client, group):
            if letter.queue != queue:
                queue, marks = letter.queue, await dead_letter_marks(client, letter.queue)
            is_resent = marks is not None and contains(marks.handled, letter.queue_offset)
            if as_json:
                documents.append(_as_json(letter) | {"resent": is_resent})
            else:
                rows.append(_as_row(letter, is_resent=is_resent, in_full=body))

    report_missing_hosts(DEAD_LETTER_PREFIX + group)
    run_client(read)
    if not (documents or rows):
        run_admin(names.require, names.Kind.CONSUMER_GROUP, group)
    if as_json:
        print_json(documents)
    elif rows:
        headings = ("Broker Name", ">Offset", "Stored", "Topic", "Tag", "Keys", ">Tries", "Id")
        print_table([*headings, "Resent", "Reason", "Body"], rows)
    else:
        say(qualified(f"consumer group {group} has no dead letters"))


def _as_row(dead_letter: Message, *, is_resent: bool, in_full: bool) -> tuple[object, ...]:
    return (
        dead_letter.queue.broker,
        dead_letter.queue_offset,
        format_timestamp(as_timestamp(dead_letter.stored_at)),
        dead_letter.topic,
        dead_letter.tag,
        " ".join(dead_letter.keys),
        dead_letter.reconsume_times,
        dead_letter.message_id,
        "yes" if is_resent else "",
        _reason_text(dead_letter, None if in_full else REASON_SHOWN_CHARACTERS),
        body_text(dead_letter, None)
        if in_full
        else task_call(dead_letter) or body_text(dead_letter, BODY_SHOWN_CHARACTERS),
    )


@admin.command("resendDeadLetters")
@common_options
@GROUP
@click.option(
    "-o",
    "--offset",
    "offsets",
    type=Integer(),
    multiple=True,
    help="Resend the dead letter at this offset; repeatable.",
)
@click.option(
    "-i",
    "--id",
    "jobs",
    type=DEAD_LETTER_ID,
    multiple=True,
    help="Resend the dead letter with this job id; repeatable.",
)
@TASK
@click.option("--all", "resend_all", is_flag=True, help="Resend all current dead letters.")
@click.option(
    "--to",
    help="Existing topic to send to. By default, the messages are redelivered only to this "
    "consumer group. For a lite group, specify its parent topic.",
)
@click.option("--again", is_flag=True, help="Also resend those that have been resent before.")
@DRY_RUN
def resend_dead_letters(
    as_json: bool,
    group: str,
    offsets: tuple[int, ...],
    jobs: tuple[JobId, ...],
    task: str | None,
    resend_all: bool,
    to: str | None,
    again: bool,
    dry_run: bool,
) -> None:
    """Resend a consumer group's dead letters.

    The originals remain in the dead-letter topic, and are not resent again without --again.
    """
    if resend_all + bool(offsets or jobs) + (task is not None) != 1:
        raise click.UsageError("specify either --offset, --id, --task or --all")
    requester = new_admin()
    documents: list[dict[str, object]] = []

    def report(result: Resend) -> None:
        offset, receipt = result.dead_letter.queue_offset, result.receipt
        if as_json and not result.skipped:
            documents.append(_resend_as_json(result))
        elif receipt is not None:
            say(f"offset {offset} sent to {receipt.topic} as {receipt.message_id}")

    async def send(client: Client) -> ResendCounts:
        resender = Resender(
            requester, client, group, report, to=to, again=again, dry_run=dry_run, progress=progress
        )
        if resend_all:
            await resender.resend_all()
        elif task is not None:
            await resender.resend_task(task)
        else:
            messages = await select(client)
            progress.begin("sending", len(messages), "messages")
            await resender.resend(messages)
        return resender.counts

    async def select(client: Client) -> list[Message]:
        candidates = {*offsets, *(job.offset for job in jobs)}
        messages = [
            message
            async for message in letters.dead_letters(client, group, candidates)
            if message.queue_offset in offsets or job_id_of(message) in jobs
        ]
        if not messages:
            await names.require(requester, names.Kind.CONSUMER_GROUP, group)
        _check_selection(group, messages, offsets, jobs)
        return messages

    report_missing_hosts(DEAD_LETTER_PREFIX + group)
    with progress_reporter(as_json=as_json) as progress:
        counts = run_client(sharing_connections(send))
    if task is not None and not counts.sent + counts.resent_before:
        raise UnknownName(qualified(f"consumer group {group} has no dead letter of task {task!r}"))
    if as_json:
        print_json(documents)
    if count := counts.resent_before:
        hint(f"{count:,} skipped because they were resent before; --again sends them once more")
    if not as_json:
        say(f"{counts.sent} {'would be sent' if dry_run else 'sent'}")


def _check_selection(
    group: str, found: list[Message], offsets: tuple[int, ...], jobs: tuple[JobId, ...]
) -> None:
    """Exit unless each offset and each id names exactly one of the dead letters."""
    ids = [job_id_of(letter) for letter in found]
    matches = {
        f"at offset {offset}": [job for job in ids if job.offset == offset]
        for offset in sorted(offsets)
    } | {str(job): [job] * (job in ids) for job in jobs}
    for name, candidates in matches.items():
        if not candidates:
            denial = f"consumer group {group} has no dead letter {name}"
            raise click.UsageError(f"{qualified(denial)}; nothing was sent")
        if len(candidates) > 1:
            raise click.UsageError(
                f"several broker groups have a dead letter {name}; nothing was sent, so choose "
                f"with --id from {', '.join(map(str, candidates))}"
            )


def _resend_as_json(result: Resend) -> dict[str, object]:
    receipt = result.receipt
    return {
        "offset": result.dead_letter.queue_offset,
        "topic": receipt and receipt.topic,
        "messageId": receipt and receipt.message_id,
    }


def _reason_text(message: Message, length_max: int | None) -> str:
    """Return a dead letter's reason on one line, without characters that a terminal interprets."""
    text = " ".join((message.dead_letter_reason or "").split())
    return printable(shortened(text, length_max))


def _as_json(message: Message) -> dict[str, object]:
    return {
        "brokerName": message.queue.broker,
        "queueId": message.queue.queue_id,
        "offset": message.queue_offset,
        "storedTimestamp": as_timestamp(message.stored_at),
        "topic": message.topic,
        "messageId": message.message_id,
        "reconsumeTimes": message.reconsume_times,
        "reason": message.dead_letter_reason,
        "properties": dict(message.properties),
        "body": decoded_body(message),
    }
