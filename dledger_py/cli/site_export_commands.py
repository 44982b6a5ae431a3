"""The `dledger site export` and `resend` commands, which recover a superseded site's messages."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from dledger_py.cli.admin_group import common_options, run_admin
from dledger_py.cli.connection import key_file_option
from dledger_py.cli.exits import fail
from dledger_py.cli.output import Field, hint, print_json, print_records, printable, say
from dledger_py.cli.progress import progress_reporter
from dledger_py.cli.site_commands import BROKER_GROUP

if TYPE_CHECKING:
    from dledger_py.admin import Admin
    from dledger_py.admin.site_export import GroupExport

EXPORTED = (
    Field("brokerName", "Broker Name", "broker_name"),
    Field("member", "Member", "member"),
    Field("messages", ">Messages", "messages"),
    Field("undecided", ">Undecided Transactions", "undecided"),
    Field("recalled", ">Recalled", "recalled"),
    Field("warnings", "", "warnings"),
    Field("missing", "", "missing"),
)


@click.command("export")
@common_options
@key_file_option
@BROKER_GROUP
@click.argument("name", metavar="SITE")
@click.argument("path", metavar="FILE", type=click.Path(dir_okay=False, path_type=Path))
def export_messages(
    name_servers: str, as_json: bool, broker_name: str | None, name: str, path: Path
) -> None:
    """Save the messages that only the old SITE has.

    Run this after a promotion and before SITE rejoins. Both sites must be running, and FILE must
    not exist.
    """
    from dledger_py.admin.site_export import export_site

    async def export(admin: "Admin") -> "list[GroupExport]":
        groups = await admin.site_status(broker_name=broker_name)
        with progress_reporter(as_json=as_json) as progress:
            return await export_site(admin, groups, name, path, progress)

    results = run_admin(name_servers, export)
    print_records(results, EXPORTED, as_json=as_json)
    for result in results:
        if result.member is None:
            hint(f"{result.broker_name}: skipped, because no member at {name} is superseded")
        for text in (*result.warnings, *result.missing):
            hint(f"{result.broker_name}: {text}")
    if any(result.missing for result in results):
        fail(f"{path} is incomplete, but the messages in it can be sent")


@click.command("resend")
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
def resend_messages(
    name_servers: str, as_json: bool, path: Path, from_line: int, undecided: bool
) -> None:
    """Send the messages of an export again.

    The messages keep their order, queues, ids and delivery times. Sending a file twice can deliver
    them twice.
    """
    from dledger_py.admin.site_resend import Resender

    if not path.is_file():
        raise click.UsageError(f"{path} must be a regular file, because it is read twice")
    resender = Resender(path=path, from_line=from_line, with_undecided=undecided)

    def report() -> None:
        sent, skipped, line = resender.sent, resender.skipped_undecided, resender.next_line
        if as_json:
            print_json({"sent": sent, "skippedUndecided": skipped, "nextLine": line})
        else:
            say(f"sent {sent:,} message{'s' * (sent != 1)}")
        for text in resender.missing:
            hint(printable(f"the export is incomplete: {text}"))
        if line is not None:
            hint(f"stopped at line {line} of {path}; to continue, add --from-line {line}")
        elif skipped:
            hint(f"skipped {skipped:,} undecided transaction{'s' * (skipped != 1)}")

    try:
        with progress_reporter(as_json=as_json) as progress:
            run_admin(name_servers, lambda admin: resender.run(admin, progress))
    except BaseException:
        if resender.next_line is not None:
            report()
        raise
    report()
