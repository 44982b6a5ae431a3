"""Maps each request class to the method that handles it.

    class Offsets:
        @handles(QueryMaxOffset)
        def max_offset(
            self, request: QueryMaxOffset, context: RequestContext
        ) -> Response[OffsetReply]: ...

A handler either returns a `Response` or raises `Refused`. To respond later, it can instead return
the `DeferredResponse` from `context.deferred()`. Each call of an `async` handler runs in a separate
task. This suits requests that wait for another client or for the disk, but is too expensive for
frequent requests.

A `BulkHandler` sees the received bytes before they are split into frames. It serves common requests
without creating an object per message, and leaves all others to the regular handlers.

Invariants:
- Routes are derived from the handlers. Startup fails if two methods handle the same request class.
- A handler does not build error responses. It raises an exception, which `refusal` converts.
- Each request gets at most one response. No response is sent for a one-way request or on a closed
  connection.

Responses are written to a `ResponseWriter`, which the server implements and tests can replace.
"""

import inspect
import typing
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping
from functools import cache
from typing import (
    Any,
    ClassVar,
    Final,
    Protocol,
    cast,
    overload,
)

from attrs import define, field, frozen

from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import ONE_WAY, RESPONSE, Frame, encode_head, render_fields
from dledger_py.remoting.wire.schema import (
    Decode,
    Header,
    Malformed,
    Request,
    encode,
    request_variants,
)


class Refused(Exception):
    """The request was definitely not executed. `code` and `remark` give the reason.

    Servers define one subclass for each reason, with the appropriate code.
    """

    code: int = ResponseCode.SYSTEM_ERROR
    fields: ClassVar[Mapping[str, str]] = {}
    """The header fields of the error response."""

    def __init__(self, remark: str = "", *, code: int | None = None) -> None:
        super().__init__(remark)
        self.remark = remark
        if code is not None:
            self.code = code


@define(eq=False)
class Response[ReplyT: "Header | None"]:
    """A response, consisting of header fields, a body and a code.

    Hot paths set `rendered` instead of `header`, to pass header fields that are already encoded as
    a JSON object with string values.
    """

    header: ReplyT = None  # type: ignore[assignment]  # no header is the usual case
    body: bytes | memoryview = b""
    code: int = ResponseCode.SUCCESS
    remark: str | None = None
    rendered: bytes = b""


class Connection(Protocol):
    """A handler's view of a client connection.

    Handlers may store per-connection data in `attributes`.
    """

    id: int
    remote: tuple[str, int]
    packed_remote: bytes  # in the format of stored messages
    local: tuple[str, int]
    closed: bool
    attributes: dict[str, Any]

    def request(
        self,
        request: Request[Any],
        body: bytes = b"",
        *,
        on_reply: Callable[[Frame | None], None] | None = None,
    ) -> int:
        """Send a request to the client without blocking, and return its number for `forget`.

        The request is one-way unless *on_reply* is given. That callback is called once, with the
        response, or with None if the connection closes first.

        Nothing is sent if the connection is closed, or if the client has too many outstanding
        requests or too much unread data. In those cases, *on_reply* is called immediately with
        None.
        """

    def forget(self, number: int) -> None:
        """Discard a request's callback, because the response is no longer needed."""

    def on_close(self, callback: Callable[[], None]) -> None:
        """Call *callback* once when the connection closes, or immediately if it has closed."""

    def probe_peer(self) -> None:
        """Close the connection if the client's machine stops responding."""

    def watch_peer(self) -> None:
        """Like `probe_peer`, but never close the connection because it is idle or unread."""

    def mark_authenticated(self, user: str) -> None:
        """Count an unauthenticated connection as one of the user's connections.

        **Raises** Refused if the user has too many. The connection then stays unauthenticated.
        """


class ResponseWriter(Connection, Protocol):
    """A connection to which responses can be written."""

    def respond(self, request_size: int, head: bytes, body: bytes | memoryview) -> None:
        """Queue a response (empty for a one-way request), and mark the request as complete."""

    def respond_all(self, requests: int, request_bytes: int, responses: bytes) -> None:
        """Queue the concatenated responses to several requests.

        *request_bytes* is the total size of the requests. The responses are sent with the server's
        next flush, which the caller must arrange.
        """

    def mark_throttled(self, requests: int) -> None:
        """Report requests that are delayed or rejected, and therefore need no prompt reading."""


class RequestContext:
    """The connection and the raw frame of one request."""

    __slots__ = ("connection", "frame")

    def __init__(self, connection: ResponseWriter, frame: Frame) -> None:
        self.connection = connection
        self.frame = frame

    @property
    def version(self) -> int:
        """The peer's protocol version, an MQVersion ordinal."""
        return self.frame.version

    @property
    def language(self) -> str:
        """The name of the client's `LanguageCode`, or the unrecognised string that it sent."""
        return self.frame.language

    def deferred(self) -> DeferredResponse[Any]:
        """Create a response that the handler can return immediately and complete later."""
        frame = self.frame
        return DeferredResponse(
            self.connection, frame.opaque, frame.flag, frame.serialization, frame.size
        )


class DeferredResponse[ReplyT: "Header | None"]:
    """A response that is completed later, exactly once, from any task of the event loop."""

    __slots__ = ("_connection", "_flag", "_opaque", "_serialization", "_size", "completed")

    def __init__(
        self, connection: ResponseWriter, opaque: int, flag: int, serialization: int, size: int
    ) -> None:
        self._connection = connection
        self._opaque = opaque
        self._flag = flag
        self._serialization = serialization
        self._size = size
        self.completed = False

    @property
    def abandoned(self) -> bool:
        """Whether the connection has closed, in which case the response will not be sent."""
        return self._connection.closed

    def respond(self, response: Response[ReplyT]) -> None:
        """Send the response, unless the request is one-way or the connection has closed."""
        assert not self.completed, "the request already has a response"
        self.completed = True
        if self._flag & ONE_WAY:
            self._connection.respond(self._size, b"", b"")
            return
        head = render_head(response, self._opaque, self._serialization)
        self._connection.respond(self._size, head, response.body)

    def succeed(self) -> None:
        """Send a successful response without fields or a body, more cheaply than `respond`."""
        assert not self.completed, "the request already has a response"
        self.completed = True
        head = b""
        if not self._flag & ONE_WAY:
            head = encode_head(0, RESPONSE, self._opaque, b"", None, 0, self._serialization)
        self._connection.respond(self._size, head, b"")

    def refuse(self, error: Exception) -> None:
        """Send the error response that corresponds to *error*."""
        self.respond(refusal(error))


def respond(connection: ResponseWriter, frame: Frame, response: Response[Any]) -> None:
    """Respond to *frame* immediately, without a `DeferredResponse`."""
    if frame.flag & ONE_WAY:
        connection.respond(frame.size, b"", b"")
        return
    head = render_head(response, frame.opaque, frame.serialization)
    connection.respond(frame.size, head, response.body)


def render_head(response: Response[Any], opaque: int, serialization: int) -> bytes:
    """Encode the part of a response that precedes its body."""
    fields = response.rendered
    if not fields and response.header is not None:
        fields = render_fields(encode(response.header))
    return encode_head(
        response.code, RESPONSE, opaque, fields, response.remark, len(response.body), serialization
    )


def refusal(error: BaseException) -> Response[Any]:
    """Convert an exception to a response. Exceptions other than `Refused` map to SYSTEM_ERROR."""
    if isinstance(error, Refused):
        rendered = render_fields(dict(error.fields)) if error.fields else b""
        return Response(code=error.code, remark=error.remark, rendered=rendered)
    if isinstance(error, Malformed):
        return Response(code=ResponseCode.SYSTEM_ERROR, remark=str(error))
    remark = f"{type(error).__name__}: {error}"
    return Response(code=ResponseCode.SYSTEM_ERROR, remark=remark)


def not_supported(code: int) -> Response[Any]:
    """Return the response to an unsupported code. As in Java, the remark starts with a space."""
    return Response(
        code=ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
        remark=f" request type {code} not supported",
    )


# --- routes -------------------------------------------------------------------------------------

_HANDLES: Final = "__handles__"


class BulkHandler(Protocol):
    """A handler that processes many requests in one call, directly from the received bytes."""

    bulk_codes: frozenset[int]
    """The request codes that enable this handler. Once a connection has sent such a request, all
    further data from that connection is offered to the handler.
    """

    def try_handle_bulk(
        self, connection: ResponseWriter, received: memoryview, requests_max: int
    ) -> tuple[int, int]:
        """Handle the frames in *received*, stopping at one that needs a regular handler.

        Return the number of frames and the number of bytes consumed. The responses are sent after
        this call returns.
        """


class _HandlerDecorator[ReplyT: Header | None](Protocol):
    """The type of the `handles(...)` decorator, which checks the method's response type."""

    @overload
    def __call__[**P](
        self, method: Callable[P, Response[ReplyT]], /
    ) -> Callable[P, Response[ReplyT]]: ...
    @overload
    def __call__[**P](
        self, method: Callable[P, DeferredResponse[ReplyT]], /
    ) -> Callable[P, DeferredResponse[ReplyT]]: ...
    @overload
    def __call__[**P](
        self, method: Callable[P, Awaitable[Response[ReplyT]]], /
    ) -> Callable[P, Awaitable[Response[ReplyT]]]: ...
    @overload
    def __call__[**P](
        self, method: Callable[P, Response[ReplyT] | DeferredResponse[ReplyT]], /
    ) -> Callable[P, Response[ReplyT] | DeferredResponse[ReplyT]]: ...


def handles[ReplyT: "Header | None"](request: type[Request[ReplyT]]) -> _HandlerDecorator[ReplyT]:
    """Mark a method as the handler for `request`.

    **Raises** TypeError if the method's request parameter is annotated with a different class.
    """

    def mark(method: Any) -> Any:
        parameters = list(inspect.signature(method).parameters.values())
        if len(parameters) != 3:
            raise TypeError(f"{method.__qualname__} must take (self, request, context)")
        annotation = parameters[1].annotation
        if isinstance(annotation, str):
            annotation = typing.get_type_hints(method).get(parameters[1].name)
        if annotation is not request:
            raise TypeError(
                f"{method.__qualname__} handles {request.__name__}, but its parameter is "
                f"annotated with {annotation}"
            )
        setattr(method, _HANDLES, request)
        return method

    return cast("_HandlerDecorator[ReplyT]", mark)


@frozen
class Route:
    """The decoder and the handler method for one request code."""

    request: type[Request[Any]]
    decode: Decode
    method: Callable[[Any, RequestContext], Any]
    is_async: bool


@frozen
class Routes:
    """A server's routes, keyed by request code."""

    by_code: Mapping[int, Route] = field(factory=dict)
    bulk: BulkHandler | None = None
    admit: Callable[[Connection, Frame], None] | None = None
    """A check that runs before each handler and may raise `Refused`. The `bulk` handler does its
    own checks.
    """

    def respond(self, connection: ResponseWriter, frame: Frame) -> Awaitable[Any] | None:
        """Dispatch a request. Return an awaitable for the response if the handler is async.

        **Raises** any unexpected exception from the handler, after responding with SYSTEM_ERROR.
        """
        route = self.by_code.get(frame.code)
        try:
            if self.admit is not None:
                self.admit(connection, frame)
            if route is None:
                respond(connection, frame, not_supported(frame.code))
                return None
            result = route.method(route.decode(frame.fields), RequestContext(connection, frame))
        except (Refused, Malformed) as error:
            respond(connection, frame, refusal(error))
            return None
        except Exception as error:
            respond(connection, frame, refusal(error))
            raise
        if type(result) is Response:
            respond(connection, frame, result)
        elif route.is_async:
            pending_response: Awaitable[Any] = result
            return pending_response
        else:
            assert type(result) is DeferredResponse, (
                f"the handler for {route.request.__name__} returned {result!r}"
            )
        return None


def routes(handlers: Iterable[object]) -> Routes:
    """Build the routes for *handlers*, with one route for each code of each request class.

    **Raises** TypeError if two methods handle the same class.
    """
    methods: dict[type, Callable[[Any, RequestContext], Any]] = {}
    bulk = None
    for handler in handlers:
        if hasattr(handler, "try_handle_bulk"):  # `isinstance` is slow for protocols.
            bulk = cast(BulkHandler, handler)
        for name in _marked_names(cast(Hashable, type(handler))):
            request = getattr(getattr(type(handler), name), _HANDLES)
            if request in methods:
                raise TypeError(f"duplicate handler for {request.__name__}: {handler!r}")
            methods[request] = getattr(handler, name)
    table = {
        variant.code: Route(
            variant.request,
            variant.decode,
            methods[variant.request],
            inspect.iscoroutinefunction(methods[variant.request]),
        )
        for variant in request_variants()
        if variant.request in methods
    }
    return Routes(table, bulk)


@cache  # This speeds up the tests, which start many brokers.
def _marked_names(kind: Hashable) -> tuple[str, ...]:
    return tuple(name for name in dir(kind) if hasattr(getattr(kind, name, None), _HANDLES))
