"""The `dledger worker` command."""

from functools import partial
from typing import Any, Final

import click

from dledger_py.cli.options.connection import (
    are_name_servers_given,
    name_servers_option,
    security_options,
    selected_name_servers,
)
from dledger_py.cli.options.declarations import Parsed
from dledger_py.cli.options.quantities import Integer
from dledger_py.cli.terminal.exits import fail

PROCESSES_MAX: Final = 256
"""This limit is above the core count of large machines, and catches typing mistakes."""


def _parse_listen(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not (port.isascii() and port.isdecimal() and int(port) < 65536):
        raise ValueError(f"expected a port or host:port, got {text!r}")
    return host.strip("[]") or "127.0.0.1", int(port)


@click.command(context_settings={"show_default": True})
@name_servers_option
@click.argument("application", metavar="MODULE:NAME")
@click.option(
    "--handler",
    "handlers",
    multiple=True,
    metavar="NAME",
    help="Run only this handler, and those named NAME.* or NAME#*. Can be repeated.",
)
@click.option(
    "--processes",
    type=Integer(1, PROCESSES_MAX),
    default=1,
    metavar="N",
    envvar="DLEDGER_WORKER_PROCESSES",
    show_envvar=True,
    help="Number of processes. If there are several, a process that crashes is restarted.",
)
@click.option(
    "--backend", type=click.Choice(["asyncio", "trio"]), default="asyncio", help="Event loop."
)
@click.option(
    "--reload",
    is_flag=True,
    help="Restart when a Python file in the current directory changes. Needs dledger-py[reload].",
)
@click.option(
    "--listen",
    metavar="[HOST:]PORT",
    type=Parsed("address", _parse_listen),
    envvar="DLEDGER_WORKER_LISTEN",
    show_envvar=True,
    help="Serve /metrics, /livez and /readyz at this address. The default host is 127.0.0.1.",
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"], case_sensitive=False),
    default="info",
    envvar="DLEDGER_WORKER_LOG_LEVEL",
    show_envvar=True,
    help="Minimum level of log messages.",
)
def worker(**options: Any) -> None:
    """Run the message handlers of a Python application.

    \b
    dledger worker shop:app                  the Worker named `app` in shop.py
    dledger worker shop:app --reload         for development
    dledger worker shop:app --handler bill   only the handler bill()
    dledger worker shop:app --processes 4 --listen 0.0.0.0:9100

    On SIGTERM or Ctrl-C, the worker finishes the messages in progress and exits. A second signal
    stops it immediately.

    In a Django project, set DJANGO_SETTINGS_MODULE. The worker then sets Django up, and imports the
    `handlers` module of every installed app.
    """
    from dledger_py.cli.processes.worker_loading import load
    from dledger_py.worker.process.options import Options, ProgramFailed
    from dledger_py.worker.process.program import run

    options["load"] = partial(load, has_address=are_name_servers_given())
    try:
        run(Options(name_servers=selected_name_servers(), **options, **security_options()))
    except ProgramFailed as failure:
        fail(failure.message, failure.exit_code)
