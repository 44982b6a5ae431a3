"""Reports what happens on the connections of a follower's or a proxy's clients to the brokers.

Invariants:
- A broker receives reports on a connection only after it has asked for them, and the first report
  gives the current state. A report therefore cannot be missed because it precedes a request.
- A connection is reported as closed only if this process has seen it close.

See also: broker/pop/relayed_connections.py receives the reports, and
docs/decisions/connection-reports.md explains the design.
"""

from collections import deque
from typing import Any, Final, Protocol

from attrs import define, field

from dledger_py.remoting.commands.connection_reports import (
    ConnectionDetails,
    ConnectionEvent,
    ReportConnection,
    WatchConnection,
)
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.schema import Request, decode

RECENTLY_CLOSED_MAX: Final = 1_000
"""How many closed connections are remembered, for brokers whose requests are still in transit."""


class BrokerLink(Protocol):
    """A connection to a broker, on which the requests of many clients are sent."""

    @property
    def closed(self) -> bool: ...

    def send_oneway_nowait(self, request: Request[Any], body: bytes = b"") -> None: ...

    def respond_nowait(self, request: Frame, code: int = 0) -> None: ...


@define(eq=False)
class _ClientConnection:
    details: ConnectionDetails
    watchers: list[BrokerLink] = field(factory=list)


@define(eq=False)
class ConnectionReporter:
    """The client connections that brokers may watch, keyed by the client's `host:port`."""

    _connections: dict[str, _ClientConnection] = field(factory=dict, init=False)
    _recently_closed: deque[str] = field(
        factory=lambda: deque(maxlen=RECENTLY_CLOSED_MAX), init=False
    )

    def __contains__(self, address: str) -> bool:
        return address in self._connections

    def is_watched(self, address: str) -> bool:
        connection = self._connections.get(address)
        return connection is not None and any(not link.closed for link in connection.watchers)

    def put(self, address: str, details: ConnectionDetails) -> None:
        """Add an open connection, or update its details. Call `remove` when it ends."""
        connection = self._connections.setdefault(address, _ClientConnection(details))
        if connection.details != details:
            connection.details = details
            self._report(address, ConnectionEvent.OPEN, encode_body(details))

    def polled(self, address: str, group: str) -> None:
        """Report that a consumer is not silent, although its pop has not been forwarded."""
        self._report(address, ConnectionEvent.POLLED, group=group)

    def end_watches(self, address: str) -> None:
        """Make the brokers forget a connection, so that its end does not count as a death."""
        self._report(address, ConnectionEvent.UNKNOWN)
        if connection := self._connections.get(address):
            connection.watchers.clear()

    def remove(self, address: str, *, may_have_died: bool = True) -> None:
        """Remove a connection that has ended."""
        self._report(address, ConnectionEvent.CLOSED if may_have_died else ConnectionEvent.UNKNOWN)
        if self._connections.pop(address, None) and may_have_died:
            self._recently_closed.append(address)

    def on_request(self, link: BrokerLink, frame: Frame) -> None:
        """Handle a broker's `WatchConnection`, and reject any other request."""
        if frame.code != WatchConnection.code:
            link.respond_nowait(frame, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
            return
        link.respond_nowait(frame)
        if (address := decode(WatchConnection, frame.fields).address) is None:
            return
        if (connection := self._connections.get(address)) is None:
            has_closed = address in self._recently_closed
            event, body = ConnectionEvent.CLOSED if has_closed else ConnectionEvent.UNKNOWN, b""
        else:
            others = (other for other in connection.watchers if other is not link)
            connection.watchers = [link, *(other for other in others if not other.closed)]
            event, body = ConnectionEvent.OPEN, encode_body(connection.details)
        _send(link, ReportConnection(address=address, event=int(event)), body)

    def _report(
        self, address: str, event: ConnectionEvent, body: bytes = b"", *, group: str | None = None
    ) -> None:
        connection = self._connections.get(address)
        for link in connection.watchers if connection else ():
            report = ReportConnection(address=address, event=int(event), consumer_group=group)
            _send(link, report, body)


def _send(link: BrokerLink, report: ReportConnection, body: bytes) -> None:
    if not link.closed:
        link.send_oneway_nowait(report, body)
