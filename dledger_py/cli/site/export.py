"""The `dledger site export` and `resend` commands, which recover a superseded site's messages."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dledger_py.admin import Admin
from dledger_py.admin.sites.resend_plan import ALREADY_STORED, TopicSummary
from dledger_py.cli.admin.command_group import common_options, run_admin
from dledger_py.cli.site.switching import BROKER_GROUP, site
from dledger_py.cli.terminal.exits import fail
from dledger_py.cli.terminal.output import Field, as_document, hint, print_json, print_records, say
from dledger_py.cli.terminal.progress import progress_reporter

if TYPE_CHECKING:
    from dledger_py.admin.sites.site_export import GroupExport
    from dledger_py.admin.sites.site_resend import Resender

EXPORTED = (
    Field("brokerName", "Broker Name", "broker_name"),
    Field("member", "Member", "member"),
    Field("messages", ">Messages", "messages"),
    Field("undecided", ">Undecided Transactions", "undecided"),
    Field("recalled", ">Recalled", "recalled"),
    Field("warnings", "", "warnings"),
    Field("missing", "", "missing"),
)

RESENT = (
    Field("topic", "Topic", "topic"),
    Field("toSend", ">To Send", "to_send"),
    Field(
        "skipped",
        "Skipped",
        "skipped",
        lambda skipped: "; ".join(f"{count:,}: {reason}" for reason, count in skipped.items()),
    ),
)


@site.command("export")
@common_options
@BROKER_GROUP
@click.argument("name", metavar="SITE")
@click.argument("path", metavar="FILE", type=click.Path(dir_okay=False, path_type=Path))
def export_messages(as_json: bool, broker_name: str | None, name: str, path: Path) -> None:
    """Save the messages that only the old SITE has.

    Run this after a promotion and before SITE rejoins. Both sites must be running, and FILE must
    not exist.
    """
    from dledger_py.admin.sites.site_export import export_site

    async def export(admin: Admin) -> list[GroupExport]:
        groups = await admin.site_status(broker_name=broker_name)
        with progress_reporter(as_json=as_json) as progress:
            return await export_site(admin, groups, name, path, progress)

    results = run_admin(export)
    print_records(results, EXPORTED, as_json=as_json)
    for result in results:
        if result.member is None:
            hint(f"{result.broker_name}: skipped, because no member at {name} is superseded")
        for text in (*result.warnings, *result.missing):
            hint(f"{result.broker_name}: {text}")
    if any(result.missing for result in results):
        fail(f"{path} is incomplete, but the messages in it can be sent")


@site.command("resend")
@common_options
@click.argument("path", metavar="FILE", type=click.Path(exists=True, path_type=Path))
@click.option(
    "--from-line", type=click.IntRange(min=1), default=1, help="Continue at this line of FILE."
)
@click.option(
    "--undecided",
    is_flag=True,
    help="Also send undecided transactions. The broker asks their producers for the outcome.",
)
@click.option(
    "--force",
    "forced_topics",
    metavar="TOPIC",
    multiple=True,
    help="Also send the skipped messages of this topic, unless they are already stored. Repeat "
    "the option for more topics, or pass '*' for all.",
)
@click.option("--dry-run", is_flag=True, help="Show the summary, and send nothing.")
def resend_messages(
    as_json: bool,
    path: Path,
    from_line: int,
    undecided: bool,
    forced_topics: tuple[str, ...],
    dry_run: bool,
) -> None:
    """Send the messages of an export again.

    The messages keep their order, ids and delivery times. The command skips and lists those that
    are transient, or that contradict what the promoted site has decided. It is safe to repeat.
    """
    from dledger_py.admin.sites.site_resend import Resender

    if not path.is_file():
        raise click.UsageError(f"{path} must be a regular file, because it is read several times")
    resender = Resender(
        path=path,
        from_line=from_line,
        with_undecided=undecided,
        forced_topics=frozenset(forced_topics),
        dry_run=dry_run,
        on_skipped=lambda m: hint(f"skipping line {m.line} ({m.topic}, id {m.id}): {m.reason}"),
        on_planned=lambda topics: _print_summary(topics, as_json=as_json),
    )
    try:
        with progress_reporter(as_json=as_json) as progress:
            run_admin(resender.run, progress)
    except BaseException:
        if resender.next_line is not None:
            _report(resender, as_json=as_json)
        raise
    _report(resender, as_json=as_json)
    obstructed = [topic.topic for topic in resender.topics or () if resender.is_obstructed(topic)]
    if obstructed:
        fail(
            f"some messages of {', '.join(obstructed)} cannot be sent at present; remove the "
            "cause, and run the command again"
        )


def _print_summary(topics: list[TopicSummary], *, as_json: bool) -> None:
    if not as_json:
        print_records(topics, RESENT, as_json=False)
        sys.stdout.flush()


def _report(resender: Resender, *, as_json: bool) -> None:
    sent, line, topics = resender.sent, resender.next_line, resender.topics or ()
    if as_json:
        print_json(
            {
                "sent": sent,
                "skippedUndecided": resender.skipped_undecided,
                "nextLine": line,
                "topics": [as_document(topic, RESENT) for topic in topics],
            }
        )
    elif resender.dry_run:
        say("nothing was sent, because this is a dry run")
    else:
        say(f"sent {sent:,} message{'s' * (sent != 1)}")
    if skipped := sum(
        count for topic in topics for why, count in topic.skipped.items() if why != ALREADY_STORED
    ):
        options = "--force TOPIC" + " or --undecided" * bool(resender.skipped_undecided)
        hint(f"skipped {skipped:,} message{'s' * (skipped != 1)}; to override that, add {options}")
    for text in resender.missing:
        hint(f"the export is incomplete: {text}")
    for name, error in resender.failures.items():
        hint(f"broker group {name} could not be checked: {error}")
    if line is not None:
        hint(f"stopped at line {line} of {resender.path}; to continue, add --from-line {line}")
