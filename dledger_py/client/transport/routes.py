"""Fetches, caches and refreshes topic routes.

Invariants:

* A route stays in use until a newer one is found, as in the Java and Go clients. The route remains
  valid even if a name server is down or has just started.
* Every cached route is refreshed every `REFRESH_INTERVAL_S`, and immediately after a request
  that used it has failed. Concurrent callers share one lookup.
* Only producers may use the template topic's route for a topic that does not exist yet.

See also: `name_server_queries` chooses the name servers, and `shared_routes` stands in for them in
a forked process.
"""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from math import inf

import anyio

from dledger_py.client.errors import (
    AUTH_ERRORS,
    CallTimedOut,
    ClientClosed,
    ClientError,
    ConnectionLost,
    InvalidAddress,
    NoRoute,
    ResponseError,
    Unreachable,
)
from dledger_py.client.shared_routes import SharedRoutes
from dledger_py.client.transport.addresses import parse_address
from dledger_py.client.transport.connection import Reply
from dledger_py.client.transport.name_server_queries import NameServerQueries
from dledger_py.client.transport.pool import Pool
from dledger_py.client.transport.retry import FIRST_PAUSE_S
from dledger_py.client.transport.route_tables import DEFAULT_TOPIC, TopicRoute, inherit, parse_route
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.route_requests import GetClusterInfo, GetRoute
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Request
from dledger_py.retries import Retries
from dledger_py.values.cluster_urls import hide_secrets, is_url

logger = logging.getLogger(__name__)

REFRESH_INTERVAL_S = 30.0
"""How often cached routes are refreshed. All RocketMQ clients use this interval."""

SHARED_AGE_MAX_S = 3 * REFRESH_INTERVAL_S
"""A shared route that was older when an outage started is stale, and is not used."""

COMPARISONS_PER_REFRESH = 10
"""How often the name servers are compared in each interval while requests fail."""

DEFAULT_PORT = 9876
"""The default port of name servers."""

LOOKUP_TIMEOUT_S = 1.0
"""The timeout for a request to one name server.

It is short, because name servers respond from memory and the client may have others to try.
"""


def parse_name_servers(text: str | Sequence[str]) -> tuple[str, ...]:
    """Return the distinct addresses in "host:port;host:port" or in a sequence of addresses.

    **Raises** InvalidAddress if there is no address, or one is malformed.
    """
    entries = text
    if isinstance(text, str):  # A piece of a URL would be quoted in an error, with its secret.
        entries = [text] if is_url(text) else text.replace(",", ";").split(";")
    parts = list(entries) if isinstance(entries, Iterable) else None
    if parts is None or not all(isinstance(part, str) for part in parts):
        raise TypeError(
            f"name_servers must be a string such as 'localhost:{DEFAULT_PORT}' or a list of such"
            f" strings, not {hide_secrets(repr(text))}"
        )
    addresses = tuple(dict.fromkeys(part.strip() for part in parts if part.strip()))
    if not addresses:
        raise InvalidAddress(
            f"name_servers must contain at least one host:port, got {text!r}",
            hint=f"for example, 'localhost:{DEFAULT_PORT}' or "
            f"'mq1:{DEFAULT_PORT};mq2:{DEFAULT_PORT}'",
        )
    for address in addresses:
        parse_address(address)
    return addresses


class _Lookup:
    """A route lookup in progress, which concurrent callers share."""

    def __init__(self) -> None:
        self.done = anyio.Event()
        self.failure: ClientError | None = None


class RouteCache:
    """Caches the routes of the topics that a client uses."""

    def __init__(self, pool: Pool, name_servers: Sequence[str]) -> None:
        self._pool = pool
        # The client has just connected to one name server, because those before it have failed.
        self._name_servers = sorted(name_servers, key=lambda at: pool.get_if_open(at) is None)
        self._queries = NameServerQueries()
        self._shared = SharedRoutes(name_servers)
        self._routes: dict[str, TopicRoute] = {}
        self._route_counts: Counter[str] = Counter()
        """The number of cached routes that contain each broker address."""
        self.creators: dict[str, Callable[[], Awaitable[None]]] = {}
        """The topics that the template does not suit. Each function creates its missing topic."""
        self.on_keys_moved: Callable[[TopicRoute], None] | None = None
        """Called with a topic's first route, and with each one that has another queue list."""
        self._lookups: dict[str, _Lookup] = {}
        self._is_doubted = False
        """Whether a route has been refreshed since the name servers were last compared."""

    def get_cached(self, topic: str) -> TopicRoute | None:
        """Return the cached route of *topic*, or None."""
        return self._routes.get(topic)

    def addresses(self) -> tuple[str, ...]:
        """Return the broker addresses in all cached routes."""
        return tuple(self._route_counts)

    async def get(self, topic: str, *, publish: bool = False) -> TopicRoute:
        """Return the route of *topic*, fetching it if necessary.

        With *publish*, return a provisional route if the first message will create the topic.

        **Raises** NoRoute if the name servers have no route, and Unreachable, CallTimedOut or
        ConnectionLost if none of them responded.
        """
        cached_route = self._routes.get(topic)
        if cached_route is not None and (publish or not cached_route.inherited):
            return cached_route
        return await self.refresh(topic, cached_route, publish=publish)

    async def refresh(
        self, topic: str, stale_route: TopicRoute | None, *, publish: bool = False
    ) -> TopicRoute:
        """Return a route that is newer than *stale_route*. Concurrent callers share one lookup."""
        self._is_doubted |= stale_route is not None
        return await self._newer_route(topic, stale_route, publish)

    async def try_refresh(
        self, topic: str, stale_route: TopicRoute | None, *, publish: bool = False
    ) -> None:
        """Like `refresh`, but keep the cached route if that fails, as its brokers may still work.

        **Raises** ClientClosed.
        """
        try:
            await self.refresh(topic, stale_route, publish=publish)
        except ClientClosed:
            raise
        except ClientError:
            pass

    async def add_creating_brokers(self) -> None:
        """Add the brokers that create topics to `addresses`, so that they receive heartbeats.

        A consumer can then subscribe to a topic that does not exist yet. **Raises** ClientClosed.
        """
        await self.try_refresh(DEFAULT_TOPIC, None)

    async def poll(self, topic: str) -> TopicRoute:
        """Look up a route that has not failed, and so casts no doubt on the name server."""
        return await self._newer_route(topic, self._routes.get(topic), publish=False)

    async def _newer_route(
        self, topic: str, stale_route: TopicRoute | None, publish: bool
    ) -> TopicRoute:
        while True:
            cached_route = self._routes.get(topic)
            if (
                cached_route is not None
                and cached_route is not stale_route
                and (publish or not cached_route.inherited)
            ):
                return cached_route
            lookup = self._lookups.get(topic)
            if lookup is None:
                return await self._look_up(topic, publish)
            await lookup.done.wait()
            if isinstance(lookup.failure, AUTH_ERRORS):
                raise lookup.failure
            if lookup.failure is not None:
                raise NoRoute(topic, str(lookup.failure))

    async def _look_up(self, topic: str, publish: bool) -> TopicRoute:
        lookup = self._lookups[topic] = _Lookup()
        try:
            route = await self._find(topic, publish)
            if (old_route := self._routes.get(topic)) is not None:
                self._route_counts.subtract(old_route.addresses)
            self._route_counts.update(route.addresses)
            self._route_counts = +self._route_counts
            self._routes[topic] = route
            if self.on_keys_moved and (old_route and old_route.key_queues) != route.key_queues:
                self.on_keys_moved(route)
            return route
        except ClientError as error:
            lookup.failure = error
            raise
        finally:
            del self._lookups[topic]
            lookup.done.set()
            del (
                lookup
            )  # A reference cycle with its failure would keep the caller's variables alive.

    async def _find(self, topic: str, publish: bool) -> TopicRoute:
        route = await self._query(topic)
        if route is not None:
            return route
        cached_route = self._routes.get(topic)
        if cached_route is not None and not cached_route.inherited:
            return cached_route
        if publish:
            template = await self._query(DEFAULT_TOPIC)
            if template is not None:
                # A restarted name server may have received both topics since the first query.
                return await self._query(topic) or inherit(topic, template)
            raise NoRoute(
                topic,
                "the topic does not exist, and no broker creates topics automatically "
                f"({DEFAULT_TOPIC} has no route)",
            )
        raise NoRoute(topic, "the topic does not exist")

    async def exists(self, topic: str) -> bool:
        """Check whether a name server has a route for *topic*. See `get` for the errors."""
        return await self._query(topic) is not None

    async def listed_groups(self, topic: str) -> set[str]:
        """Return the broker groups in the queue list of *topic*. See `get` for the errors."""
        route = await self._query(topic)
        return {queue.broker for queue in route.key_queues} if route else set()

    async def broker_groups(self) -> tuple[BrokerData, ...]:
        """Return all broker groups. See `get` for the errors."""
        body = await self._ask(GetClusterInfo())
        try:
            return tuple(decode_body(ClusterInfo, body).broker_addr_table.values())
        except ValueError as error:
            raise NoRoute("", str(error)) from error

    async def all_brokers(self) -> tuple[str, ...]:
        """Return the routable addresses of all broker groups. See `get` for the errors."""
        return tuple(
            address
            for group in await self.broker_groups()
            for _, address in sorted(group.broker_addrs.items())
        )

    async def is_stable(self, address: str) -> bool:
        """Check whether *address* is a broker group's stable address. See `get` for the errors."""
        cached_groups = (
            group for route in self._routes.values() for group in route.groups.values()
        )
        if any(address in group.addresses and len(group.addresses) > 1 for group in cached_groups):
            return False
        return any(
            group.member_addrs is not None and address in group.broker_addrs.values()
            for group in await self.broker_groups()
        )

    async def _query(self, topic: str) -> TopicRoute | None:
        """Return the route, or None if no name server that responds has one."""
        try:
            request = GetRoute(topic=topic, accept_standard_json_only=True, ledger_traits=True)
            return parse_route(topic, await self._ask(request))
        except ValueError as error:
            raise NoRoute(topic, str(error)) from error
        except ResponseError as error:
            if error.code == ResponseCode.TOPIC_NOT_EXIST:
                return None
            raise

    async def _ask(self, request: Request[None], *, compare: bool = False) -> bytes:
        """Query the name servers, and wait briefly for one that is loading its users."""

        async def send(address: str) -> Reply[None]:
            connection = await self._pool.get(address)
            return await connection.call(request, timeout_s=LOOKUP_TIMEOUT_S)

        while_loading = Retries(
            ResponseError,
            when=lambda error: error.code == ResponseCode.SERVICE_NOT_AVAILABLE,
            for_s=LOOKUP_TIMEOUT_S,
            pause_s=FIRST_PAUSE_S,
        )
        try:
            reply = await while_loading.run(
                lambda: self._queries.query(self._name_servers, request, send, compare=compare)
            )
        except (Unreachable, CallTimedOut, ConnectionLost) as error:
            age_max_s = SHARED_AGE_MAX_S if isinstance(request, GetRoute) else inf
            shared_body = self._shared.response(request, age_max_s)
            if shared_body is None or isinstance(error, AUTH_ERRORS):
                raise
            return shared_body
        self._shared.record(request, reply.body)
        return reply.body

    async def _compare_name_servers(self) -> None:
        """Leave a name server that has missed a new leader. One topic per set of groups will do."""
        self._is_doubted = False
        topics = {frozenset(route.groups): topic for topic, route in self._routes.items()}
        for topic in topics.values():
            with suppress(ClientError):
                await self._ask(GetRoute(topic=topic, accept_standard_json_only=True), compare=True)

    async def run(self) -> None:
        """Refresh all cached routes periodically until the client closes."""
        while True:
            if len(self._name_servers) == 1:
                await anyio.sleep(REFRESH_INTERVAL_S)
            else:
                for remaining in reversed(range(COMPARISONS_PER_REFRESH)):
                    await anyio.sleep(REFRESH_INTERVAL_S / COMPARISONS_PER_REFRESH)
                    if self._is_doubted or not remaining:
                        await self._compare_name_servers()
            for topic, route in list(self._routes.items()):
                try:
                    await self.refresh(topic, route, publish=route.inherited)
                except ClientClosed:
                    return
                except ClientError as error:
                    logger.warning("could not refresh the route for topic %r: %s", topic, error)
            self._is_doubted = False
