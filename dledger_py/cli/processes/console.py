"""The `dledger console` command."""

import sys
from typing import Any

import click

from dledger_py.cli.options.connection import (
    name_servers_option,
    security_options,
    selected_cluster,
)
from dledger_py.cli.options.declarations import usage_errors


@click.command()
@name_servers_option
@click.option(
    "--listen",
    default="127.0.0.1:8180",
    show_default=True,
    metavar="[HOST:]PORT",
    help="Address to listen on for browsers. Port 0 selects a free port.",
)
@click.option(
    "--host-name",
    "host_names",
    multiple=True,
    metavar="NAME",
    help="A host name that browsers may use to reach the console, in addition to localhost and "
    "IP addresses; repeatable.",
)
@click.option("--certificate", metavar="FILE", help="Serve HTTPS with this PEM certificate.")
@click.option("--key", metavar="FILE", help="The private key of the certificate.")
@click.option("--read-only", is_flag=True, help="Show the cluster, but do not allow any changes.")
def console(**options: Any) -> None:
    """Run the web console until Ctrl-C is pressed.

    The console has no credentials of its own, and ignores those in a URL or a secret file. If
    access control is enabled, each user signs in with an access key and a secret key.
    """
    from dledger_py.client.cluster_choice import choose_cluster
    from dledger_py.console.program import run

    with usage_errors():
        cluster = choose_cluster(selected_cluster(), tls=security_options()["tls"])
    sys.exit(run(name_servers=";".join(cluster.name_servers), tls_ca=cluster.tls, **options))


console.params = [param for param in console.params if param.name != "credentials_file"]
