"""Gives each consumer behind a follower or a proxy a connection of its own.

A follower or a proxy *relays* the requests of many clients over one *link*, and adds each client's
address. At the first pop from an address, this member creates a stand-in for the client's
connection, and asks the relay to report on it. `owners` and `suspects` treat the stand-in like a
local connection. A follower passes a proxy's reports on to the leader.

Invariants:
- A stand-in closes only if the relay reports that the client's connection has closed. If the link
  closes or the relay stops responding, the stand-in is forgotten, and no message is blamed.
- A report affects only the stand-ins that were created for the link on which it arrives.

See also: `dledger_py.remoting.connection_reporter` sends the reports, and
docs/decisions/connection-reports.md explains the design.
"""

from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from attrs import define, field

from dledger_py.access.forwarding import BORN_HOST, FORWARDED_BY
from dledger_py.broker.clients.client_table import CLOSE_CALLBACK_KEY
from dledger_py.broker.clients.remote_connections import RemoteConnection
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.pop.owners import REPORTED_CONSUMERS_KEY, PopOwners, consumer_on, is_tracked
from dledger_py.remoting.commands.connection_reports import (
    ConnectionDetails,
    ConnectionEvent,
    ReportConnection,
    ReportedConsumer,
    WatchConnection,
)
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.pop import ChangeInvisibleTime, PopMessage
from dledger_py.remoting.router import Connection, RequestContext, Response, handles
from dledger_py.remoting.wire.frame import Frame

STAND_INS_MAX: Final = 100_000
"""The limit on stand-ins, each of which uses about 1 KB. Further consumers are not tracked."""

NAME_CHARS_MAX: Final = 512  # for a client's address and a member's name together
PROBE_INTERVAL_MS: Final = 5_000  # The probes also keep a link from being closed as idle.

RECHECKED_MAX: Final = 200
"""How many of a link's connections are reported anew after each probe, in turn.

A report is lost if this member refuses it, for example because it is overloaded.
"""

LINK_TIMEOUT_MS: Final = 20_000
"""How long a relay may fail to respond. Meanwhile, its workers keep their leases."""


class _Origin(NamedTuple):
    """Identifies a client's connection. A proxy has several links, so the link is not a part."""

    relay_host: str
    member: str
    address: str


@define(eq=False)
class _Link:
    connection: Connection
    responded_ms: int
    origins: dict[str, _Origin] = field(factory=dict)
    """The connections on which this link reports, by the client's address."""
    is_probing: bool = False


@define(eq=False)
class RelayedConnections:
    """Keeps the stand-ins up to date (code 59041), and reports on a follower's own consumers."""

    broker: BrokerContext
    owners: PopOwners
    _stand_ins: dict[_Origin, RemoteConnection] = field(factory=dict, init=False)
    _links: dict[int, _Link] = field(factory=dict, init=False)

    # --- the consumers of followers and proxies --------------------------------------------------

    def of(self, context: RequestContext) -> Connection:
        """Return the connection of the consumer that made a request, or a stand-in for it."""
        connection, fields = context.connection, context.frame.fields
        if BORN_HOST not in fields:
            return connection
        origin = _Origin(connection.remote[0], fields.get(FORWARDED_BY, ""), fields[BORN_HOST])
        return self._stand_ins.get(origin) or self._watch(connection, origin)

    def _watch(self, connection: Connection, origin: _Origin) -> Connection:
        """Create a stand-in. Return the link's connection if the client cannot be tracked."""
        is_too_long = len(origin.member) + len(origin.address) > NAME_CHARS_MAX
        if connection.closed or is_too_long or len(self._stand_ins) >= STAND_INS_MAX:
            return connection
        link = self._links.get(connection.id) or self._add_link(connection)
        if origin.address in link.origins:
            return connection
        stand_in = self._stand_ins[origin] = RemoteConnection(origin.address, connection.remote)
        stand_in.closed = False
        # The first report comes too late for this request, so assume the usual case until then.
        stand_in.attributes[CLOSE_CALLBACK_KEY] = True
        link.origins[origin.address] = origin
        connection.request(WatchConnection(address=origin.address))
        return stand_in

    def _add_link(self, connection: Connection) -> _Link:
        link = self._links[connection.id] = _Link(connection, self.broker.monotonic_ms())
        connection.on_close(lambda: self._forget_all(self._links.pop(connection.id)))
        self._probe(link)
        return link

    @handles(ReportConnection)
    def report(self, request: ReportConnection, context: RequestContext) -> Response[None]:
        """Apply an event to a stand-in. Events on other connections are ignored."""
        link = self._links.get(context.connection.id)
        if link is None or request.address not in link.origins:
            return Response()
        stand_in = self._stand_ins[link.origins[request.address]]
        match request.event:
            case ConnectionEvent.OPEN:
                details = decode_body(ConnectionDetails, context.frame.body)
                stand_in.attributes[REPORTED_CONSUMERS_KEY] = details.consumers
                self._set_tracked(stand_in, is_tracked=details.is_tracked)
            case ConnectionEvent.POLLED:
                self.owners.polled(stand_in, request.consumer_group or "")
            case ConnectionEvent.CLOSED:
                stand_in.closed = True
                self.owners.closed(stand_in)
                self._remove(link, request.address)
            case ConnectionEvent.UNKNOWN:
                self._remove(link, request.address)
        return Response()

    def check_links(self) -> None:
        """Probe the relays, and forget the clients of those that have stopped responding."""
        now_ms = self.broker.monotonic_ms()
        for link in list(self._links.values()):
            if not link.origins:
                link.responded_ms = now_ms
            elif now_ms >= link.responded_ms + LINK_TIMEOUT_MS and link.is_probing:
                self._forget_all(link)
            elif now_ms >= link.responded_ms + PROBE_INTERVAL_MS and not link.is_probing:
                self._probe(link)

    def _probe(self, link: _Link) -> None:
        link.is_probing = True
        link.connection.request(WatchConnection(), on_reply=partial(self._on_probed, link))

    def _on_probed(self, link: _Link, response: Frame | None) -> None:
        if response is None:  # The link has closed, or the relay has stopped reading.
            link.is_probing = False
            if self.broker.monotonic_ms() >= link.responded_ms + LINK_TIMEOUT_MS:
                self._forget_all(link)
            return
        link.is_probing, link.responded_ms = False, self.broker.monotonic_ms()
        for address in list(islice(link.origins, RECHECKED_MAX)):
            link.origins[address] = link.origins.pop(address)
            link.connection.request(WatchConnection(address=address))

    def _forget_all(self, link: _Link) -> None:
        for address in list(link.origins):
            self._remove(link, address)

    def _remove(self, link: _Link, address: str) -> None:
        stand_in = self._stand_ins.pop(link.origins.pop(address))
        self._set_tracked(stand_in, is_tracked=False)
        self.broker.connection_reporter.remove(address, may_have_died=stand_in.closed)

    def _set_tracked(self, stand_in: Connection, *, is_tracked: bool) -> None:
        if is_tracked:
            stand_in.attributes[CLOSE_CALLBACK_KEY] = True
        else:
            stand_in.attributes.pop(CLOSE_CALLBACK_KEY, None)
            self.owners.forget(stand_in)

    # --- this member's consumers, while it is a follower -----------------------------------------

    def offer(self, context: RequestContext, request: PopMessage | ChangeInvisibleTime) -> None:
        """Let the leader watch the connection of a request that this member may forward."""
        connection, reporter = self.of(context), self.broker.connection_reporter
        if request.hold_time:
            connection.watch_peer()
        if isinstance(connection, RemoteConnection):
            reporter.put(connection.name, ConnectionDetails(is_tracked=is_tracked(connection)))
        elif BORN_HOST not in context.frame.fields and _address(connection) not in reporter:
            reporter.put(_address(connection), self._details(connection))
            connection.on_close(partial(self._on_closed, connection))

    def beat(self, connection: Connection) -> None:
        """Report a heartbeat, if it has changed the consumers on a connection."""
        if _address(connection) in self.broker.connection_reporter:
            self.broker.connection_reporter.put(_address(connection), self._details(connection))

    def polled(self, connection: Connection, group: str) -> None:
        """Report a worker's pop, which waits on this member instead of being forwarded."""
        self.broker.connection_reporter.polled(_address(connection), group)

    def is_watched(self, connection: Connection) -> bool:
        """Check whether another member tracks the messages that a connection has popped."""
        return self.broker.connection_reporter.is_watched(_address(connection))

    def _details(self, connection: Connection) -> ConnectionDetails:
        consumers = tuple(
            ReportedConsumer(group=group, client_id=client.client_id, language=client.language)
            for group in self.broker.client_table.consumer_groups_on(connection)
            if (client := consumer_on(self.broker.client_table, connection, group)) is not None
        )
        return ConnectionDetails(is_tracked=is_tracked(connection), consumers=consumers)

    def _on_closed(self, connection: Connection) -> None:
        broker = self.broker
        is_sent_away = broker.stopping or broker.server.closes_after_responses
        broker.connection_reporter.remove(_address(connection), may_have_died=not is_sent_away)


def _address(connection: Connection) -> str:
    return f"{connection.remote[0]}:{connection.remote[1]}"
