"""What the commands of `dledger admin` share. Their names and options are mqadmin's.

To add a command, follow the steps in docs/development/admin-commands.md.

The functions here import Trio and `Admin` when they run, so that `--help` stays fast.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, TypeVar

import click

from dledger_py.cli.connection import name_servers_option, security_options
from dledger_py.cli.sections import AdminGroup

if TYPE_CHECKING:
    from dledger_py.admin import Admin

T = TypeVar("T")

TOPIC = click.option("-t", "--topic", required=True, help="Topic name.")
GROUP = click.option("-g", "--groupName", "group", required=True, help="Consumer group.")


@click.group(cls=AdminGroup, context_settings={"help_option_names": ["-h", "--help"]})
def admin() -> None:
    """Ask and change a cluster; names and options are mqadmin's."""


def common(command: Callable[..., None]) -> Callable[..., None]:
    """The options -n and --json, which every command has."""
    command = click.option("--json", "as_json", is_flag=True, help="For programs.")(command)
    return name_servers_option(command)


def ask(name_servers: str, question: "Callable[[Admin], Awaitable[T]]") -> T:
    """Make a request through `Admin`, and return the result."""
    import trio

    from dledger_py.admin import Admin

    try:
        asked = Admin(name_servers, **security_options())
    except ValueError as error:
        raise click.UsageError(str(error)) from error

    async def answered() -> T:
        return await question(asked)

    return trio.run(answered)


class BrokerAddress(click.ParamType):  # type: ignore[type-arg]  # generic since click 8.3 only
    """The address at which a broker listens for clients; elsewhere `-b` is the name of a broker
    group."""

    name = "host:port"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        from dledger_py.client.transport.connection import parse_address

        try:
            parse_address(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)
        return str(value)


BROKER_ADDRESS = BrokerAddress()


def where(command: Callable[..., None]) -> Callable[..., None]:
    """The options -b and -c. Without them a command is for the only cluster."""
    command = click.option(
        "-c", "--clusterName", "cluster", help="On every broker group of this cluster."
    )(command)
    return click.option(
        "-b", "--brokerAddr", "broker", type=BROKER_ADDRESS, help="On this broker's group."
    )(command)


def one_place(broker: str | None, cluster: str | None) -> None:
    """**Raises** UsageError if both are given."""
    if broker is not None and cluster is not None:
        raise click.UsageError("-b and -c: one of them is possible")
