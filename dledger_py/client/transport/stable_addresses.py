"""Maintains connections to stable addresses so that brokers can send requests to the client.

Without a stable address, a client is connected to every member, so a new leader can immediately
send it replies and transaction checks. With a stable address (one load-balanced address for the
whole broker group), the client has only one connection. This module reopens that connection when it
closes, and has the pool probe it even if no call is pending. It does the same for all the
connections of a client that expects checks or replies, since no long poll reveals a dead one.

If a route lists only one address for a broker group, the route does not say whether that address is
stable. The client queries a name server once to find out. No query is needed for groups with
several addresses.

See also: `heartbeats`, which sends a heartbeat on each new connection.
"""

import logging
import random
from contextlib import suppress
from typing import Final

import anyio

from dledger_py.client.errors import ClientClosed, ClientError, ConnectionLost
from dledger_py.client.transport import retry
from dledger_py.client.transport.heartbeats import Heartbeats
from dledger_py.client.transport.pool import Pool
from dledger_py.client.transport.routes import REFRESH_INTERVAL_S, RouteCache
from dledger_py.client.transport.tasks import Starter
from dledger_py.retries import Retries

logger = logging.getLogger(__name__)

CHECK_INTERVAL_S: Final = 2.0
"""How often to check whether a connection is still needed. One that lasts this long has worked."""


class StableConnections:
    """Maintains one client's connections to stable addresses."""

    def __init__(
        self, tasks: Starter, pool: Pool, routes: RouteCache, membership: Heartbeats
    ) -> None:
        self._tasks = tasks
        self._pool = pool
        self._routes = routes
        self._membership = membership
        self._kept_addresses: set[str] = set()
        self._direct_addresses: set[str] = set()
        membership.on_heartbeat = self._examine

    def _examine(self, address: str) -> None:
        membership = self._membership
        if address in self._direct_addresses and not membership.targets_all_brokers:
            return
        if address not in self._kept_addresses and membership.expects_requests_from(address):
            self._kept_addresses.add(address)
            self._tasks.start_soon(self._keep_connected, address, name=f"keep {address} connected")

    async def _keep_connected(self, address: str) -> None:
        with suppress(ClientClosed):
            if self._membership.targets_all_brokers or await self._is_stable(address):
                await self._reconnect_while_needed(address)
                if (connection := self._pool.get_if_open(address)) is not None:
                    connection.expects_requests = False
            else:
                self._direct_addresses.add(address)
            self._kept_addresses.discard(address)

    async def _is_stable(self, address: str) -> bool:
        def is_retried(error: ClientError) -> bool:
            logger.debug("could not get the list of brokers from a name server: %s", error)
            return not isinstance(error, ClientClosed)

        retries = Retries(ClientError, when=is_retried, pause_s=REFRESH_INTERVAL_S)
        return await retries.run(lambda: self._routes.is_stable(address))

    async def _reconnect_while_needed(self, address: str) -> None:
        failures = 0
        while self._membership.expects_requests_from(address):
            try:
                connection = await self._pool.get(address)
                connection.expects_requests = True
                with anyio.move_on_after(CHECK_INTERVAL_S):
                    await connection.wait_closed()
                    raise ConnectionLost(f"the connection to {address} has closed")
                failures = 0
            except ClientClosed:
                raise
            except ClientError as error:
                failures += 1
                logger.debug("reconnecting to %s: %s", address, error)
                if failures > 1:  # The first retry is immediate, as a reply may be waiting.
                    await anyio.sleep(retry.consumer_pause_s(error, failures, random.random()))
