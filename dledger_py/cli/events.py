"""The `dledger events` command, which lists elections, lost members and similar events."""

import click

from dledger_py.admin import Admin
from dledger_py.cli.admin.command_group import common_options, run_admin
from dledger_py.cli.options.timestamps import format_timestamp
from dledger_py.cli.terminal.output import Field, print_records

EVENT = (
    Field("timestamp", "Time", "at_ms", format_timestamp),
    Field("level", "Level", "level"),
    Field("key", "Event", "key"),
    Field("brokerName", "Broker Name", "broker_name"),
    Field("node", "", "node"),
    Field("subject", "", "subject"),
    Field("term", "", "term"),
    Field("text", "Text", "text"),
)


@click.command()
@common_options
def events(as_json: bool) -> None:
    """List recent events of all running members, oldest first."""
    print_records(run_admin(Admin.events), EVENT, as_json=as_json)
