"""The `dledger machine files` command, which generates the files that follow from the settings."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dledger_py.admin.machines.survey import survey
from dledger_py.cli.options.broker_settings import (
    broker_admin,
    load_broker_config,
    machine_config_option,
)
from dledger_py.cli.options.connection import run_requests
from dledger_py.cli.terminal.exits import USAGE, fail
from dledger_py.cli.terminal.output import hint, say
from dledger_py.client.errors import ClientError

if TYPE_CHECKING:
    from dledger_py.broker.settings.config import BrokerConfig


def _parse_machines(_context: click.Context, _option: click.Parameter, text: str) -> dict[str, str]:
    hosts: dict[str, str] = {}
    for entry in filter(None, map(str.strip, text.split(","))):
        found = re.fullmatch(r"([A-Za-z]\d+)=([\w.-]+)", entry)
        if found is None or found[1] in hosts:
            raise click.BadParameter(
                f"{entry!r}: expected each node once, with its host and no port, as in n0=10.0.0.1"
            )
        hosts[found[1]] = found[2]
    return hosts


@click.command()
@machine_config_option
@click.option(
    "--out",
    required=True,
    metavar="DIR",
    type=click.Path(file_okay=False, path_type=Path),
    help="The directory for the files. Earlier versions of them are replaced.",
)
@click.option(
    "--machines",
    "hosts",
    default="",
    metavar="NODE=HOST,…",
    callback=_parse_machines,
    help="All machines of this site. By default, the command asks the cluster for them.",
)
@click.option(
    "--add",
    "added",
    default="",
    metavar="NODE=HOST,…",
    callback=_parse_machines,
    help="Also include these machines, which you are about to add to the cluster.",
)
@click.option(
    "--interface",
    default="eth0",
    show_default=True,
    help="The network interface for the virtual address.",
)
def files(
    config_file: Path, out: Path, hosts: dict[str, str], added: dict[str, str], interface: str
) -> None:
    """Generate the files for HAProxy, keepalived and Prometheus.

    The files cover every broker group on every machine. Run the command on each machine that runs
    the load balancer, and install the files before you add a machine to the cluster.
    """
    from dledger_py.broker.settings.machine_files import BALANCER_FILES, generate_files

    config = load_broker_config(config_file)
    try:
        hosts = (hosts or _current_hosts(config, added)) | added
        contents = generate_files(config, hosts, interface=interface)
    except ValueError as error:
        fail(f"{config_file}: {error}", USAGE)
    out.mkdir(parents=True, exist_ok=True)
    for name, content in contents.items():
        (out / name).write_text(content, encoding="utf-8")
        say(f"wrote {out / name}")
    hint(f"the files list {', '.join(f'{node}={host}' for node, host in hosts.items())}")
    if BALANCER_FILES[0] not in contents:
        hint(
            f"{config.node} gets no files for a load balancer. That requires stable_address, and "
            "this machine's address in every server's proxy_protocol_from."
        )


def _current_hosts(config: BrokerConfig, added: dict[str, str]) -> dict[str, str]:
    """Return the site's machines from the cluster, or from `members` if it is not running.

    **Raises** ValueError if they are not known.
    """
    from dledger_py.broker.settings.machine_files import member_hosts

    try:
        admin = broker_admin(config.namesrv, config.access.key_file, config.tls)
        layout = run_requests(survey, admin, config.cluster_name)
    except (ClientError, ValueError) as error:
        hint(f"cannot ask the cluster for its machines: {error}")
        hosts = member_hosts(config)
        hint("using the members setting, which is outdated if the machines have ever changed")
        return hosts
    for name in layout.leaderless:
        hint(f"{name} has no leader, so check that none of its machines is missing")
    return layout.hosts_at_site_of(config.node, added)
