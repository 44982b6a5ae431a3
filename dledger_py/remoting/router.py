"""Maps a request class to the method that answers it.

    class Offsets:
        @handles(QueryMaxOffset)
        def max_offset(
            self, request: QueryMaxOffset, context: RequestContext
        ) -> Answer[OffsetReply]: ...

A handler returns an `Answer`, or a `DeferredResponse` from `context.deferred()` that is completed
later, or it raises `Refused`. An `async` handler gets a task of its own: it is for requests that
wait for another client or for the disk, and costs too much for frequent ones.

    class FastSends:
        @fast_path(RequestCode.SEND_MESSAGE_V2)
        def try_handle(self, connection: ResponseWriter, frame: Frame) -> bool: ...

A fast path is tried before the handler of its code. It serves the common requests without an object
for each message. For all others it returns False and changes nothing.

Invariants:
- Routes are derived from the handlers; two methods for one class are an error at start.
- A handler does not choose the result code of a refusal: it raises, and `refusal` encodes the
  error.
- A request gets at most one answer; a one-way request and a closed connection get none.

Answers are written to a `ResponseWriter`, which the server implements and tests replace.
"""

import inspect
import typing
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping
from functools import cache
from typing import (
    Any,
    ClassVar,
    Final,
    Generic,
    ParamSpec,
    Protocol,
    TypeVar,
    cast,
    overload,
)

from attrs import define, field, frozen

from dledger_py.remoting.wire.codes import RequestCode, ResponseCode
from dledger_py.remoting.wire.frame import ONE_WAY, RESPONSE, Frame, encode_head, render_fields
from dledger_py.remoting.wire.schema import (
    Decode,
    Header,
    Malformed,
    Request,
    encode,
    spellings,
)

ReplyT = TypeVar("ReplyT", bound="Header | None")
P = ParamSpec("P")
TryHandleT = TypeVar("TryHandleT", bound=Callable[..., bool])


class Refused(Exception):
    """The request was not carried out; `code` and `remark` say why (definite).

    Servers derive one class per reason, with its code.
    """

    code: int = ResponseCode.SYSTEM_ERROR
    fields: ClassVar[Mapping[str, str]] = {}
    """Header fields of the answer."""

    def __init__(self, remark: str = "", *, code: int | None = None) -> None:
        super().__init__(remark)
        self.remark = remark
        if code is not None:
            self.code = code


@define(eq=False)
class Answer(Generic[ReplyT]):
    """A response: header fields, a body, a code.

    `rendered` replaces `header` on hot paths: the same fields as a JSON object with string values,
    made from a template.
    """

    header: ReplyT = None  # type: ignore[assignment]  # no header is the usual case
    body: bytes = b""
    code: int = ResponseCode.SUCCESS
    remark: str | None = None
    rendered: bytes = b""


class Connection(Protocol):
    """A client's connection, as handlers see it. Handlers may keep soft state in `attributes`."""

    id: int
    remote: tuple[str, int]
    packed_remote: bytes  # as stored messages hold it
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
        """Send a request to the client: one-way, or with *on_reply*, which is called once with the
        response, or with None if the connection ends first.

        Never blocks. Nothing is sent, and *on_reply* gets None at once, if the connection is
        closed, the client owes too many answers, or it does not read what it is sent. Returns the
        number of the request, for `forget`.
        """

    def forget(self, number: int) -> None:
        """Drop the callback of this request: its answer is not needed any more."""

    def on_close(self, callback: Callable[[], None]) -> None:
        """Call *callback* once when the connection ends; at once if it has ended."""

    def mark_authenticated(self) -> None:
        """Lift the limits for clients that are not known yet."""


class ResponseWriter(Connection, Protocol):
    """A connection to which responses can be written."""

    def respond(self, request_size: int, head: bytes, body: bytes) -> None:
        """Queue a response (empty for a one-way request), and count the request as answered."""

    def respond_all(self, requests: int, request_bytes: int, answers: bytes) -> None:
        """Queue the joined responses to so many requests, which had *request_bytes* in all. They
        leave with the next flush of the server, which the caller has to cause."""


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
        """The name of a LanguageCode, or what the client wrote instead."""
        return self.frame.language

    def deferred(self) -> "DeferredResponse[Any]":
        """A response that the handler returns now and completes later."""
        frame = self.frame
        return DeferredResponse(
            self.connection, frame.opaque, frame.flag, frame.serialization, frame.size
        )


class DeferredResponse(Generic[ReplyT]):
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
        """Whether the connection has ended, so that the response will not be sent."""
        return self._connection.closed

    def answer(self, answer: Answer[ReplyT]) -> None:
        """Send the answer; it is dropped for a one-way request or a closed connection."""
        assert not self.completed, "a request is answered once"
        self.completed = True
        if self._flag & ONE_WAY:
            self._connection.respond(self._size, b"", b"")
            return
        body = answer.body
        head = render_head(answer, self._opaque, self._serialization)
        self._connection.respond(self._size, head, body)

    def refuse(self, error: Exception) -> None:
        """Send the response that stands for *error*."""
        self.answer(refusal(error))


def respond(connection: ResponseWriter, frame: Frame, answer: Answer[Any]) -> None:
    """Answer *frame* at once, without a `DeferredResponse`."""
    if frame.flag & ONE_WAY:
        connection.respond(frame.size, b"", b"")
        return
    head = render_head(answer, frame.opaque, frame.serialization)
    connection.respond(frame.size, head, answer.body)


def render_head(answer: Answer[Any], opaque: int, serialization: int) -> bytes:
    """The bytes of an answer that come before its body."""
    fields = answer.rendered
    if not fields and answer.header is not None:
        fields = render_fields(encode(answer.header))
    return encode_head(
        answer.code, RESPONSE, opaque, fields, answer.remark, len(answer.body), serialization
    )


def refusal(error: BaseException) -> Answer[Any]:
    """The response for an exception: `Refused` brings its code, all others are SYSTEM_ERROR."""
    if isinstance(error, Refused):
        rendered = render_fields(dict(error.fields)) if error.fields else b""
        return Answer(code=error.code, remark=error.remark, rendered=rendered)
    if isinstance(error, Malformed):
        return Answer(code=ResponseCode.SYSTEM_ERROR, remark=str(error))
    remark = f"{type(error).__name__}: {error}"
    return Answer(code=ResponseCode.SYSTEM_ERROR, remark=remark)


def not_supported(code: int) -> Answer[Any]:
    """Java's answer to a code without a handler, including the leading blank."""
    return Answer(
        code=ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
        remark=f" request type {code} not supported",
    )


# --- routes -------------------------------------------------------------------------------------

_HANDLES: Final = "__handles__"
_FAST_PATH: Final = "__fast_path__"

TryHandle = Callable[[ResponseWriter, Frame], bool]


class BulkHandler(Protocol):
    """A handler that takes requests straight from the received bytes, many in one call."""

    bulk_codes: frozenset[int]
    """It gets the bytes of a connection once that has brought a request of one of these codes."""

    def try_handle_bulk(
        self, connection: ResponseWriter, received: memoryview, requests_max: int
    ) -> tuple[int, int]:
        """Handle frames from the start of *received*, up to the first one that it leaves to the
        routes. Returns their number and their bytes; their answers come after this call."""


def fast_path(code: RequestCode) -> Callable[[TryHandleT], TryHandleT]:
    """Mark a method as the fast path of *code*. It returns True if it has handled the request."""

    def mark(method: TryHandleT) -> TryHandleT:
        setattr(method, _FAST_PATH, code)
        return method

    return mark


class _Mark(Protocol[ReplyT]):
    """The type of `handles(...)`: it accepts only methods whose answers fit the request."""

    @overload
    def __call__(self, method: Callable[P, Answer[ReplyT]], /) -> Callable[P, Answer[ReplyT]]: ...
    @overload
    def __call__(
        self, method: Callable[P, DeferredResponse[ReplyT]], /
    ) -> Callable[P, DeferredResponse[ReplyT]]: ...
    @overload
    def __call__(
        self, method: Callable[P, Awaitable[Answer[ReplyT]]], /
    ) -> Callable[P, Awaitable[Answer[ReplyT]]]: ...
    @overload
    def __call__(
        self, method: Callable[P, Answer[ReplyT] | DeferredResponse[ReplyT]], /
    ) -> Callable[P, Answer[ReplyT] | DeferredResponse[ReplyT]]: ...


def handles(request: type[Request[ReplyT]]) -> _Mark[ReplyT]:
    """Mark a method as the one that answers `request`.

    Raises: TypeError if its first parameter is annotated with another class.
    """

    def mark(method: Any) -> Any:
        parameters = list(inspect.signature(method).parameters.values())
        if len(parameters) != 3:
            raise TypeError(f"{method.__qualname__} must take (self, request, context)")
        annotated = parameters[1].annotation
        if isinstance(annotated, str):
            annotated = typing.get_type_hints(method).get(parameters[1].name)
        if annotated is not request:
            raise TypeError(f"{method.__qualname__} handles {request.__name__}, takes {annotated}")
        setattr(method, _HANDLES, request)
        return method

    return cast("_Mark[ReplyT]", mark)


@frozen
class Route:
    """How requests of one code are decoded, and the method that answers them."""

    request: type[Request[Any]]
    decode: Decode
    method: Callable[[Any, RequestContext], Any]
    is_async: bool


@frozen
class Routes:
    """Routes by request code."""

    by_code: Mapping[int, Route] = field(factory=dict)
    fast_path: Mapping[int, TryHandle] = field(factory=dict)
    bulk: BulkHandler | None = None
    admit: Callable[[Connection, Frame], None] | None = None
    """Sees each request before its handler, and may raise `Refused`; `bulk` checks by itself."""

    def answer(self, connection: ResponseWriter, frame: Frame) -> Awaitable[Any] | None:
        """Dispatch one request. Returns None, or an awaitable that gives the answer.

        Raises: exceptions of a handler that are not refusals, after the client got SYSTEM_ERROR.
        """
        route = self.by_code.get(frame.code)
        try_handle = self.fast_path.get(frame.code)
        try:
            if self.admit is not None:
                self.admit(connection, frame)
            if route is None:
                respond(connection, frame, not_supported(frame.code))
                return None
            if try_handle is not None and try_handle(connection, frame):
                return None
            result = route.method(route.decode(frame.fields), RequestContext(connection, frame))
        except (Refused, Malformed) as error:
            respond(connection, frame, refusal(error))
            return None
        except Exception as error:
            respond(connection, frame, refusal(error))
            raise
        if type(result) is Answer:
            respond(connection, frame, result)
        elif route.is_async:
            waiting: Awaitable[Any] = result
            return waiting
        else:
            assert type(result) is DeferredResponse, f"{route.request.__name__} got {result!r}"
        return None


def routes(handlers: Iterable[object], *, required: Iterable[type[Request[Any]]] = ()) -> Routes:
    """The routes to *handlers*, for every spelling of their requests.

    Raises: TypeError if two methods handle one class, or none handles one of *required*.
    """
    methods: dict[type, Callable[[Any, RequestContext], Any]] = {}
    fast_paths: dict[int, TryHandle] = {}
    bulk = None
    for handler in handlers:
        if hasattr(handler, "try_handle_bulk"):  # `isinstance` with a protocol is slow
            bulk = cast(BulkHandler, handler)
        for name in _marked_names(cast(Hashable, type(handler))):
            code = getattr(getattr(type(handler), name, None), _FAST_PATH, None)
            if code is not None:
                fast_paths[code] = getattr(handler, name)
            request = getattr(getattr(type(handler), name, None), _HANDLES, None)
            if request is None:
                continue
            if request in methods:
                raise TypeError(f"{request.__name__} is handled twice, once by {handler!r}")
            methods[request] = getattr(handler, name)
    missing = [request.__name__ for request in required if request not in methods]
    if missing:
        raise TypeError(f"no handler for {', '.join(missing)}")
    table = {
        spelling.code: Route(
            spelling.request,
            spelling.decode,
            methods[spelling.request],
            inspect.iscoroutinefunction(methods[spelling.request]),
        )
        for spelling in spellings()
        if spelling.request in methods
    }
    return Routes(table, fast_paths, bulk)


@cache  # tests start a broker each
def _marked_names(kind: Hashable) -> tuple[str, ...]:
    found = ((name, getattr(kind, name, None)) for name in dir(kind))
    return tuple(name for name, it in found if hasattr(it, _HANDLES) or hasattr(it, _FAST_PATH))
