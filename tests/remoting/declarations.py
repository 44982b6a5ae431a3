"""Loads the declarations of all requests."""

import importlib
import pkgutil

from dledger_py.remoting import commands


def import_commands() -> None:
    """Import every module in `commands`, so that all requests are registered."""
    for module in pkgutil.iter_modules(commands.__path__):
        importlib.import_module(f"{commands.__name__}.{module.name}")
