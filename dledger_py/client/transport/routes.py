"""Routes of topics: asking name servers, remembering the answers, and asking again.

Invariants:

* A route stays in use until a newer one is found: a name server that is down, or has just started,
  takes nothing away (Java and Go do the same).
* Every route in use is asked for each `REFRESH_S`, and *at once* after a request failed with it.
  Callers that fail together share one question.
* One name server is asked as long as it answers; then the next one.
* Only producers may use the route of the template topic for a topic that does not exist yet.
"""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

import anyio

from dledger_py.client.errors import (
    NOT_ADMITTED,
    AccessDenied,
    ClientClosed,
    ClientError,
    InvalidAddress,
    NoRoute,
    ResponseError,
)
from dledger_py.client.transport.connection import parse_address
from dledger_py.client.transport.pool import Pool
from dledger_py.client.transport.route_tables import DEFAULT_TOPIC, TopicRoute, inherit, parse_route
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo
from dledger_py.remoting.commands.routing import GetClusterInfo, GetRoute
from dledger_py.remoting.wire.codes import ResponseCode

logger = logging.getLogger(__name__)

AnswerT = TypeVar("AnswerT")

REFRESH_S = 30.0
"""How often routes in use are asked for: the period of every RocketMQ client."""

DEFAULT_PORT = 9876
"""The port of name servers, unless their settings change it."""

ASK_TIMEOUT_S = 1.0
"""How long one name server may take to answer: it answers from memory, and there may be another
one."""


def parse_name_servers(text: str | Sequence[str]) -> tuple[str, ...]:
    """The addresses in "host:port;host:port" (or a sequence of addresses).

    **Raises** InvalidAddress.
    """
    pieces = text.replace(",", ";").split(";") if isinstance(text, str) else list(text)
    found = tuple(dict.fromkeys(piece.strip() for piece in pieces if piece.strip()))
    if not found:
        raise InvalidAddress(
            f"name servers {text!r}: at least one host:port is expected",
            hint=f"as in 'localhost:{DEFAULT_PORT}' or 'mq1:{DEFAULT_PORT};mq2:{DEFAULT_PORT}'",
        )
    for address in found:
        parse_address(address)
    return found


class _Question:
    """A question under way, shared by all callers that have it."""

    def __init__(self) -> None:
        self.answered = anyio.Event()
        self.failure: ClientError | None = None


class RouteCache:
    """The routes of the topics a client uses."""

    def __init__(self, pool: Pool, name_servers: Sequence[str]) -> None:
        self._pool = pool
        self._name_servers = tuple(name_servers)
        self._name_server_number = 0
        self._known: dict[str, TopicRoute] = {}
        self._route_counts: Counter[str] = Counter()
        """For the address of each broker, the number of known routes that have it."""
        self._asking: dict[str, _Question] = {}

    def known(self, topic: str) -> TopicRoute | None:
        """The route found last, without asking."""
        return self._known.get(topic)

    def addresses(self) -> tuple[str, ...]:
        """The brokers of all routes in use."""
        return tuple(self._route_counts)

    async def get(self, topic: str, *, publish: bool = False) -> TopicRoute:
        """The route of *topic*; with *publish*, also one for a topic that the first message will
        create.

        **Raises** NoRoute if the name servers know none; Unreachable, CallTimedOut or
        ConnectionLost if none of them answered.
        """
        known = self._known.get(topic)
        if known is not None and (publish or not known.inherited):
            return known
        return await self.refresh(topic, known, publish=publish)

    async def refresh(
        self, topic: str, stale: TopicRoute | None, *, publish: bool = False
    ) -> TopicRoute:
        """A route that is newer than *stale*: the answer to this call, or to another since *stale*
        was found."""
        while True:
            known = self._known.get(topic)
            if known is not None and known is not stale and (publish or not known.inherited):
                return known
            asking = self._asking.get(topic)
            if asking is None:
                return await self._ask_alone(topic, publish)
            await asking.answered.wait()
            if isinstance(asking.failure, NOT_ADMITTED):
                raise asking.failure
            if asking.failure is not None:
                raise NoRoute(topic, str(asking.failure))

    async def _ask_alone(self, topic: str, publish: bool) -> TopicRoute:
        question = self._asking[topic] = _Question()
        try:
            route = await self._find(topic, publish)
            if (before := self._known.get(topic)) is not None:
                self._route_counts.subtract(before.addresses)
            self._route_counts.update(route.addresses)
            self._route_counts = +self._route_counts
            self._known[topic] = route
            return route
        except ClientError as error:
            question.failure = error
            raise
        finally:
            del self._asking[topic]
            question.answered.set()

    async def _find(self, topic: str, publish: bool) -> TopicRoute:
        route = await self._ask(topic)
        if route is not None:
            return route
        kept = self._known.get(topic)
        if kept is not None and not kept.inherited:
            return kept
        if publish:
            template = await self._ask(DEFAULT_TOPIC)
            if template is not None:
                return inherit(topic, template)
            raise NoRoute(topic, f"it does not exist, and {DEFAULT_TOPIC} has no route either")
        raise NoRoute(topic, "it does not exist")

    async def all_brokers(self) -> tuple[str, ...]:
        """The addresses that routes have for all broker groups.  **Raises** as `get`."""
        return tuple(
            address
            for group in await self._first_answer(self._ask_groups, "")
            for _, address in sorted(group.broker_addrs.items())
        )

    async def is_stable(self, address: str) -> bool:
        """Whether *address* is the stable address of a broker group.  **Raises** as `get`."""
        routed = (group for route in self._known.values() for group in route.groups.values())
        if any(address in group.addresses and len(group.addresses) > 1 for group in routed):
            return False
        return any(
            group.member_addrs is not None and address in group.broker_addrs.values()
            for group in await self._first_answer(self._ask_groups, "")
        )

    async def _ask(self, topic: str) -> TopicRoute | None:
        """The answer of the first name server that gives one; None if it knows no route."""
        return await self._first_answer(self._ask_one, topic)

    async def _first_answer(
        self, ask: Callable[[str, str], Awaitable[AnswerT]], topic: str
    ) -> AnswerT:
        failure: ClientError | None = None
        for _ in self._name_servers:
            address = self._name_servers[self._name_server_number % len(self._name_servers)]
            try:
                return await ask(address, topic)
            except ClientClosed:
                raise
            except (ClientError, ValueError) as error:
                if not isinstance(failure, AccessDenied):  # it says more than one that is down
                    failure = (
                        error if isinstance(error, ClientError) else NoRoute(topic, str(error))
                    )
                self._name_server_number += 1
        assert failure is not None
        raise failure

    async def _ask_groups(self, address: str, _topic: str) -> tuple[BrokerData, ...]:
        connection = await self._pool.get(address)
        reply = await connection.call(GetClusterInfo(), timeout_s=ASK_TIMEOUT_S)
        return tuple(decode_body(ClusterInfo, reply.body).broker_addr_table.values())

    async def _ask_one(self, address: str, topic: str) -> TopicRoute | None:
        connection = await self._pool.get(address)
        request = GetRoute(topic=topic, accept_standard_json_only=True)
        try:
            reply = await connection.call(request, timeout_s=ASK_TIMEOUT_S)
        except ResponseError as error:
            if error.code == ResponseCode.TOPIC_NOT_EXIST:
                return None
            raise
        return parse_route(topic, reply.body)

    async def run(self) -> None:
        """Refresh every route in use periodically. Ends with the client."""
        while True:
            await anyio.sleep(REFRESH_S)
            for topic, route in list(self._known.items()):
                try:
                    await self.refresh(topic, route, publish=route.inherited)
                except ClientClosed:
                    return
                except ClientError as error:
                    logger.warning("route of %r could not be refreshed: %s", topic, error)
