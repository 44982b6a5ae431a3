"""Reads a broker's configuration file for the commands that run on its machine."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from dledger_py.admin import Admin
from dledger_py.cli.options.connection import given_key_file, security_options
from dledger_py.cli.terminal.exits import USAGE, fail
from dledger_py.client.cluster_choice import Cluster
from dledger_py.runtime.settings import SettingsError, load
from dledger_py.values.cluster_urls import ClusterUrl

if TYPE_CHECKING:
    from dledger_py.broker.settings.config import BrokerConfig
    from dledger_py.runtime.client_tls import TlsSettings

machine_config_option: Final = click.option(
    "--config",
    "config_file",
    required=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="The TOML file of this machine's broker.",
)


def load_broker_config(file: Path) -> BrokerConfig:
    """Return the settings from the file and the environment, or exit if they are invalid."""
    from dledger_py.broker.settings.config import BrokerConfig

    try:
        return load(BrokerConfig, file, os.environ)
    except SettingsError as error:
        fail(str(error), USAGE)


def broker_admin(name_servers: Cluster, key_file: str, settings: TlsSettings) -> Admin:
    """Return an `Admin` that connects with a broker's cluster key and certificates.

    Command-line options take precedence. **Raises** ValueError if the settings are invalid.
    """
    from dledger_py.access.settings import AccessSettings

    options, key_file = security_options(), given_key_file() or key_file
    url = name_servers if isinstance(name_servers, ClusterUrl) else ClusterUrl(())
    own_settings = settings.for_server(AccessSettings(key_file=key_file))
    tls = options["tls"] or (None if url.authorities else own_settings.command_context())
    if key_file and not (options["credentials_file"] or url.user):
        return Admin.with_cluster_key(name_servers, key_file, tls=tls)
    return Admin(name_servers, credentials_file=options["credentials_file"], tls=tls)
