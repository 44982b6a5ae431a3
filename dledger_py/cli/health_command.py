"""`dledger health`: whether a cluster is whole, for people, scripts and container health checks."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from dledger_py.cli.admin_group import common
from dledger_py.cli.connection import security_options
from dledger_py.cli.exits import DONE, FAILED
from dledger_py.cli.output import print_json, printable, say

if TYPE_CHECKING:
    import ssl

    from dledger_py.admin import Admin, GroupHealth, Health
    from dledger_py.runtime.client_tls import TlsSettings

POLL_S = 0.5
"""Between two questions while `--wait` runs."""


@click.command()
@common
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(min=0),
    default=0.0,
    metavar="SECONDS",
    help="Ask again until all is well, for so long at most.",
)
@click.option(
    "-b",
    "--brokerName",
    "groups",
    multiple=True,
    help="A broker group that has to be there; repeatable. A name server that was restarted does"
    " not know a group of which no member runs.",
)
@click.option(
    "--serving",
    is_flag=True,
    help="0 also while something is missing, as long as every group serves.",
)
@click.option(
    "--stable-address/--no-stable-address",
    "try_stable_addresses",
    default=True,
    help="Whether to connect to the stable address of each group. Switch it off on a machine that"
    " cannot reach that address.",
)
@click.option(
    "--broker-config",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Connect as the broker with these settings does: to its name servers, with its cluster"
    " key and its certificates.",
)
def health(
    name_servers: str,
    as_json: bool,
    wait_s: float,
    groups: tuple[str, ...],
    serving: bool,
    broker_config: Path | None,
    try_stable_addresses: bool = True,
) -> None:
    """Whether every broker group has a leader, all its voters and a route.

    A stable address must lead to a member of its group. The exit code is 0 if nothing is missing,
    and 1 otherwise.
    """
    import trio

    from dledger_py.admin import Admin

    try:
        if broker_config is None:
            admin = Admin(name_servers, **security_options())
        else:
            admin = _connect_as_broker(broker_config, name_servers)
    except ValueError as error:
        raise click.UsageError(str(error)) from error

    def is_enough(found: "Health") -> bool:
        return found.serves if serving else found.healthy

    async def ask() -> "Health":
        deadline = trio.current_time() + wait_s
        found = await admin.health(groups=groups, try_stable_addresses=try_stable_addresses)
        with trio.move_on_at(deadline):
            while not is_enough(found):
                await trio.sleep(POLL_S)
                found = await admin.health(groups=groups, try_stable_addresses=try_stable_addresses)
        return found

    found = trio.run(ask)
    if as_json:
        print_json(_as_json(found))
    else:
        _show(found)
    raise click.exceptions.Exit(DONE if is_enough(found) else FAILED)


def _connect_as_broker(file: Path, name_servers: str) -> "Admin":
    """Options on the command line take precedence over the file. **Raises** ValueError."""
    from dledger_py.admin import Admin
    from dledger_py.runtime.client_tls import TlsSettings

    settings = _broker_settings(file)
    source = click.get_current_context().get_parameter_source("name_servers")
    addresses = name_servers if source is ParameterSource.COMMANDLINE else settings["namesrv"]
    given, key_file = security_options(), settings["access"]["key_file"]
    tls = given["tls"] or _tls_context(TlsSettings(**settings["tls"]))
    if key_file and not given["credentials_file"]:
        return Admin.with_cluster_key(addresses, key_file, tls=tls)
    return Admin(addresses, credentials_file=given["credentials_file"], tls=tls)


def _broker_settings(file: Path) -> dict[str, Any]:
    """The settings as the broker itself reads them, with its defaults. **Raises** ValueError."""
    import subprocess
    import tomllib

    command = [sys.executable, "-m", "dledger_py.broker", f"--config={file}", "--print-config"]
    shown = subprocess.run(command, capture_output=True, encoding="utf-8", check=False)
    if shown.returncode:
        raise ValueError(shown.stderr.strip())
    return tomllib.loads(shown.stdout)


def _tls_context(settings: "TlsSettings") -> "ssl.SSLContext | None":
    """None if the broker with these settings needs no TLS. **Raises** ValueError."""
    import ssl

    from dledger_py.runtime.client_tls import make_context
    from dledger_py.runtime.tls import TlsFiles

    if not settings.connect and settings.mode != "enforcing":
        return None
    files = TlsFiles(settings.certificate, settings.key, settings.ca, prefix="tls.")
    context = make_context(files, ssl.PROTOCOL_TLS_CLIENT)
    if not settings.ca:
        context.load_default_certs()
    return context


def _show(found: "Health") -> None:
    state = _state(found)
    say(
        {
            "healthy": "healthy",
            "degraded": "degraded: every group serves, but",
            "unavailable": "unavailable:",
        }[state],
        style={"healthy": "bold green", "degraded": "yellow"}.get(state, "bold red"),
    )
    for finding in found.findings:
        say(f"  {printable(finding.text)}")
    for group in found.groups:
        say(printable(f"{group.broker_name}: {', '.join(_summary(group))}"))


def _summary(group: "GroupHealth") -> list[str]:
    parts = [f"led by {group.leader}" if group.leader else "no leader"]
    if not group.is_seen_from_outside:
        parts.append(f"{group.voters_ready} of {group.voters} voters")
    if group.stable_address:
        parts.append(f"stable address {group.stable_address}")
    return parts


def _state(found: "Health") -> str:
    return "healthy" if found.healthy else found.severity.value


def _as_json(found: "Health") -> dict[str, Any]:
    """Scripts rely on these keys."""
    return {
        "status": _state(found),
        "healthy": found.healthy,
        "serves": found.serves,
        "findings": [
            {
                "severity": each.severity.value,
                "about": each.about,
                "text": each.text,
                "brokerName": each.broker_name or None,
                "node": each.node or None,
                "address": each.address or None,
            }
            for each in found.findings
        ],
        "groups": [
            {
                "cluster": each.cluster,
                "brokerName": each.broker_name,
                "leader": each.leader or None,
                "term": each.term,
                "voters": each.voters,
                "votersReady": each.voters_ready,
                "stableAddress": each.stable_address or None,
                "reachedNode": each.reached_node or None,
            }
            for each in found.groups
        ],
        "nameServers": [
            {
                "address": each.address,
                "answers": each.info is not None,
                "dledgerVersion": each.version or None,
                "failure": None if each.error is None else str(each.error),
            }
            for each in found.name_servers
        ],
    }
