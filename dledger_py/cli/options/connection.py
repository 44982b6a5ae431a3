"""Selects the cluster that a command connects to, from `-n`, the environment or `dledger use`.

`dledger worker` loads this module, so Trio and the client are imported only where they are needed.
"""

import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypedDict, TypeVar

import click

from dledger_py.cli.options.declarations import usage_errors
from dledger_py.cli.terminal.output import hint, say
from dledger_py.readers.environment import (
    DEFAULT_NAME_SERVERS,
    NAME_SERVER_VARIABLES,
    find_name_server_variable,
    name_servers_from_environment,
)

if TYPE_CHECKING:
    from dledger_py.client import Client

T = TypeVar("T")

NAMESRV: Final = str(DEFAULT_NAME_SERVERS)

DATA: Final = "data/cluster"
"""The default directory of a local cluster. The option `--data` overrides it."""

VARIABLES: Final = NAME_SERVER_VARIABLES

PROBE_TIMEOUT_S: Final = 3.0
"""How long `dledger use` waits for a response. The address is saved even if none arrives."""

_SECURITY_OPTIONS: Final = {
    "--tls-ca": "Use TLS and trust the CA certificate in FILE. Pass `system` to use the "
    "system's trust store.  [env var: DLEDGER_TLS_CA]",
    "--credentials-file": "Sign requests with the credentials in FILE.  [env var: "
    "DLEDGER_CREDENTIALS_FILE]",
}


class SecurityOptions(TypedDict):
    """Keyword arguments for `connect` and `Admin`. For None, the environment is consulted."""

    credentials_file: str | None
    tls: str | None


def name_servers_option(command: Callable[..., None]) -> Callable[..., None]:
    """Add -n and the security options to a command that connects to a cluster.

    They are not passed to the command. See `selected_name_servers` and `security_options`.
    """
    for name, text in _SECURITY_OPTIONS.items():
        option = click.option(
            name, metavar="FILE", help=text, expose_value=False, callback=_remember_option
        )
        command = option(command)
    return click.option(
        "-n",
        "--namesrvAddr",
        "name_servers",
        default=lambda: name_servers_from_environment("") or saved_address() or NAMESRV,
        show_default=f"{', '.join(VARIABLES)}, the address saved by `dledger use`, or {NAMESRV}",
        help="Name server addresses, as host:port;host:port.",
        expose_value=False,
        callback=_remember_option,
    )(command)


def key_file_option(command: Callable[..., None]) -> Callable[..., None]:
    """Add --key-file to a command that uses `run_admin`."""
    return click.option(
        "--key-file",
        metavar="FILE",
        help="Sign requests with the cluster key in FILE instead of a user's credentials.",
        expose_value=False,
        callback=_remember_option,
    )(command)


def given_key_file() -> str | None:
    """Return the value of `key_file_option`, or None if the running command was given none."""
    return click.get_current_context().meta.get("dledger.key_file")


def _remember_option(context: click.Context, option: click.Parameter, value: str | None) -> None:
    context.meta[f"dledger.{option.name}"] = value


def selected_name_servers() -> str:
    """Return the name server addresses of the running command."""
    return str(click.get_current_context().meta["dledger.name_servers"])


def are_name_servers_given() -> bool:
    """Check whether the command line has -n, which overrides the settings in a file."""
    source = click.get_current_context().get_parameter_source("name_servers")
    return source is click.core.ParameterSource.COMMANDLINE


def security_options() -> SecurityOptions:
    """Return the security options that were passed to the running command."""
    get_option = click.get_current_context().meta.get
    return {
        "credentials_file": get_option("dledger.credentials_file"),
        "tls": get_option("dledger.tls_ca"),
    }


def run_client(action: "Callable[[Client], Awaitable[T]]") -> T:
    """Connect a client, pass it to *action*, and return the result."""
    import trio

    from dledger_py.client import connect

    async def run() -> T:
        async with connect(selected_name_servers(), **security_options()) as client:
            return await action(client)

    return trio.run(run)


@click.command()
@click.argument("name_servers", metavar="[HOST:PORT[;HOST:PORT]…]", required=False)
@click.option("--forget", is_flag=True, help="Remove the saved address.")
def use(name_servers: str | None, forget: bool) -> None:
    """Save a name server address for later commands.

    Without an address, the command shows the address in use. The option -n and the environment
    variables take precedence over the saved address.
    """
    path = _path()
    if forget:
        path.unlink(missing_ok=True)
        say(f"commands will connect to {NAMESRV} by default")
        return
    if name_servers is None:
        say(_in_use())
        return
    import trio

    from dledger_py.admin import Admin
    from dledger_py.client.errors import AUTH_ERRORS, ClientError

    with usage_errors():
        admin = Admin(name_servers, timeout_s=PROBE_TIMEOUT_S)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(name_servers + "\n", encoding="utf-8")
    say(f"commands will connect to {name_servers} (saved in {path})")
    try:
        trio.run(admin.cluster_info)
    except AUTH_ERRORS as error:
        click.echo(f"dledger: {error}", err=True)
    except ClientError as error:
        click.echo(f"dledger: no name server is responding at that address: {error}", err=True)


def saved_address() -> str | None:
    """Return the address saved by `dledger use`, or None if it is missing or unreadable."""
    from dledger_py.readers.text_files import NotText, read_text

    try:
        return read_text(_path()).strip() or None
    except FileNotFoundError:
        return None
    except (OSError, NotText) as error:
        hint(f"ignoring the saved address in {_path()}: {getattr(error, 'strerror', error)}")
        return None


def _in_use() -> str:
    if variable := find_name_server_variable():
        return f"{variable[1]} (from the environment variable {variable[0]})"
    if address := saved_address():
        return f"{address} (from {_path()})"
    return f"{NAMESRV} (the default)"


def _path() -> Path:
    base = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return Path(base) / "dledger" / "namesrv"
