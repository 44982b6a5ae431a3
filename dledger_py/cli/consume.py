"""The `dledger consume` command, which prints a topic's messages as they arrive."""

import os
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import partial

import click

from dledger_py.admin.messages.lookups import body_bytes
from dledger_py.admin.messages.topic_reader import open_tail
from dledger_py.admin.requests.missing_groups import describe_missing, missing_so_far
from dledger_py.cli.admin.command_group import report_missing_hosts
from dledger_py.cli.admin.messages import message_as_json
from dledger_py.cli.options.connection import key_file_option, name_servers_option, run_client
from dledger_py.cli.options.declarations import JSON_LINES, usage_errors
from dledger_py.cli.options.quantities import Integer
from dledger_py.cli.options.timestamps import TIMESTAMP
from dledger_py.cli.terminal.confirmation import confirm
from dledger_py.cli.terminal.output import hint, printable
from dledger_py.cli.terminal.partial_results import naming_missing_groups
from dledger_py.client import Client, ClientError, Message, Sql
from dledger_py.client.arguments import From
from dledger_py.client.messages import as_datetime
from dledger_py.client.subscriptions import Selection
from dledger_py.values.json_output import json_text

_TAIL_STARTS = {"first": datetime.fromtimestamp(0, UTC), "last": None}
_OUTPUT = "standard output"


@click.command()
@name_servers_option
@key_file_option
@click.argument("topic")
@click.option(
    "-g",
    "--group",
    help="Consume as part of this consumer group, and acknowledge each printed message.",
)
@click.option(
    "--from",
    "begin",
    metavar="first|last|TIME",
    help="Start at the first message, after the last one, or at this store time. The default is "
    "first with -g or --stored, and otherwise last. A consumer group with committed offsets "
    "resumes where it left off.",
)
@click.option(
    "--tag", help='Print only messages that match this tag expression, such as "paid || shipped".'
)
@click.option(
    "--sql",
    help='Print only messages that match this SQL92 expression, such as "amount > 5 AND region '
    "= 'eu'\".",
)
@click.option("-c", "--count", type=Integer(1), help="Exit after this number of messages.")
@click.option(
    "--stored",
    is_flag=True,
    help="Exit after the last stored message instead of waiting for new ones.",
)
@click.option(
    "-v",
    "--verbose",
    is_flag=True,
    help="Also print the queue, offset, tag and keys of each message.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Do not ask for confirmation if a filter makes the consumer group skip messages.",
)
@JSON_LINES
@naming_missing_groups
def consume(
    topic: str,
    group: str | None,
    begin: str | None,
    tag: str | None,
    sql: str | None,
    count: int | None,
    stored: bool,
    verbose: bool,
    force: bool,
    as_json: bool,
) -> None:
    """Print the messages of TOPIC as they arrive.

    \b
    dledger consume Orders                         new messages, until Ctrl-C
    dledger consume Orders --from first --stored   all stored messages
    dledger consume Orders --from '2026-01-31 13:00' --tag paid --json
    dledger consume Orders -g billing              advances the group's offsets

    Without -g, the command is read-only. It does not create a consumer group and does not affect
    other consumers. With -g, the group skips the messages that --tag or --sql rejects, so the
    command asks for confirmation.
    """
    if sys.stdout is None:
        raise click.UsageError("standard output is closed; redirect it to /dev/null instead")
    if tag is not None and sql is not None:
        raise click.UsageError("--tag and --sql cannot be used together")
    if group is not None and stored:
        raise click.UsageError(
            "--stored cannot be used with a consumer group; omit -g, or use -c instead of --stored"
        )
    selection: Selection = Sql(sql) if sql is not None else tag or "*"
    if stored and begin == "last":
        raise click.UsageError("--stored would print nothing with --from last; omit one of them")
    start = _start(begin or ("first" if stored or group is not None else "last"))
    if group is not None and selection != "*" and not force:
        hint(
            f"consumer group {group!r} would skip every message of {topic} that the filter "
            "rejects, including those that are waiting for it; omit -g to only read them"
        )
        confirm("Skip these messages?", purpose="skip these messages")

    write = partial(_write, verbose=verbose, as_json=as_json)

    async def read(client: Client) -> None:
        remaining = count
        async with open_tail(
            client,
            topic,
            start=start if isinstance(start, datetime) else _TAIL_STARTS[start],
            selection=selection,
            to_the_end=stored,
            on_failure=_report_failure,
        ) as batches:
            async for batch in batches:
                write(batch[:remaining])
                if remaining is not None and (remaining := remaining - len(batch)) <= 0:
                    return

    async def receive(client: Client, group: str) -> None:
        remaining = count
        async with client.consumer(group, {topic: selection}, from_=start, ordered=False) as source:
            async for message in source:
                write([message])
                message.ack()
                if remaining is not None and not (remaining := remaining - 1):
                    return

    if group is None:  # A consumer finds the queues of a broker group that returns.
        report_missing_hosts(topic)
        if not stored and (missing := missing_so_far()):
            hint(f"some queues are not read: {describe_missing(missing)}")
    try:
        with usage_errors():
            run_client(read if group is None else partial(receive, group=group))
    except OSError as error:
        if error.filename == _OUTPUT:  # Python would try to write the rest again when it exits.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        if not isinstance(error, BrokenPipeError):  # A reader may close the pipe, as `head` does.
            raise


def _start(begin: str) -> From:
    if begin == "first":
        return "first"
    if begin == "last":
        return "last"
    try:
        moment_ms: int = TIMESTAMP.convert(begin, None, None)
    except click.BadParameter as error:
        raise click.BadParameter(
            f"{error.message} ('first' and 'last' are also accepted)", param_hint="--from"
        ) from error
    return as_datetime(moment_ms)


def _report_failure(error: ClientError) -> None:
    click.echo(f"dledger: {error}; retrying", err=True)


def _write(messages: Sequence[Message], *, verbose: bool, as_json: bool) -> None:
    """Print messages, and return once the operating system has all of their output."""
    lines = _as_json(messages) if as_json else _as_bodies(messages, verbose=verbose)
    try:
        sys.stdout.buffer.write(b"\n".join([*lines, b""]))
        sys.stdout.buffer.flush()
    except OSError as error:
        error.filename = _OUTPUT
        raise


def _as_json(messages: Sequence[Message]) -> list[bytes]:
    return [json_text(message_as_json(message)).encode() for message in messages]


def _as_bodies(messages: Sequence[Message], *, verbose: bool) -> list[bytes]:
    bodies = [body_bytes(message).removesuffix(b"\n") for message in messages]
    if sys.stdout.isatty():  # Other programs receive the bytes unchanged.
        bodies = [
            _encoded(*body.decode("utf-8", "backslashreplace").split("\n")) for body in bodies
        ]
    if verbose:
        bodies = [
            _encoded(_heading(message)) + body
            for message, body in zip(messages, bodies, strict=True)
        ]
    return bodies


def _heading(message: Message) -> str:
    location = f"{message.queue.broker}/{message.queue.queue_id}@{message.queue_offset}"
    return f"{location}  {message.tag or '-'}  {' '.join(message.keys) or '-'}  "


def _encoded(*lines: str) -> bytes:
    """Return untrusted lines in the output's encoding, without their control characters."""
    return "\n".join(map(printable, lines)).encode(sys.stdout.encoding, "backslashreplace")
