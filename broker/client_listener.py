"""The actor that listens for clients, and drains their connections during a graceful shutdown.

Several client libraries do not notice that a connection has closed while a request is outstanding.
They wait until the request times out: 3 s for a send and 30 s for a pull. A member that is shutting
down therefore tries to close each connection while no request is outstanding. It does so in three
steps:

1. It rejects pulls and pops, which makes consumers pause for their retry delay. Clients that
   support GO_AWAY receive that code for every request, and immediately retry on a new connection.
   The C++ client has no retry delay, so its pulls stay suspended until the next step.
2. It closes each connection directly after a response, when the next request is least likely to be
   in flight.
3. It closes the remaining connections as soon as they have no outstanding request.

Without a stable address, clients cannot reconnect elsewhere, so the member does not pause during
the first two steps. With a stable address, a member also drains its connections in this way when it
is cut off from its broker group.

A member that knows of a promotion which its log lacks may have messages that the group has lost. It
serves only the requests with which operators inspect and recover it, and so does a process that is
not a member. An empty group whose name belongs to another group serves no requests, so that tools
cannot mistake it for that group.
"""

from collections.abc import Callable
from typing import Final, Never

import structlog
import trio
from attrs import define, evolve

from dledger_py.actors import FailStop, Inbox
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ConnectionClosing, NoLeader
from dledger_py.remoting.router import Connection, Refused
from dledger_py.remoting.server import AddressUnavailable
from dledger_py.remoting.wire.codes import RequestCode, ResponseCode
from dledger_py.remoting.wire.frame import Frame
from dledger_py.runtime import reactor

log = structlog.get_logger()

DRAIN_STEP_S: Final = 0.25
"""The duration of each of the first two steps.

Together, the two steps take less time than any client's retry delay.
"""

OUTSTANDING_REQUESTS_TIMEOUT_S: Final = 1.0  # The time limit for the third step.
IDLE_CHECK_INTERVAL_S: Final = 0.02
"""How often to check for connections that became idle without a response."""

ISOLATION_DRAIN_TIMES_S: Final = (2, 6, 15, 30)
"""The times at which an isolated member drains its client connections.

The values are seconds since the member lost contact with its group. Connections are drained several
times, because some load balancers are slow to notice failing probes. The member eventually stops
draining, in case it is the only one still running.
"""

GO_AWAY_VERSION: Final = 477
"""The minimum Java client version for GO_AWAY (5.3.2), the same as in RocketMQ.

Earlier versions do not reconnect reliably.
"""

_LONG_POLL_CODES: Final = frozenset(
    {
        RequestCode.PULL_MESSAGE,
        RequestCode.LITE_PULL_MESSAGE,
        RequestCode.POP_MESSAGE,
        RequestCode.POP_LITE_MESSAGE,
        RequestCode.NOTIFICATION,
    }
)

_OPERATOR_CODES: Final = frozenset(
    {
        RequestCode.DISCARD_MEMBER,
        RequestCode.GET_BROKER_CONFIG,
        RequestCode.GET_BROKER_RUNTIME_INFO,
        RequestCode.GET_EVENTS,
        RequestCode.GET_FEATURE_LEVEL,
        RequestCode.GET_KEY_STATUS,
        RequestCode.REPLACE_KEY_FILE,
        RequestCode.GET_MEMBER_FILES,
        RequestCode.GET_SITE_STATUS,
        RequestCode.GET_TASK_TREE,
        RequestCode.PROMOTE_SITE,
        RequestCode.ANNOUNCE_PROMOTION,
        RequestCode.FENCE_MEMBER,
        RequestCode.TAKE_OVER,
        RequestCode.REJOIN_SITE,
        RequestCode.EXPORT_MESSAGES,
        RequestCode.EXPORT_ARCHIVE,
        RequestCode.UPDATE_BROKER_CONFIG,
    }
)


@define(eq=False)
class ClientListener:
    """Listens for clients once this member has caught up with its broker group.

    A member that has not caught up could wrongly tell consumers that their topics do not exist. If
    no majority is reachable, the member starts listening anyway after `join_wait_ms`, so that
    consumers can read the messages in its log.
    """

    broker: BrokerContext
    on_ready: Callable[[], None] | None
    """Called when the member starts serving clients."""
    _refusal: str | None = None
    _name_conflict: str | None = None

    def __attrs_post_init__(self) -> None:
        self.broker.changes.members.subscribe(self.check_admission)
        self.broker.changes.admission.subscribe(self.check_admission)

    async def run(self, inbox: Inbox[Never]) -> None:
        broker = self.broker
        await broker.ledger.wait_replayed()
        await broker.watch.load()
        with trio.move_on_after(broker.config.join_wait_ms / 1000):
            if broker.watch.is_waiting:
                await broker.watch.has_looked.wait()
            else:
                await broker.ledger.wait_current()
        await broker.users.read_unapplied(broker.environment.host)
        broker.renew_server()
        self._use_routes()
        async with trio.open_nursery() as nursery:
            try:
                await nursery.start(broker.server.run)
            except AddressUnavailable as error:
                raise FailStop(str(error)) from error
            inbox.ready()
            if self.on_ready is not None:
                self.on_ready()
            async with trio.open_nursery() as watcher_nursery:
                if broker.config.stable_address:
                    watcher_nursery.start_soon(self._drain_when_isolated)
                await inbox.wait_closed()
                watcher_nursery.cancel_scope.cancel()
            broker.server.close_listeners()
            await self._drain()
            nursery.cancel_scope.cancel()

    def check_admission(self) -> None:
        """Stop or resume serving clients if a restriction has started or ended."""
        if self._restrictions() != (self._refusal, self._name_conflict):
            self._use_routes()
            self._end_long_polls()

    def _restrictions(self) -> tuple[str | None, str | None]:
        """Return the reason to serve only operators, and the reason to refuse all clients."""
        broker, config, refusal = self.broker, self.broker.config, None
        if broker.ledger.sites.is_fenced:
            refusal = f"a site was promoted, and the log of {config.node} is outdated"
        elif broker.watch.is_waiting:
            refusal = f"{config.node} is not a member of {config.broker_name}"
        return refusal, broker.registrar.reservation.conflict

    def _use_routes(self) -> None:
        routes = self.broker.routes
        self._refusal, self._name_conflict = self._restrictions()
        if self._refusal or self._name_conflict:
            routes = evolve(routes, admit=self._admit, bulk=None)
        self.broker.server.use_routes(routes)

    async def _drain_when_isolated(self) -> None:
        """Drain client connections while this member is cut off from its group.

        Some load balancers keep existing connections open even after a member's probes fail.
        """
        broker, isolated_s = self.broker, 0
        while True:
            await reactor.wait_period(1)
            isolated_s = isolated_s + 1 if is_isolated(broker) else 0
            if isolated_s in ISOLATION_DRAIN_TIMES_S:
                log.info("broker.clients_sent_away", reason="no other member is reachable")
                await self._drain()
                broker.server.closes_after_responses = False
                self._use_routes()

    async def _drain(self) -> None:
        broker, server = self.broker, self.broker.server
        step_s = DRAIN_STEP_S if broker.config.stable_address else 0.0
        server.use_routes(evolve(broker.routes, admit=self._admit_while_draining, bulk=None))
        self._end_long_polls()
        with trio.move_on_after(step_s):
            await server.wait_no_connections()
        server.closes_after_responses = True
        self._end_long_polls()
        with trio.move_on_after(step_s):
            await server.wait_no_connections()
        for _ in range(round(OUTSTANDING_REQUESTS_TIMEOUT_S / IDLE_CHECK_INTERVAL_S)):
            server.close_idle()
            with trio.move_on_after(IDLE_CHECK_INTERVAL_S):
                await server.wait_no_connections()
                return

    def _end_long_polls(self) -> None:
        self.broker.long_polls.end_all()
        self.broker.held_pops.end_all()
        self.broker.quotas.release_all()
        self.broker.flush()

    def _admit(self, connection: Connection, frame: Frame) -> None:
        broker = self.broker
        if broker.routes.admit is not None:
            broker.routes.admit(connection, frame)
        if self._name_conflict:
            raise NoLeader(self._name_conflict)
        if self._refusal and frame.code not in _OPERATOR_CODES:
            raise NoLeader(self._refusal)

    def _admit_while_draining(self, connection: Connection, frame: Frame) -> None:
        broker = self.broker
        self._admit(connection, frame)
        remark = f"member {broker.config.node} is closing this connection; try again"
        if broker.config.stable_address and _supports_go_away(frame):
            raise Refused(remark, code=ResponseCode.GO_AWAY)
        if frame.code in _LONG_POLL_CODES and (
            frame.language != "CPP" or broker.server.closes_after_responses
        ):
            raise ConnectionClosing(remark)


def is_isolated(broker: BrokerContext) -> bool:
    """Check whether a member is cut off, and its clients should try another member of its site.

    At a site that is not active, closing connections would only interrupt a promotion or an export.
    """
    ledger = broker.ledger
    if broker.watch.is_waiting:
        return ledger.applied_index > 0  # It has been removed, and may still have clients.
    is_active = ledger.sites.state in ("active", "switching")
    return is_active and broker.view().leader is None and ledger.alone


def _supports_go_away(frame: Frame) -> bool:
    return frame.language == "JAVA" and frame.version >= GO_AWAY_VERSION and not frame.is_one_way
