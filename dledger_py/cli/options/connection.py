"""Selects the cluster that a command connects to, from `-n`, the environment or `dledger use`.

`dledger worker` loads this module, so Trio and the client are imported only where they are needed.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypedDict

import click
from attrs import evolve

from dledger_py.cli.options import selection
from dledger_py.cli.options.declarations import usage_errors
from dledger_py.cli.terminal.output import hint, say
from dledger_py.readers.environment import (
    DEFAULT_NAME_SERVERS,
    KEY_FILE_VARIABLE,
    NAME_SERVER_VARIABLES,
    first_set,
)
from dledger_py.values.cluster_urls import ClusterUrl, is_url

if TYPE_CHECKING:
    from dledger_py.client import Client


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
        metavar="URL",
        help="The cluster's URL, or name server addresses as host:port;host:port.  [default: "
        f"{', '.join(VARIABLES)}, the choice of `dledger use`, or {NAMESRV}]",
        expose_value=False,
        callback=_remember_option,
    )(command)


def key_file_option(command: Callable[..., None]) -> Callable[..., None]:
    """Add --key-file to a command that has `name_servers_option`."""
    return click.option(
        "--key-file",
        metavar="FILE",
        help="Sign requests with the cluster key in FILE. If the file lists machines, it also "
        f"provides the addresses and the CA.  [env var: {KEY_FILE_VARIABLE}]",
        expose_value=False,
        callback=_remember_option,
    )(command)


def given_key_file() -> str | None:
    """Return the value of `key_file_option`, or None if the running command was given none."""
    return click.get_current_context().meta.get("dledger.key_file")


def _remember_option(context: click.Context, option: click.Parameter, value: str | None) -> None:
    context.meta[f"dledger.{option.name}"] = value


def selected_name_servers(key_file: Path | str | None = None) -> str | ClusterUrl:
    """Return the running command's first argument for `connect` or `Admin`.

    Pass `security_options` along with it. A command with its own --key-file passes *key_file*.
    """
    return _selection(key_file).cluster


def selected_cluster(key_file: Path | str | None = None) -> ClusterUrl:
    """Return the URL of the running command's cluster, without any credentials."""
    from dledger_py.client.transport.routes import parse_name_servers
    from dledger_py.client.transport.tls import find_context

    cluster = selected_name_servers(key_file)
    with usage_errors():
        url = ClusterUrl(parse_name_servers(cluster)) if isinstance(cluster, str) else cluster
        has_tls = url.tls or find_context(security_options()["tls"]) is not None
    return ClusterUrl(url.name_servers, tls=has_tls, authorities=url.authorities)


def selected_key_file(key_file: Path | str | None = None) -> Path | None:
    """Return the secret file from --key-file, the environment or `dledger use`, or None."""
    return _selection(key_file).key_file


def _selection(key_file: Path | str | None) -> selection.Selection:
    get_option, security = click.get_current_context().meta.get, security_options()
    key_file = key_file or given_key_file()
    with usage_errors():
        return selection.select(
            get_option("dledger.name_servers"),
            Path(key_file) if key_file else None,
            has_credentials=security["credentials_file"] is not None,
            has_ca=security["tls"] is not None,
        )


def are_name_servers_given() -> bool:
    """Check whether the command line has -n, which overrides the settings in a file."""
    return click.get_current_context().meta.get("dledger.name_servers") is not None


def security_options() -> SecurityOptions:
    """Return the security options that were passed to the running command."""
    get_option = click.get_current_context().meta.get
    return {
        "credentials_file": get_option("dledger.credentials_file"),
        "tls": get_option("dledger.tls_ca"),
    }


def run_requests[**P, T](
    function: Callable[P, Awaitable[T]], /, *arguments: P.args, **options: P.kwargs
) -> T:
    """Call an async function whose admin requests share connections, and return its result."""
    import trio

    from dledger_py.admin.requests.shared_connections import sharing_connections

    return trio.run(sharing_connections(lambda: function(*arguments, **options)))


def run_client[T](action: Callable[[Client], Awaitable[T]]) -> T:
    """Connect a client, pass it to *action*, and return the result."""
    import trio

    from dledger_py.client import connect

    async def run() -> T:
        async with connect(selected_name_servers(), **security_options()) as client:
            return await action(client)

    return trio.run(run)


@click.command()
@click.argument("name_servers", metavar="[URL|SECRET_FILE|HOST:PORT[;HOST:PORT]…]", required=False)
@click.option("--forget", is_flag=True, help="Remove the saved choice.")
def use(name_servers: str | None, forget: bool) -> None:
    """Select the cluster for later commands.

    With the secret file of `dledger machine init`, the commands use that file's machines, its CA
    and its key, which has all permissions. Without an argument, the command shows the cluster in
    use. The option -n and the environment variables take precedence over the saved choice.
    """
    if forget:
        selection.saved_path().unlink(missing_ok=True)
        say(f"commands will connect to {NAMESRV} by default")
    elif name_servers is None:
        with usage_errors():
            selected = selection.select()
        say(f"{selected.describe()} ({selected.source})")
    else:
        _save_and_probe(name_servers)


def _save_and_probe(text: str) -> None:
    import trio

    from dledger_py.admin import Admin
    from dledger_py.client.errors import AUTH_ERRORS, ClientError

    with usage_errors():
        selected = selection.Selection(text, "from the argument")
        if os.path.isfile(text) or (":" not in text and text.endswith(".secret")):
            selected = selection.from_secret_file(Path(text))
            text = str(selected.key_file)
        elif is_url(text):
            url = ClusterUrl.parse(text)
            selected, text = evolve(selected, cluster=url), url.reveal()
        admin = Admin(selected.cluster, timeout_s=PROBE_TIMEOUT_S)
    selection.save(text)
    say(f"commands will connect to {selected.describe()} (saved in {selection.saved_path()})")
    if variable := first_set(*VARIABLES, KEY_FILE_VARIABLE):
        hint(f"{variable} is set, and takes precedence until you unset it")
    try:
        trio.run(admin.cluster_info)
    except AUTH_ERRORS as error:
        click.echo(f"dledger: {error}", err=True)
    except ClientError as error:
        click.echo(f"dledger: no name server is responding at that address: {error}", err=True)
