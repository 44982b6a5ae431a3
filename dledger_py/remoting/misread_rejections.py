"""Keeps a rejection from reaching a client that would then skip, lose or delay messages.

Some of Apache's clients misread an error response, whatever its code. Each of them instead receives
something after which it tries again:

- Java before 5.0 reads a rejected offset query as "no offset", and starts at the end of the queue
  (`RemoteBrokerOffsetStore.readOffset`). It receives a successful response without an offset. That
  raises an exception, as a timeout would, but does not delay its other queues by 5 s each.
- ali-ons and C++ do the same even after a timeout. They receive `UNKNOWN_OFFSET`, which Java would
  keep in its cache.
- Go reads any response to a send-back as success, and commits past the message (`sendMessageBack`).
  It receives no response, unless the message has been deleted and no attempt can succeed.
- Go reads a rejected query for a group's consumers as an empty list, and releases its queues in
  every broker group (`findConsumerList`). It receives no response.
- ali-ons never starts consuming if that query is rejected in `subscribe`. It receives an empty
  list, which it ignores. It does receive a denial of access, because it reports no other sign of
  wrong credentials.

Only the member to which the client is connected replaces a rejection. A member that has forwarded
the request needs the real response.
"""

from typing import Any, Final, cast

import structlog
from attrs import define

from dledger_py.remoting.commands.remarks import MESSAGE_NOT_FOUND
from dledger_py.remoting.router import Response, ResponseWriter, render_head
from dledger_py.remoting.wire.codes import FORWARDED_BY, RequestCode, ResponseCode
from dledger_py.remoting.wire.frame import Frame, Framer

log = structlog.get_logger()

MISREAD_CODES: Final = frozenset(
    {
        RequestCode.QUERY_CONSUMER_OFFSET,
        RequestCode.CONSUMER_SEND_MSG_BACK,
        RequestCode.GET_CONSUMER_LIST_BY_GROUP,
    }
)
UNKNOWN_OFFSET: Final = -2
"""The clients' own value for a failed query. They leave the queue until their next rebalance."""

_ALI_ONS_VERSION: Final = 121  # It claims to be this version of the Java client.
_NO_CONSUMERS: Final[Response[Any]] = Response(body=b'{"consumerIdList":[]}')
_VERSION_5_0_0: Final = 413
_IS_LOGGED: Final = "logged a withheld rejection"  # the key of a connection attribute


def writer_for(connection: ResponseWriter, frame: Frame) -> ResponseWriter:
    """Return where to write the response to a request that has one of the `MISREAD_CODES`."""
    if FORWARDED_BY in frame.fields:
        return connection
    language = frame.language
    is_ali_ons = (language, frame.version) == ("JAVA", _ALI_ONS_VERSION)
    substitute: Response[Any] | None = None
    if frame.code == RequestCode.GET_CONSUMER_LIST_BY_GROUP and is_ali_ons:
        substitute = _NO_CONSUMERS
    elif frame.code != RequestCode.QUERY_CONSUMER_OFFSET:
        if language != "GO":
            return connection
    elif language == "CPP" or is_ali_ons:
        substitute = Response(rendered=b'{"offset":"%d"}' % UNKNOWN_OFFSET)
    elif language == "JAVA" and frame.version < _VERSION_5_0_0:
        substitute = Response()
    else:
        return connection
    return cast(ResponseWriter, _RejectionFilter(connection, frame.code, substitute))


def _is_final(response: Frame) -> bool:
    """Check whether a response reports a success, or that the offset or message does not exist."""
    if response.code in (ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND):
        return True
    return (response.remark or "").startswith(MESSAGE_NOT_FOUND)


@define(eq=False)
class _RejectionFilter:
    """Stands in for the client's connection while one request is served."""

    _connection: ResponseWriter
    _request_code: int
    _substitute: Response[Any] | None
    """What the client receives instead of a rejection. If this is None, it receives nothing."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def respond(self, request_size: int, head: bytes, body: bytes | memoryview) -> None:
        """Pass a response on, unless it is a rejection that the client would misread."""
        # Every response reaches a connection already encoded, so its code must be parsed again.
        frames = Framer().feed(head + body)  # A one-way request has no response frame.
        response = frames[0] if frames else None
        if response is None or not self._would_be_misread(response):
            self._connection.respond(request_size, head, body)
            return
        self._log_once(response)
        if self._substitute is None:
            self._connection.respond(request_size, b"", b"")  # The request is still complete.
        else:
            substitute_head = render_head(self._substitute, response.opaque, response.serialization)
            self._connection.respond(request_size, substitute_head, self._substitute.body)

    def _would_be_misread(self, response: Frame) -> bool:
        if response.code == ResponseCode.NO_PERMISSION and self._substitute is _NO_CONSUMERS:
            return False  # ali-ons reports no other sign of wrong credentials.
        return not _is_final(response)

    def _log_once(self, rejection: Frame) -> None:
        """Log the first reason on each connection, because the client cannot report it."""
        connection = self._connection
        if _IS_LOGGED not in connection.attributes:
            connection.attributes[_IS_LOGGED] = True
            log.info(
                "remoting.rejection_withheld",
                conn=connection.id,
                host=connection.remote[0],
                code=self._request_code,
                reason=rejection.remark,
            )
