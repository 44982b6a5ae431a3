"""The request for a broker group's recent events. This is an extension to RocketMQ's protocol."""

from attrs import frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request


@frozen(kw_only=True)
class GetEvents(Request[None]):
    """Get the events that a broker recorded. The response body is an `EventList`. Code 59005."""

    code = RequestCode.GET_EVENTS


@frozen(kw_only=True)
class Event:
    """An event that may need an operator's attention.

    docs/reference/monitoring.md lists the keys.
    """

    at_ms: int
    """The time of the event, according to the wall clock of `node`."""
    key: str
    level: str
    """Either `info` or `warning`."""
    text: str
    broker_name: str
    node: str
    """The member that observed the event."""
    subject: str
    """The member, consumer group or file that the event concerns."""
    term: int


@frozen(kw_only=True)
class EventList:
    """A list of events, oldest first."""

    events: tuple[Event, ...] = ()
