"""Options and helpers shared by the `dledger admin` commands.

The commands have the same names and options as those of mqadmin. To add a command, follow the steps
in docs/internals/admin-commands.md.

The functions in this module import Trio and `Admin` when they run, so that `--help` stays fast.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, TypeVar

import click

from dledger_py.cli.options.connection import given_key_file, name_servers_option, security_options
from dledger_py.cli.sections import AdminGroup
from dledger_py.cli.terminal.partial_results import naming_missing_groups

if TYPE_CHECKING:
    from dledger_py.admin import Admin

T = TypeVar("T")

TOPIC = click.option("-t", "--topic", required=True, help="Topic name.")
GROUP = click.option("-g", "--groupName", "group", required=True, help="Consumer group name.")


@click.group(cls=AdminGroup, context_settings={"help_option_names": ["-h", "--help"]})
def admin() -> None:
    """Inspect and change a cluster with mqadmin-style commands."""


def common_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the -n and --json options, which are common to all admin commands.

    The command also names the broker groups that it could not reach, and then fails.
    """
    command = naming_missing_groups(command)
    command = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")(
        command
    )
    return name_servers_option(command)


def run_admin(name_servers: str, request: "Callable[[Admin], Awaitable[T]]") -> T:
    """Make a request through `Admin`, and return the result."""
    import trio

    client = new_admin(name_servers)

    async def send_request() -> T:
        return await request(client)

    return trio.run(send_request)


def new_admin(name_servers: str) -> "Admin":
    """Create an `Admin` with the command line's credentials."""
    from dledger_py.admin import Admin

    security, key_file = security_options(), given_key_file()
    try:
        if key_file is None:
            return Admin(name_servers, **security)
        return Admin.with_cluster_key(name_servers, key_file, tls=security["tls"])
    except ValueError as error:
        raise click.UsageError(str(error)) from error


def report_missing_hosts(name_servers: str, topic: str, broker_name: str | None = None) -> None:
    """Report a topic's missing broker groups, for a command that does not call them with `Admin`.

    Other errors are left to the command, which describes them better.
    """
    from dledger_py.admin import GroupsMissing
    from dledger_py.client.errors import ClientError

    try:
        run_admin(name_servers, lambda admin: admin.topic_hosts(topic, broker_name))
    except ClientError as error:
        if isinstance(error, GroupsMissing):
            raise


class BrokerAddress(click.ParamType):  # type: ignore[type-arg]  # generic only from click 8.3
    """A broker's client address.

    Most commands use this type for `-b`. In the remaining commands, `-b` is the name of a broker
    group.
    """

    name = "host:port"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        from dledger_py.client.transport.addresses import parse_address

        try:
            parse_address(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)
        return str(value)


BROKER_ADDRESS = BrokerAddress()


def target_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options -b and -c. If neither is given, the command applies to the only cluster."""
    command = click.option(
        "-c", "--clusterName", "cluster", help="Apply to every broker group of this cluster."
    )(command)
    return click.option(
        "-b",
        "--brokerAddr",
        "broker",
        type=BROKER_ADDRESS,
        help="Apply to the broker group that contains this broker address.",
    )(command)


def check_single_target(broker: str | None, cluster: str | None) -> None:
    """Check the options -b and -c. **Raises** UsageError if both are given."""
    if broker is not None and cluster is not None:
        raise click.UsageError("-b and -c cannot be used together")
