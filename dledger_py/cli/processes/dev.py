"""The options of `dledger dev`.

Like the servers, `dledger_py.dev` is imported only when the command runs.
"""

import sys
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource

from dledger_py.cli.options.declarations import json_option
from dledger_py.cli.processes.dev_control import advance, reset
from dledger_py.cli.terminal.output import program

PORT: Final[dict[str, Any]] = {"type": click.IntRange(0, 65_535), "metavar": "PORT"}


@click.group(
    commands=[advance, reset],
    invoke_without_command=True,
    subcommand_metavar="[COMMAND [ARGS]...]",
    context_settings={"show_default": True},
)
@click.option(
    "--data",
    type=click.Path(file_okay=False, path_type=Path),
    help="Store the data in this directory instead of in memory.",
)
@click.option(
    "--nodes",
    type=click.Choice([1, 3, 5]),
    default=1,
    help="Number of members in the broker group.",
)
@click.option(
    "--host",
    default="127.0.0.1",
    help="Address to listen on. Use 0.0.0.0 to accept clients in containers and on other machines.",
)
@click.option(
    "--advertise",
    metavar="HOST",
    help="Broker host to advertise to clients that connect through forwarded ports. Defaults to "
    "the address that the client connected to.",
)
@click.option(
    "--port", default=9876, help="Name server port. If it is 0, all servers use free ports.", **PORT
)
@click.option(
    "--broker-port",
    help="Port of the first broker. Defaults to 10911 if that port is free. The ports of "
    "subsequent brokers increase in steps of 10.",
    **PORT,
)
@click.option("--grpc-port", help="gRPC port. Defaults to 8081 if that port is free.", **PORT)
@click.option("--console-port", help="Console port. Defaults to 8180 if that port is free.", **PORT)
@click.option("--metrics-port", help="Metrics port. Defaults to 5557 if that port is free.", **PORT)
@click.option(
    "--control-port",
    help="Port for `advance`, `reset` and clients behind remapped ports. Defaults to 8190 if that "
    "port is free.",
    **PORT,
)
@click.option(
    "--control-host",
    default="127.0.0.1",
    help="Address on which the control port listens, regardless of --host. Use 0.0.0.0 in a "
    "container.",
)
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="KEY=VALUE",
    help="Set a broker setting; repeatable.",
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    default="warning",
    help="Minimum level of log messages.",
)
@json_option("Print one line of JSON when the broker is ready.")
@click.pass_context
def dev(context: click.Context, /, settings: tuple[str, ...], **options: Any) -> None:
    """Run a development broker in a single process.

    The process includes a name server, a gRPC endpoint, metrics and the web console. It needs no
    configuration and runs until Ctrl-C is pressed. The commands below control a development broker
    that is already running.
    """
    if command := context.invoked_subcommand:
        for option in context.command.params:
            if context.get_parameter_source(option.name or "") is ParameterSource.COMMANDLINE:
                raise click.UsageError(
                    f"{option.opts[0]} applies only when starting a broker; see "
                    f"`dledger dev {command} --help` for the options of {command}"
                )
        return
    for setting in settings:
        if "=" not in setting:
            raise click.BadParameter(f"expected KEY=VALUE, got {setting!r}", param_hint="--set")
    if options["advertise"] is not None and options["host"] not in ("0.0.0.0", "::"):
        raise click.UsageError(
            "--advertise applies only to clients on other hosts; add --host 0.0.0.0"
        )
    values = dict(pair.split("=", 1) for pair in settings)
    sys.exit(import_module("dledger_py.dev").main(program=program(), settings=values, **options))
