"""Requests with which a broker watches the connections of a follower's or a proxy's clients.

These requests are extensions to RocketMQ's protocol. Both travel on the connection on which the
follower or the proxy sends its clients' requests.
"""

from enum import IntEnum

from attrs import frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Request


class ConnectionEvent(IntEnum):
    """What a follower or a proxy has observed on a client's connection."""

    OPEN = 0  # The connection is open, and the body describes it.
    POLLED = 1  # A pop with a `hold_time` has arrived, and waits on the follower.
    CLOSED = 2  # The connection has closed, so its consumers may have died.
    UNKNOWN = 3  # No further reports follow, but nothing suggests that a consumer has died.


@frozen(kw_only=True)
class ReportedConsumer:
    """A consumer that sends heartbeats on a connection."""

    group: str
    client_id: str
    language: str


@frozen(kw_only=True)
class ConnectionDetails:
    """The body of a report of the event `OPEN`."""

    is_tracked: bool = True
    """Whether the connection ends with its consumers. That of Apache's proxy does not."""
    consumers: tuple[ReportedConsumer, ...] = ()


@frozen(kw_only=True)
class WatchConnection(Request[None]):
    """Ask a follower or a proxy to report on the connection of the client with this address.
    Without an address, the request only checks that the peer still responds. Code 59040.
    """

    code = RequestCode.WATCH_CONNECTION
    address: str | None = None


@frozen(kw_only=True)
class ReportConnection(Request[None]):
    """Report an event on a client's connection to the broker that watches it. Code 59041."""

    code = RequestCode.REPORT_CONNECTION
    address: str
    event: Int32  # a `ConnectionEvent`
    consumer_group: str | None = None  # for `POLLED`
