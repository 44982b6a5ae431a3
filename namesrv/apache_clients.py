"""Makes Apache's clients try their next name server when this one lacks routes.

The Java client uses one name server for as long as it has a connection to it when it sends a query
(`NettyRemotingClient.getAndCreateNameserverChannel`). Some releases, such as 5.2.0, also reconnect
to every name server every 3 s (`scanAvailableNameSrv`), which is long before their next query. The
connections that the client's host opens without sending anything must therefore be closed too.

Invariants: A connection is closed only after `GRACE_S`, and only while no request is in progress.
One that has been used is closed only if a Java client got an incomplete response on it, and never
if a broker has registered on it.

See also: docs/decisions/incomplete-routes.md.
"""

from typing import Final

import trio
from attrs import define, field

from dledger_py.remoting.connections import SENT_AWAY
from dledger_py.remoting.router import RequestContext
from dledger_py.remoting.server import InboundConnection, Server
from dledger_py.remoting.wire.codes import LanguageCode

GRACE_S: Final = 0.5
"""This lets a client finish a series of queries, and limits how often it reconnects."""

SCAN_INTERVAL_S: Final = 0.25

HOST_MEMORY_S: Final = 35.0
"""How long a host's unused connections are closed. Clients refresh their routes every 30 s."""

HOSTS_MAX: Final = 65_536  # The unused connections of further hosts stay open.
IGNORED_TOPICS_MAX: Final = 64  # Per connection. Each counts as an outstanding request.

_INCOMPLETE: Final = "incomplete"
_CLOSE_AT: Final = "close_at"


def should_ignore_go(context: RequestContext, topic: str) -> bool:
    """Check whether an empty name server should leave a route request without a response.

    The Go client rotates through its name servers, but repeats a query elsewhere only after a
    timeout of 6 s (`queryTopicRouteInfoFromServer`). Its consumer does not start after "no route",
    and every process begins with the same name server. A topic is ignored only once per connection,
    which limits the delay for a client that has no other name server.
    """
    if context.language != LanguageCode.GO.name:
        return False
    ignored: set[int] = context.connection.attributes.setdefault("ignored_topics", set())
    if hash(topic) in ignored or len(ignored) >= IGNORED_TOPICS_MAX:
        return False
    ignored.add(hash(topic))  # An unchecked name can be very long.
    return True


@define(eq=False)
class JavaClients:
    """The hosts whose Java clients have recently received an incomplete response."""

    _until_by_host: dict[str, float] = field(factory=dict, init=False)
    _wakeups: trio.lowlevel.ParkingLot = field(factory=trio.lowlevel.ParkingLot, init=False)

    def record_incomplete(self, context: RequestContext) -> None:
        """Record that the response to this request is incomplete."""
        connection, hosts = context.connection, self._until_by_host
        if context.language != LanguageCode.JAVA.name:
            return
        if _INCOMPLETE not in connection.attributes:
            connection.attributes |= {_INCOMPLETE: True, _CLOSE_AT: trio.current_time() + GRACE_S}
        if connection.remote[0] in hosts or len(hosts) < HOSTS_MAX:
            hosts[connection.remote[0]] = trio.current_time() + HOST_MEMORY_S
        self._wakeups.unpark()

    async def run(self, server: Server) -> None:
        """Close the connections until cancelled."""
        while True:
            if not self._until_by_host:
                await self._wakeups.park()
            now = trio.current_time()
            self._until_by_host = {host: at for host, at in self._until_by_host.items() if at > now}
            for connection in list(filter(self._should_close, server.established())):
                if connection.attributes.setdefault(_CLOSE_AT, now + GRACE_S) <= now:
                    server.close_if_idle(connection, SENT_AWAY)
            await trio.sleep(SCAN_INTERVAL_S)

    def _should_close(self, connection: InboundConnection) -> bool:
        if "brokers" in connection.attributes:
            return False
        is_unused = not connection.slot.used and connection.remote[0] in self._until_by_host
        return is_unused or _INCOMPLETE in connection.attributes
