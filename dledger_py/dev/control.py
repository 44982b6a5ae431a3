"""The HTTP requests that read and advance the clock of `dledger dev`, and reset its state.

Invariant: a web page cannot change anything. Browsers add an `Origin` header to every POST request,
and such requests are rejected. In addition, a POST request must have a JSON content type, which a
browser sends to another origin only after a preflight request, and this server approves none.

See also: docs/reference/testing.md describes the requests.
"""

import json
from datetime import timedelta
from http import HTTPStatus
from typing import Final

import h11
import msgspec
import structlog
import trio
from attrs import define, field

from dledger_py.dev.mapped_addresses import MappedAddresses
from dledger_py.embedded import Cluster, ClusterError
from dledger_py.embedded.clock import REACTION_TIMEOUT_S
from dledger_py.embedded.reset import reset

log = structlog.get_logger()

REQUEST_BYTES_MAX: Final = 16 << 10  # The limit applies to the headers and to the body.
RECEIVE_TIMEOUT_S: Final = 30.0
PATIENCE_MAX_S: Final = 600.0  # Other requests have to wait while the clock advances.
METHODS: Final = {"/clock": "GET", "/advance": "POST", "/reset": "POST"}
BROWSER_HEADERS: Final = frozenset({"origin", "referer", "sec-fetch-site"})


class AdvanceBody(msgspec.Struct, forbid_unknown_fields=True):
    """The arguments of `Clock.advance`."""

    days: float = 0
    hours: float = 0
    minutes: float = 0
    seconds: float = 0
    patience_s: float = REACTION_TIMEOUT_S


class ResetBody(msgspec.Struct, forbid_unknown_fields=True):
    all: bool = False
    """Whether to delete the topics and consumer groups as well."""


class RequestRefused(Exception):
    """The request was refused, and nothing has changed."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


@define(eq=False)
class Controller:
    """Serves one HTTP request."""

    cluster: Cluster
    addresses: MappedAddresses
    stream: trio.SocketStream
    _parser: h11.Connection = field(
        factory=lambda: h11.Connection(h11.SERVER, REQUEST_BYTES_MAX), init=False
    )

    async def run(self) -> None:
        """Receive the request, execute it, and respond."""
        request = None
        try:
            with trio.fail_after(RECEIVE_TIMEOUT_S):
                request, body = await self._receive()
            await self._execute(request, body)
            status, content = 200, self._clock_reading()
        except RequestRefused as error:
            status, content = error.status, {"error": str(error)}
        except ClusterError as error:
            status, content = 503, {"error": str(error)}
        except h11.RemoteProtocolError, trio.TooSlowError:
            status, content = 400, {"error": "expected an HTTP/1.1 request without TLS"}
        data = json.dumps(content).encode() + b"\n"
        headers = [
            ("Connection", "close"),
            ("Content-Length", str(len(data))),
            ("Content-Type", "application/json"),
        ]
        head = h11.Response(status_code=status, reason=HTTPStatus(status).phrase, headers=headers)
        has_body = request is None or request.method != b"HEAD"
        await self.stream.send_all(self._parser.send(head) + (data if has_body else b""))

    async def _receive(self) -> tuple[h11.Request, bytes]:
        request, body = None, b""
        while True:
            match event := self._parser.next_event():
                case h11.Request():
                    request = event
                case h11.Data() if len(body) + len(event.data) <= REQUEST_BYTES_MAX:
                    body += event.data
                case h11.Data():
                    raise RequestRefused(413, f"the body exceeds {REQUEST_BYTES_MAX} bytes")
                case h11.EndOfMessage() if request is not None:
                    return request, body
                case h11.NEED_DATA:
                    self._parser.receive_data(await self.stream.receive_some(REQUEST_BYTES_MAX))
                case _:
                    raise RequestRefused(400, "the request is incomplete")

    async def _execute(self, request: h11.Request, body: bytes) -> None:
        headers = {name.decode(): value.decode("latin-1") for name, value in request.headers}
        method, path = request.method.decode(), request.target.decode("latin-1")
        if BROWSER_HEADERS & headers.keys():
            raise RequestRefused(403, "requests from web browsers are not accepted")
        if path not in METHODS:
            raise RequestRefused(404, "use GET /clock, POST /advance or POST /reset")
        if method != METHODS[path]:
            raise RequestRefused(405, f"{path} requires the method {METHODS[path]}")
        content_type = headers.get("content-type", "").partition(";")[0].strip().lower()
        if method == "POST" and content_type != "application/json":
            raise RequestRefused(415, "add the header Content-Type: application/json")
        self.addresses.learn(self.stream, headers.get("host", ""), trust_names=method == "POST")
        if path == "/advance":
            await self._advance(_decode(body, AdvanceBody))
        elif path == "/reset":
            deletes_all = _decode(body, ResetBody).all
            await reset(self.cluster, keep_definitions=not deletes_all)
            log.info("dev.reset", all=deletes_all)

    async def _advance(self, body: AdvanceBody) -> None:
        if body.patience_s > PATIENCE_MAX_S:
            raise RequestRefused(
                400, f"patience_s must be at most {PATIENCE_MAX_S:g}, got {body.patience_s:g}"
            )
        try:
            span = timedelta(body.days, body.seconds, minutes=body.minutes, hours=body.hours)
            await self.cluster.clock.advance(span, patience_s=body.patience_s)
        except OverflowError:
            raise RequestRefused(400, "the duration must be between 0 and 10 years") from None
        except ValueError as error:
            raise RequestRefused(400, str(error)) from None
        log.info("dev.clock_advanced", span_s=span.total_seconds())

    def _clock_reading(self) -> dict[str, object]:
        clock = self.cluster.clock
        return {
            "now": clock.now().isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "ahead_ms": clock.ahead_ms,
        }


def _decode[BodyT](body: bytes, kind: type[BodyT]) -> BodyT:
    try:
        return msgspec.json.decode(body or b"{}", type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        fields = ", ".join(kind.__annotations__)
        raise RequestRefused(
            400, f"invalid body: {error}; expected a JSON object with the fields {fields}"
        ) from None
