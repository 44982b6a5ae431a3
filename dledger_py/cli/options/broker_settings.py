"""Reads a broker's configuration file for the commands that run on its machine."""

import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from dledger_py.cli.terminal.exits import USAGE, fail

if TYPE_CHECKING:
    from dledger_py.broker.settings.config import BrokerConfig

machine_config_option: Final = click.option(
    "--config",
    "config_file",
    required=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="The TOML file of this machine's broker.",
)


def load_broker_config(file: Path) -> "BrokerConfig":
    """Return the settings from the file and the environment, or exit if they are invalid."""
    from dledger_py.broker.settings.config import BrokerConfig
    from dledger_py.runtime.settings import SettingsError, load

    try:
        return load(BrokerConfig, file, os.environ)
    except SettingsError as error:
        fail(str(error), USAGE)
