"""The listener for clients, as an actor of a member, and how it parts with them at a planned stop.

Several clients do not notice that a connection has ended while they wait for a response on it. They
wait for their timeout instead: 3 s for a send, 30 s for a pull. So a member that stops first gets
its clients to have no request open, and only then closes their connections:

1. It refuses pulls and pops, which makes consumers pause for their retry delay. Clients that know
   GO_AWAY get that for every request, and repeat it on a new connection immediately. C++ has no
   retry delay, so its pulls are held until the next step.
2. It closes a connection directly after a response, when the next request is furthest away.
3. It closes the other connections as soon as they have no open request.

Without a stable address clients have nowhere to go, so the first two steps take no time. With one,
a member that is cut off from its group parts with its clients in the same way.
"""

from collections.abc import Callable
from typing import Final, Never

import structlog
import trio
from attrs import define, evolve

from dledger_py.actors import FailStop, Inbox
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ConnectionClosing
from dledger_py.remoting.router import Connection, Refused
from dledger_py.remoting.server import AddressUnavailable
from dledger_py.remoting.wire.codes import RequestCode, ResponseCode
from dledger_py.remoting.wire.frame import Frame

log = structlog.get_logger()

STEP_S: Final = 0.25
"""The length of the first two steps. Together they are shorter than any client's retry delay."""

OPEN_REQUESTS_S: Final = 1.0  # the longest that the third step takes
LOOK_S: Final = 0.02  # for connections that become idle without a response

ISOLATED_S: Final = (2, 6, 15, 30)
"""After so many seconds without contact to its group, a member closes its connections. It repeats
that for load balancers that notice late, but not for ever: it may be the last member left."""

GO_AWAY_VERSION: Final = 477
"""Java 5.3.2. Earlier clients do not reconnect reliably, so RocketMQ does not send it to them."""

_HELD: Final = frozenset(
    {
        RequestCode.PULL_MESSAGE,
        RequestCode.LITE_PULL_MESSAGE,
        RequestCode.POP_MESSAGE,
        RequestCode.NOTIFICATION,
    }
)


@define(eq=False)
class ClientListener:
    """Listens once this member has applied what its group had committed: before that, it would tell
    consumers that their topics do not exist.

    Without a majority it listens all the same after `join_wait_ms`, so that what was replayed can
    be read.
    """

    broker: BrokerContext
    on_ready: Callable[[], None]
    """Called once, when clients are answered for the first time."""
    _told: bool = False

    async def run(self, inbox: Inbox[Never]) -> None:
        broker = self.broker
        await broker.ledger.wait_replayed()
        with trio.move_on_after(broker.config.join_wait_ms / 1000):
            await broker.ledger.wait_current()
        broker.renew_server()
        async with trio.open_nursery() as nursery:
            try:
                await nursery.start(broker.server.run)
            except AddressUnavailable as error:
                raise FailStop(str(error)) from error
            inbox.ready()
            if not self._told:
                self._told = True
                self.on_ready()
            async with trio.open_nursery() as watching:
                if broker.config.stable_address:
                    watching.start_soon(self._drain_when_isolated)
                await inbox.wait_closed()
                watching.cancel_scope.cancel()
            broker.server.close_listeners()
            await self._drain()
            nursery.cancel_scope.cancel()

    async def _drain_when_isolated(self) -> None:
        """Not every load balancer cuts the connections of a member whose probes fail."""
        broker, isolated_s = self.broker, 0
        while True:
            await trio.sleep(1)
            is_isolated = broker.view().leader is None and broker.ledger.alone
            isolated_s = isolated_s + 1 if is_isolated else 0
            if isolated_s in ISOLATED_S:
                log.info("broker.clients_sent_away", reason="no other member is in reach")
                await self._drain()
                broker.server.closes_after_responses = False
                broker.server.use_routes(broker.routes)

    async def _drain(self) -> None:
        broker, server = self.broker, self.broker.server
        step_s = STEP_S if broker.config.stable_address else 0.0
        server.use_routes(evolve(broker.routes, admit=self._admit_while_draining, bulk=None))
        self._end_held_requests()
        with trio.move_on_after(step_s):
            await server.wait_no_connections()
        server.closes_after_responses = True
        self._end_held_requests()
        with trio.move_on_after(step_s):
            await server.wait_no_connections()
        for _ in range(round(OPEN_REQUESTS_S / LOOK_S)):
            server.close_idle()
            with trio.move_on_after(LOOK_S):
                await server.wait_no_connections()
                return

    def _end_held_requests(self) -> None:
        self.broker.long_polls.end_all()
        self.broker.held_pops.end_all()
        self.broker.flush()

    def _admit_while_draining(self, connection: Connection, frame: Frame) -> None:
        broker = self.broker
        if broker.routes.admit is not None:
            broker.routes.admit(connection, frame)
        remark = f"member {broker.config.node} is closing this connection; try again"
        if broker.config.stable_address and _follows_go_away(frame):
            raise Refused(remark, code=ResponseCode.GO_AWAY)
        if frame.code in _HELD and (
            frame.language != "CPP" or broker.server.closes_after_responses
        ):
            raise ConnectionClosing(remark)


def _follows_go_away(frame: Frame) -> bool:
    return frame.language == "JAVA" and frame.version >= GO_AWAY_VERSION and not frame.is_one_way
