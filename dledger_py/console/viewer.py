"""One user's view of the cluster.

Invariants:
- Each request is signed with this user's keys. Viewers do not share connections, responses or
  samples.
- Before showing stored samples, a page repeats the original request to confirm that the user still
  has permission.
"""

import secrets
import ssl
import time
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from math import inf
from typing import Any, Final, cast

import trio
from attrs import evolve

from dledger_py.admin import Admin, Event, NameServerState
from dledger_py.admin.health.health import evaluate_health
from dledger_py.admin.health.site_health import read_sites
from dledger_py.admin.requests.missing_groups import partial_results, report_missing
from dledger_py.admin.requests.requester import ask
from dledger_py.client import Client, connect
from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import AccessDenied, ClientError
from dledger_py.client.transport.pool import Pool
from dledger_py.console.cluster_status import ClusterStatus
from dledger_py.console.connections import ConsoleConnections, Reader
from dledger_py.console.history import RETENTION_S, SAMPLE_INTERVAL_S, History
from dledger_py.console.submissions import Submissions
from dledger_py.console.summaries import group_summary
from dledger_py.console.timeline import Timeline
from dledger_py.remoting.commands.capabilities import GetFeatureLevel

STATUS_TIMEOUT_S: Final = 1.0  # After this timeout, a server is marked as unresponsive.
STATUS_CACHE_S: Final = 1.0
EVENTS_CACHE_S: Final = 4.0  # This is less than the interval between samples.
READ_TIMEOUT_S: Final = 5.0
CHANGE_TIMEOUT_S: Final = 15.0

ANONYMOUS: Final = Credentials("console-guest", secrets.token_urlsafe())
"""The credentials for users who have not signed in. They are not valid in any cluster.

Without these placeholders, the client would read credentials from the environment, and every
visitor would act with those credentials.
"""


class Viewer:
    """One user's connections, cached responses and samples. Its tasks run in *nursery*."""

    def __init__(
        self,
        nursery: trio.Nursery,
        name_servers: str,
        tls: ssl.SSLContext | None,
        credentials: Credentials,
    ) -> None:
        self.user = None if credentials is ANONYMOUS else credentials.access_key
        self._security: dict[str, Any] = {
            "access_key": credentials.access_key,
            "secret_key": credentials.secret_key,
            "tls": tls or False,
        }
        self._pool = Pool(nursery, credentials=credentials, tls=tls)
        connections = ConsoleConnections(self._pool, nursery)
        self.reader = Reader(
            name_servers,
            READ_TIMEOUT_S,
            connections=connections,
            unpooled=Admin(name_servers, STATUS_TIMEOUT_S, **self._security),
            **self._security,
        )
        self.short_timeout_reader = evolve(self.reader, timeout_s=STATUS_TIMEOUT_S)
        self.admin = Admin(name_servers, CHANGE_TIMEOUT_S, **self._security)
        self.history = History()
        self.submissions = Submissions()
        self.last_request_s = -inf
        """The time of the user's last page request."""
        self._responses: dict[str, tuple[float, Hashable, object, Mapping[str, str]]] = {}
        self._last_name_servers: tuple[NameServerState, ...] = ()
        self._sampling_scope = trio.CancelScope()
        nursery.start_soon(self._sample)

    def close(self) -> None:
        self._sampling_scope.cancel()

    def open_client(self) -> AbstractAsyncContextManager[Client]:
        return connect(self.admin.name_servers, timeout_s=CHANGE_TIMEOUT_S, **self._security)

    async def is_authenticated(self) -> bool:
        """Check whether a name server and a broker accept the user's keys.

        **Raises** ClientError if that cannot be determined.
        """
        if len(self.reader.name_servers) > 1:  # Mark those of a lost site now, and all together.
            await self.short_timeout_reader.name_server_states()
        try:
            info = await self.reader.cluster_routes()
            groups = (*info.broker_addr_table.values(), *(info.standby_groups or {}).values())
            for address in (member for group in groups for member in group.broker_addrs.values()):
                try:
                    await ask(self.short_timeout_reader, address, GetFeatureLevel())
                    break
                except ClientError as error:
                    if not error.retryable:
                        raise
        except AccessDenied:
            return False
        return True

    async def get_cached[T](
        self,
        name: str,
        age_s_max: float,
        fetch: Callable[[], Awaitable[T]],
        version: Hashable = None,
    ) -> T:
        """Return the cached response for this name and *version*, refreshing it if it is stale."""
        at_s, known_version, response, missing = self._responses.get(name, (-inf, None, None, {}))
        if trio.current_time() - at_s > age_s_max or known_version != version:
            self._responses.pop(name, None)
            with partial_results() as missing:
                response = await fetch()
            self._responses[name] = trio.current_time(), version, response, missing
        report_missing(missing)
        return cast(T, response)

    def clear_cache(self) -> None:
        self._responses.clear()

    async def cluster_status(self) -> ClusterStatus:
        """Return the cluster status. Unresponsive servers are reported as health findings.

        **Raises** AccessDenied if the user is not permitted to see the status.
        """
        return await self.get_cached("cluster_status", STATUS_CACHE_S, self._query_status)

    async def events(self, cluster_status: ClusterStatus) -> Sequence[Event] | None:
        """Return the members' events and add them to the timelines, or return None on failure.

        They are cached until the leader or a member's state changes.
        """
        version = tuple(
            (group.leader, group.term, group.voters_ready) for group in cluster_status.health.groups
        )
        try:
            events = await self.get_cached(
                "events", EVENTS_CACHE_S, self.short_timeout_reader.events, version
            )
        except ClientError:
            return None  # The cluster status already shows the reason.
        for group in cluster_status.groups:
            own = (event for event in events if event.broker_name == group.name)
            timeline = self.history.timelines.setdefault(group.name, Timeline())
            timeline.update(own, group.members, time.time() * 1000)
        return events

    async def _query_status(self) -> ClusterStatus:
        name_servers = await self.short_timeout_reader.name_server_states()
        if any(server.info for server in name_servers):
            self._last_name_servers = name_servers
            responsive_first = sorted(name_servers, key=lambda server: server.info is None)
            self.admin = evolve(
                self.admin, name_servers=[server.address for server in responsive_first]
            )
        else:  # Query the members at their last known addresses.
            for state in name_servers:
                if isinstance(state.error, AccessDenied):
                    raise state.error
        members = (
            await self.short_timeout_reader.members_known_to(self._last_name_servers)
            if self._last_name_servers
            else ()
        )
        stable_states = await self.short_timeout_reader.stable_address_states(
            self._last_name_servers, members
        )
        sites = await read_sites(self.short_timeout_reader, name_servers, members, stable_states)
        cluster_status = ClusterStatus.of(
            evaluate_health(name_servers, members, stable=stable_states, sites=sites), members
        )
        if any(member.failure is None for member in members):
            now_s = trio.current_time()
            self.history.stored.add(
                now_s, sum(group.stored_per_s for group in cluster_status.groups)
            )
            self.history.delivered.add(
                now_s, sum(group.delivered_per_s for group in cluster_status.groups)
            )
        return cluster_status

    async def _sample(self) -> None:
        with self._sampling_scope:
            while True:
                await trio.sleep(SAMPLE_INTERVAL_S)
                if trio.current_time() - self.last_request_s < RETENTION_S:
                    await self._sample_once()
        await self._pool.close()

    async def _sample_once(self) -> None:
        # If there is no cached status, the last request was denied.
        if "cluster_status" in self._responses:
            with suppress(ClientError), partial_results():
                age_s_max = SAMPLE_INTERVAL_S / 2
                status = await self.get_cached("cluster_status", age_s_max, self._query_status)
                await self.events(status)
        for group, lags in list(self.history.lags.items()):
            try:
                summary = await group_summary(self.reader, group)
            except AccessDenied:
                self.history.lags.pop(group, None)
            except ClientError:
                continue  # This leaves a gap in the chart.
            else:
                lags.add(trio.current_time(), summary)
