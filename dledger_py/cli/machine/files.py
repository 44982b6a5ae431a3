"""The `dledger machine files` command, which generates the files that follow from the settings."""

import re
from pathlib import Path

import click

from dledger_py.cli.options.broker_settings import load_broker_config, machine_config_option
from dledger_py.cli.terminal.exits import USAGE, fail
from dledger_py.cli.terminal.output import hint, say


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
    help="All machines of this site, including those that you are about to add. Defaults to the "
    "members setting.",
)
@click.option(
    "--interface",
    default="eth0",
    show_default=True,
    help="The network interface for the virtual address.",
)
def files(config_file: Path, out: Path, hosts: dict[str, str], interface: str) -> None:
    """Generate the files for HAProxy, keepalived and Prometheus.

    The files cover every broker group on every machine. Run the command on each machine that runs
    the load balancer, and install the files before you add a machine to the cluster.
    """
    from dledger_py.broker.settings.machine_files import BALANCER_FILES, generate_files

    config = load_broker_config(config_file)
    try:
        contents = generate_files(config, hosts, interface=interface)
    except ValueError as error:
        fail(f"{config_file}: {error}", USAGE)
    out.mkdir(parents=True, exist_ok=True)
    for name, content in contents.items():
        (out / name).write_text(content, encoding="utf-8")
        say(f"wrote {out / name}")
    if BALANCER_FILES[0] not in contents:
        hint(
            f"{config.node} gets no files for a load balancer. That requires stable_address, and "
            "this machine's address in every server's proxy_protocol_from."
        )
