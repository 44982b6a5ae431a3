"""The `dledger dev` command, and its subcommands, which send requests to the control port.

Like the servers, `dledger_py.dev` is imported only when the command runs.
"""

import json
import sys
from contextlib import closing
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource

from dledger_py.cli.options.declarations import json_option
from dledger_py.cli.options.quantities import Duration
from dledger_py.cli.terminal.exits import FAILED, UNCERTAIN, UNREACHABLE, fail
from dledger_py.cli.terminal.output import program
from dledger_py.values.json_output import json_text

PORT: Final[dict[str, Any]] = {"type": click.IntRange(0, 65_535), "metavar": "PORT"}

CONTROL_ADDRESS: Final = "127.0.0.1:8190"
CONNECT_TIMEOUT_S: Final = 5.0
RESPONSE_TIMEOUT_S: Final = 3600.0  # The clock may wait for clients at each of many steps.
RESPONSE_BYTES_MAX: Final = 64 << 10

control_option: Final = click.option(
    "--control",
    default=CONTROL_ADDRESS,
    envvar="DLEDGER_DEV_CONTROL",
    show_envvar=True,
    metavar="HOST:PORT",
    help="Address of the control port, as printed by `dledger dev`.",
)
JSON_TIME: Final = json_option("Print the broker's time as JSON.")


@click.group(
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
    type=click.Choice(["1", "3", "5"]),
    default="1",
    callback=lambda _context, _option, nodes: int(nodes),
    help="Number of members in the broker group.",
)
@click.option(
    "--host",
    default="127.0.0.1",
    help="Address to listen on. To accept clients in containers and on other machines, use 0.0.0.0 "
    "and set access.mode.",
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
    help="Address on which the control port listens, regardless of --host. In a container, use "
    "0.0.0.0 with --set access.mode=disabled.",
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


@dev.command()
@click.argument("duration", type=Duration(max_days=3660))
@click.option(
    "--patience",
    type=Duration(),
    default="2s",
    help="How long to wait at each step for consumers to acknowledge their messages.",
)
@control_option
@JSON_TIME
def advance(duration: float, patience: float, control: str, as_json: bool) -> None:
    """Advance the clock of a running development broker.

    DURATION is a value such as 30s, 2h or 1d12h. The command returns when all messages that became
    due are visible to consumers.
    """
    clock = _post(control, "/advance", {"seconds": duration, "patience_s": patience})
    print(json_text(clock) if as_json else _describe(clock))


@dev.command()
@click.option("--all", "everything", is_flag=True, help="Also delete topics and consumer groups.")
@control_option
@JSON_TIME
def reset(everything: bool, control: str, as_json: bool) -> None:
    """Delete the messages and offsets of a running development broker.

    Clients can stay connected. The clock is not set back.
    """
    clock = _post(control, "/reset", {"all": everything})
    deleted = "messages, topics and consumer groups" if everything else "messages and offsets"
    print(json_text(clock) if as_json else f"Deleted all {deleted}. {_describe(clock)}")


def _describe(clock: dict[str, Any]) -> str:
    ahead = timedelta(seconds=round(clock["ahead_ms"] / 1000))
    return f"The broker's time is {clock['now']}, which is {ahead} ahead."


def _post(control: str, path: str, body: dict[str, object]) -> dict[str, Any]:
    from http.client import HTTPConnection, HTTPException

    address = control.removeprefix("http://").rstrip("/")
    host, _colon, port = address.rpartition(":")
    try:
        if not (host and 0 < int(port) < 65_536):
            raise ValueError(address)
        connection = HTTPConnection(host.strip("[]"), int(port), timeout=CONNECT_TIMEOUT_S)
        connection.connect()
    except ValueError, HTTPException:
        problem = f"expected HOST:PORT, got {control!r}"
        raise click.BadParameter(problem, param_hint="--control") from None
    except OSError as error:
        advice = "start `dledger dev`, or pass its control address with --control"
        fail(f"cannot connect to {address}: {error.strerror or error}; {advice}", UNREACHABLE)
    with closing(connection):
        try:
            connection.sock.settimeout(RESPONSE_TIMEOUT_S)
            connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            data = response.read(RESPONSE_BYTES_MAX)
        except (OSError, HTTPException) as error:
            fail(
                f"no response from {address} ({error}); check that this is the control port of "
                "`dledger dev`. If it is, the request may still have taken effect",
                UNCERTAIN,
            )
    try:
        content = dict(json.loads(data))
    except ValueError, TypeError:
        content = {}
    if "ahead_ms" not in content:
        message = content.get("error", f"{address} is not the control port of `dledger dev`")
        fail(message, UNCERTAIN if response.status == 503 else FAILED)
    return content
