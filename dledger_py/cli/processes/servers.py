"""The `dledger namesrv`, `broker` and `proxy` commands, which run a server in this process.

This package does not import the servers. It runs them as `python -m` would.
"""

import runpy
import signal
import sys
from typing import Any, Final

import click

from dledger_py.cli.options.declarations import combined

FILE_HELP: Final = (
    "Configuration file: a TOML file, or the .conf file of a RocketMQ broker or name server."
)

_settings_options: Final = combined(
    click.option("-c", "--config", metavar="FILE", help=FILE_HELP),
    click.option(
        "--set",
        "settings",
        multiple=True,
        metavar="KEY=VALUE",
        help="Override a setting; repeatable.",
    ),
    click.option(
        "--print-config", is_flag=True, help="Show every setting and where its value comes from."
    ),
)


@click.command()
@_settings_options
def namesrv(**options: Any) -> None:
    """Run a name server until Ctrl-C is pressed.

    Settings come from the defaults, the --config file, environment variables such as
    DLEDGER_LISTEN, and --set. Later sources override earlier ones.
    """
    _run("dledger_py.namesrv", **options)


@click.command()
@_settings_options
def broker(**options: Any) -> None:
    """Run one member of a broker group until Ctrl-C is pressed.

    Settings come from the defaults, the --config file, environment variables such as
    DLEDGER_LISTEN, and --set. Later sources override earlier ones.
    """
    _run("dledger_py.broker", **options)


@click.command()
@_settings_options
def proxy(**options: Any) -> None:
    """Run a proxy for gRPC clients until Ctrl-C is pressed.

    Every broker has a built-in proxy. This command runs a standalone proxy instead.

    Settings come from the defaults, the --config file, environment variables such as
    DLEDGER_LISTEN, and --set. Later sources override earlier ones.
    """
    _run("dledger_py.proxy", **options)


def _run(server: str, config: str | None, settings: tuple[str, ...], print_config: bool) -> None:
    """Run the *server* package with these options. The server exits the process when it stops."""
    arguments = [] if config is None else ["--config", config]
    for setting in settings:
        arguments += ["--set", setting]
    if print_config:
        arguments.append("--print-config")
    # The server handles SIGHUP once it is running. Until then, the signal must not terminate the
    # process.
    if signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:
        signal.signal(signal.SIGHUP, lambda _number, _frame: None)
    sys.argv = [server, *arguments]
    runpy.run_module(server, run_name="__main__", alter_sys=True)
