"""`dledger dev advance` and `dledger dev reset`, which send requests to the control port."""

import json
from contextlib import closing
from datetime import timedelta
from typing import Any, Final

import click

from dledger_py.cli.options.declarations import json_option
from dledger_py.cli.options.durations import Duration
from dledger_py.cli.terminal.exits import FAILED, UNCERTAIN, UNREACHABLE, fail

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


@click.command()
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
    print(json.dumps(clock) if as_json else _describe(clock))


@click.command()
@click.option("--all", "everything", is_flag=True, help="Also delete topics and consumer groups.")
@control_option
@JSON_TIME
def reset(everything: bool, control: str, as_json: bool) -> None:
    """Delete the messages and offsets of a running development broker.

    Clients can stay connected. The clock is not set back.
    """
    clock = _post(control, "/reset", {"all": everything})
    deleted = "messages, topics and consumer groups" if everything else "messages and offsets"
    print(json.dumps(clock) if as_json else f"Deleted all {deleted}. {_describe(clock)}")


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
    except (ValueError, HTTPException):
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
    except (ValueError, TypeError):
        content = {}
    if "ahead_ms" not in content:
        message = content.get("error", f"{address} is not the control port of `dledger dev`")
        fail(message, UNCERTAIN if response.status == 503 else FAILED)
    return content
