"""Finding a name server when a client connects, and explaining in a sentence why there is none.

Invariants:

* The first address that answers as a name server is used. An open port is not enough: a broker, a
  web server and a port that expects TLS accept connections, too.
* If every address fails at once (nothing listens, no such host, connection closed), the name server
  may still be starting: it is tried for `STARTUP_WAIT_S`, and the log says so. An address that is
  silent may be busy: it is tried until the deadline.
* A server that speaks another protocol, denies access or fails TLS is not tried again.
"""

import logging
from collections.abc import Mapping, Sequence

import anyio

from dledger_py.client.errors import (
    NOT_ADMITTED,
    AccessDenied,
    CallTimedOut,
    ClientError,
    ConnectionLost,
    GarbageReceived,
    NoNameServer,
    ResponseError,
    Unreachable,
)
from dledger_py.client.transport import retry
from dledger_py.client.transport.connection import Connection
from dledger_py.client.transport.pool import Pool
from dledger_py.client.transport.route_tables import DEFAULT_TOPIC
from dledger_py.client.transport.routes import DEFAULT_PORT
from dledger_py.remoting.commands.routing import GetRoute
from dledger_py.remoting.wire.codes import ResponseCode

logger = logging.getLogger(__name__)

STARTUP_WAIT_S = 3.0
"""How long a client waits for a name server that does not listen yet. Scripts and container files
often start programs and servers together."""

ANSWER_S = 1.0
"""How long one address may take to answer: a name server answers from memory."""

HINT = f"is it running, and is that its address? Name servers usually listen on port {DEFAULT_PORT}"


LINE_END = b"\r\n\r\n"
"""The body of the request. Name servers ignore it. Servers of line-based protocols then answer at
once that they do not understand, and do not wait for the end of the first line."""


PLAIN_HINT = "this client speaks plain TCP without tls= or DLEDGER_TLS_CA"
CLOSED_HINT = f"a port that expects TLS does that, and {PLAIN_HINT}; {HINT}"
TLS_CLOSED_HINT = "is TLS switched on there, and does it want a client certificate?"


class _NotANameServer(ClientError):
    """The address answers, but not as a name server."""


_FINAL = (_NotANameServer, *NOT_ADMITTED)


async def find_name_server(
    pool: Pool, addresses: Sequence[str], timeout_s: float, startup_wait_s: float | None = None
) -> Connection:
    """A connection to the first of *addresses* that answers as a name server.

    **Raises** NoNameServer: at once if all of them are other servers, after *startup_wait_s* if all
    refuse, else after *timeout_s*. AccessDenied or TlsFailed in its place, if one of them was why.
    """
    wait_s = min(timeout_s, STARTUP_WAIT_S) if startup_wait_s is None else startup_wait_s
    started = anyio.current_time()
    failures: dict[str, ClientError] = {}
    told = False
    with anyio.move_on_after(max(timeout_s, wait_s)):
        while True:
            for address in addresses:
                if isinstance(failures.get(address), _FINAL):
                    continue
                try:
                    return await _reach(pool, address)
                except (Unreachable, CallTimedOut, ConnectionLost, *_FINAL) as error:
                    failures[address] = error
            if all(isinstance(error, _FINAL) for error in failures.values()):
                break
            left_s = started + wait_s - anyio.current_time()
            if left_s <= 0 and all(_is_clear(error) for error in failures.values()):
                break
            if not told:
                told = True
                logger.warning(
                    "waiting for a name server, up to %g s: %s",
                    wait_s if all(map(_is_clear, failures.values())) else timeout_s,
                    _listed(addresses, failures),
                )
            await anyio.sleep(retry.LONGEST_PAUSE_S)
    for failure in failures.values():
        if isinstance(failure, NOT_ADMITTED):
            raise failure
    raise _failure(addresses, failures, timeout_s, TLS_CLOSED_HINT if pool.tls else CLOSED_HINT)


def _is_clear(error: ClientError) -> bool:
    if isinstance(error, Unreachable):
        return error.at_once
    return isinstance(error, _NotANameServer | ConnectionLost | AccessDenied)


async def _reach(pool: Pool, address: str) -> Connection:
    """**Raises** Unreachable, _NotANameServer, CallTimedOut, ConnectionLost, AccessDenied."""
    connection = await pool.get(address)
    request = GetRoute(topic=DEFAULT_TOPIC, accept_standard_json_only=True)
    try:
        await connection.call(request, LINE_END, timeout_s=ANSWER_S)
    except AccessDenied:
        raise
    except ResponseError as error:
        if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            raise _NotANameServer(
                "it is a broker, not a name server",
                hint="give the name server's address: clients learn those of the brokers from it",
            ) from error
    except GarbageReceived as error:
        what = f"it speaks {error.protocol}" if error.protocol else "it speaks another protocol"
        hint = f"name servers usually listen on port {DEFAULT_PORT}"
        if error.protocol == "TLS":
            hint = PLAIN_HINT
        raise _NotANameServer(what, hint=hint) from error
    return connection


def _listed(addresses: Sequence[str], failures: Mapping[str, ClientError]) -> str:
    return ", ".join(
        f"{address} ({_reason(failures[address])})" if address in failures else address
        for address in addresses
    )


def _reason(error: ClientError) -> str:
    match error:
        case Unreachable():
            return error.reason
        case CallTimedOut():
            return "it accepts connections and does not answer"
        case ConnectionLost():
            return "it closed the connection without an answer"
    return str(error.args[0])


def _failure(
    addresses: Sequence[str],
    failures: Mapping[str, ClientError],
    timeout_s: float,
    closed_hint: str,
) -> NoNameServer:
    if not failures:
        where = f"{', '.join(addresses)} (no answer within {timeout_s:g} s)"
        return NoNameServer(addresses, where, hint=HINT)
    others = [error for error in failures.values() if isinstance(error, _NotANameServer)]
    closed = any(isinstance(error, ConnectionLost) for error in failures.values())
    closed |= any("TLS" in _reason(error) for error in failures.values())
    return NoNameServer(
        addresses,
        _listed(addresses, failures),
        hint=others[0].hint if others else closed_hint if closed else HINT,
        retryable=len(others) < len(failures),
    )
