"""`dledger consume`: print a topic's messages as they come."""

import json
import os
import sys
from collections.abc import AsyncIterable
from contextlib import AbstractAsyncContextManager
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import click

from dledger_py.cli.connection import name_servers_option, security_options
from dledger_py.cli.message_commands import body_bytes, message_as_json
from dledger_py.cli.output import printable
from dledger_py.cli.timestamps import MOMENT

if TYPE_CHECKING:
    from dledger_py.client import ClientError, Message
    from dledger_py.client.subscriptions import Selection


@click.command()
@name_servers_option
@click.argument("topic")
@click.option(
    "-g", "--group", help="Consume as a member of this group: what is printed is acknowledged."
)
@click.option(
    "--from",
    "begin",
    metavar="first|TIME",
    help="Begin with the first message, or with those stored from a time on, not the next one."
    " A group that has consumed the topic goes on where it stands.",
)
@click.option("--tag", help='Only these: "paid || shipped".')
@click.option("--sql", help="Only these: \"amount > 5 AND region = 'eu'\".")
@click.option("-c", "--count", type=click.IntRange(1), help="End after so many.")
@click.option("--stored", is_flag=True, help="End behind what is stored; do not wait for more.")
@click.option("-v", "--verbose", is_flag=True, help="Say where each one is, its tag and its keys.")
@click.option("--json", "as_json", is_flag=True, help="A JSON object a line, for programs.")
def consume(
    name_servers: str,
    topic: str,
    group: str | None,
    begin: str | None,
    tag: str | None,
    sql: str | None,
    count: int | None,
    stored: bool,
    verbose: bool,
    as_json: bool,
) -> None:
    """Print the messages of TOPIC as they come, until Ctrl-C.

    \b
    dledger consume Orders                      what comes from now on
    dledger consume Orders --from first --stored   all that is there
    dledger consume Orders --from '2026-01-31 13:00' --tag paid --json
    dledger consume Orders -g billing           as a consumer: the group's offset moves

    Without -g it only looks: no group is made, and no consumer gets a message less.
    """
    import trio

    from dledger_py.admin.topic_tail import following
    from dledger_py.client import Sql, connect

    if tag is not None and sql is not None:
        raise click.UsageError("--tag and --sql: one of them is possible")
    if group is not None and stored:
        raise click.UsageError("--stored looks without a group: leave -g out, or use -c")
    selection: Selection = Sql(sql) if sql is not None else tag or "*"
    start = _start(begin, stored=stored)

    async def run() -> None:
        left = count
        async with connect(name_servers, **security_options()) as client:
            if group is None:
                opened: AbstractAsyncContextManager[AsyncIterable[Message]] = following(
                    client,
                    topic,
                    start=start,
                    selection=selection,
                    to_the_end=stored,
                    on_failure=_tell_failure,
                )
            else:
                subscription = {topic: selection}
                opened = client.consumer(group, subscription, from_=start or "last")
            async with opened as messages:
                async for each in messages:
                    _print(each, verbose=verbose, as_json=as_json)
                    if group is not None:
                        each.ack()
                    if left is not None:
                        left -= 1
                        if not left:
                            return

    try:
        trio.run(run)
    except BrokenPipeError:  # `… | head`: the reader has enough
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    except ValueError as error:
        raise click.UsageError(str(error)) from error


def _start(begin: str | None, *, stored: bool) -> datetime | None:
    if begin is None:
        return datetime.fromtimestamp(0, UTC) if stored else None
    if begin == "first":
        return datetime.fromtimestamp(0, UTC)
    try:
        moment_ms: int = MOMENT.convert(begin, None, None)
    except click.BadParameter as error:
        raise click.BadParameter(f"{error.message}, or 'first'", param_hint="--from") from error
    return datetime.fromtimestamp(moment_ms / 1000, UTC)


def _tell_failure(error: "ClientError") -> None:
    click.echo(f"dledger: {error}; trying again", err=True)


def _print(each: "Message", *, verbose: bool, as_json: bool) -> None:
    if as_json:
        print(json.dumps(message_as_json(each), ensure_ascii=False), flush=True)
        return
    if verbose:
        place = f"{each.queue.broker}/{each.queue.queue_id}@{each.queue_offset}"
        print(printable(f"{place}  {each.tag or '-'}  {' '.join(each.keys) or '-'}"), end="  ")
    for line in body_bytes(each).removesuffix(b"\n").split(b"\n"):
        if sys.stdout.isatty():
            print(printable(line.decode("utf-8", "backslashreplace")))
        else:  # a program gets the bytes
            sys.stdout.flush()
            sys.stdout.buffer.write(line + b"\n")
    sys.stdout.flush()
