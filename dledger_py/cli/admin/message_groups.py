"""The `dledger admin` command for blocked message groups."""

import click

from dledger_py.admin.consumers import message_groups
from dledger_py.cli.admin.command_group import GROUP, TOPIC, admin, common_options, run_admin
from dledger_py.cli.options.quantities import Integer
from dledger_py.cli.terminal.output import columns, hint, print_json, print_table, say
from dledger_py.remoting.commands.json_bodies import plain


@admin.command("blockedMessageGroups")
@common_options
@GROUP
@TOPIC
@click.option(
    "-k",
    "--topK",
    "top",
    type=Integer(0),
    default=20,
    show_default=True,
    help="Length of the list.",
)
def blocked_message_groups(
    name_servers: str, as_json: bool, group: str, topic: str, top: int
) -> None:
    """List the message groups that wait for an acknowledgement.

    This applies to consumer groups that keep order per message group. The message groups with the
    most failed attempts are listed first.
    """
    blocked = run_admin(name_servers, message_groups.blocked_groups, group, topic, max_count=top)
    if blocked.full_queues:
        hint(f"queues with a full look-ahead: {blocked.full_queues}; new message groups wait there")
    if as_json:
        print_json(plain(blocked))
        return
    print_table(
        columns(
            "Message Group", "Broker Name", ">QID", ">First Offset", ">Failed Attempts", ">Waiting"
        ),
        [
            (
                "(unknown)" if row.message_group is None else row.message_group or "(none)",
                *(row.broker_name, row.queue_id, row.first_offset),
                *(row.failed_attempts, row.waiting_messages),
            )
            for row in blocked.groups
        ],
    )
    say(f"\nBlocked Total: {blocked.count}")
    say(f"Waiting Total: {blocked.waiting_messages}")
