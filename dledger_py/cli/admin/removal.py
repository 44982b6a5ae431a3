"""The `removeBrokerGroup` command."""

import click

from dledger_py.admin.broker_groups import removal
from dledger_py.admin.wording import listing
from dledger_py.cli.admin.command_group import admin, common_options, run_admin
from dledger_py.cli.terminal.confirmation import DRY_RUN, FORCE, confirm_changes
from dledger_py.cli.terminal.output import hint, print_result


@admin.command("removeBrokerGroup")
@common_options
@click.option(
    "-b",
    "--brokerName",
    "brokers",
    multiple=True,
    required=True,
    help="Broker group name. May be repeated.",
)
@DRY_RUN
@FORCE
def remove_broker_group(
    name_servers: str, as_json: bool, brokers: tuple[str, ...], dry_run: bool, force: bool
) -> None:
    """Declare that a stopped broker group will not return (not in mqadmin).

    Its keys move to the other groups, and tools stop reporting it as missing. No data is deleted.
    If the group is started again, it rejoins the cluster, and the keys move back. An empty group
    may take over its name.
    """
    names = frozenset(brokers)
    moves, others = run_admin(name_servers, removal.preview, names, is_repeated=force)
    if others:
        hint(f"besides the topics below, keys also move in {listing(others)}")
    confirm_changes(moves=moves, ask=not (force or dry_run))
    recorded = () if dry_run else run_admin(name_servers, removal.remove, names)
    removed = ", ".join(sorted(names))
    if dry_run:
        text = f"Would remove {removed}. Nothing was changed."
    else:
        text = f"removed {removed} from the records of {', '.join(recorded)}"
    document = {"dryRun": dry_run, "removed": sorted(names), "recordedBy": list(recorded)}
    print_result(document, text, as_json=as_json)
