"""Options and helpers shared by the `dledger admin` commands.

The commands have the same names and options as those of mqadmin. To add a command, follow the steps
in docs/internals/admin-commands.md.
"""

from collections.abc import Awaitable, Callable
from functools import partial, wraps
from pathlib import Path
from typing import Any, Concatenate

import click

from dledger_py.admin import Admin, GroupsMissing
from dledger_py.admin.definitions.units import plain_attribute_changes
from dledger_py.admin.requests.requester import absent_groups, preferred_address
from dledger_py.cli.admin.misspellings import suggesting_names
from dledger_py.cli.options.connection import (
    key_file_option,
    name_servers_option,
    run_requests,
    security_options,
    selected_name_servers,
)
from dledger_py.cli.options.declarations import JSON, Decorator, Parsed, combined, usage_errors
from dledger_py.cli.sections import AdminGroup
from dledger_py.cli.terminal.partial_results import naming_missing_groups
from dledger_py.client.errors import ClientError
from dledger_py.client.transport.addresses import parse_address
from dledger_py.remoting.commands.job_ids import JobId, JobPlace

TOPIC = click.option("-t", "--topic", required=True, help="Topic name.")
GROUP = click.option("-g", "--groupName", "group", required=True, help="Consumer group name.")
TASK = click.option("--task", help="Select the jobs of the task with this full name, or tag.")
CLUSTER = click.option(
    "-c", "--clusterName", "cluster", help="Cluster name. Required if there are several clusters."
)
QUERIED_CLUSTER = click.option(
    "-c", "--clusterName", "cluster", help="Query only the brokers of this cluster."
)


@click.group(cls=AdminGroup, context_settings={"help_option_names": ["-h", "--help"]})
def admin() -> None:
    """Inspect and change a cluster with mqadmin-style commands."""


def common_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the -n, --key-file and --json options, which are common to all admin commands.

    The command also names the broker groups that it could not reach, and then fails. If it
    fails with a misspelt name, it suggests similar ones.
    """
    command = naming_missing_groups(suggesting_names(command, new_admin))
    return name_servers_option(key_file_option(JSON(command)))


def run_admin[**P, T](
    function: Callable[Concatenate[Admin, P], Awaitable[T]],
    /,
    *arguments: P.args,
    **options: P.kwargs,
) -> T:
    """Call an async function with a new `Admin` and these arguments, and return its result."""
    return run_requests(function, new_admin(), *arguments, **options)


def new_admin(key_file: Path | str | None = None) -> Admin:
    """Create an `Admin` that signs with a cluster key, or with the command line's credentials."""
    with usage_errors():
        return Admin(selected_name_servers(key_file), **security_options())


def report_missing_hosts(topic: str, broker_name: str | None = None) -> None:
    """Report a topic's missing broker groups, for a command that does not call them with `Admin`.

    Other errors are left to the command, which describes them better.
    """
    try:
        run_admin(Admin.topic_hosts, topic, broker_name)
    except ClientError as error:
        if isinstance(error, GroupsMissing):
            raise


def _checked_address(text: str) -> str:
    parse_address(text)
    return text


def _job_id(text: str, *, is_dead: bool) -> JobId:
    job_id = JobId.parse(text.strip())
    if job_id.place is JobPlace.DEAD and not is_dead:
        raise ValueError("this is a dead letter; use resendDeadLetters or discardDeadLetters")
    if job_id.place is not JobPlace.DEAD and is_dead:
        raise ValueError("this is a waiting job, not a dead letter; use runJob or cancelJob")
    return job_id


WAITING_JOB_ID = Parsed("id", partial(_job_id, is_dead=False))
DEAD_LETTER_ID = Parsed("id", partial(_job_id, is_dead=True))
BROKER_ADDRESS = Parsed("host:port", _checked_address)
"""A broker's client address."""

ATTRIBUTES = Parsed("text", plain_attribute_changes)
"""Attribute changes, as `+key=value,-key`. The command receives numbers without units."""


def broker_option(help_text: str, *, required: bool = False) -> Decorator:
    """Add -b, which accepts a broker group's name or an address. The command gets an address."""

    def add_option(command: Callable[..., None]) -> Callable[..., None]:
        @wraps(command)
        def run(*, broker: str | None, **options: Any) -> None:
            if broker is not None:
                if options.get("cluster") is not None:
                    raise click.UsageError("-b and -c cannot be used together")
                broker = _broker_address(broker)
            command(broker=broker, **options)

        return click.option(
            "-b",
            "--brokerAddr",
            "broker",
            metavar="NAME|HOST:PORT",
            required=required,
            help=help_text,
        )(run)

    return add_option


def _broker_address(broker: str) -> str:
    """Return *broker* if it is an address, or else the address that clients use for that group."""
    if ":" in broker:
        return str(BROKER_ADDRESS.convert(broker, None, None))
    info = run_admin(Admin.cluster_routes)
    if group := info.broker_addr_table.get(broker):
        return preferred_address(group)
    if reason := absent_groups(info, None).get(broker):
        raise GroupsMissing({broker: reason})
    names = ", ".join(sorted(info.broker_addr_table)) or "none"
    raise click.BadParameter(
        f"{broker!r} is neither host:port nor a broker group (registered groups: {names})",
        param_hint="-b",
    )


target_options = combined(
    broker_option("Apply to this broker group, or to the one at this address."),
    click.option(
        "-c", "--clusterName", "cluster", help="Apply to every broker group of this cluster."
    ),
)
"""The options -b and -c. If neither is given, the command applies to the only cluster."""
