"""The cluster as one user may see it.

Invariants:
- Each request is signed with this user's keys. Viewers share no connection, answer or sample.
- A page shows samples only after the cluster has answered the same question again.
"""

import secrets
import ssl
from collections.abc import Awaitable, Callable, Hashable
from contextlib import AbstractAsyncContextManager, suppress
from math import inf
from typing import Any, Final, TypeVar, cast

import trio
from attrs import evolve

from dledger_py.admin import Admin, NameServerState
from dledger_py.admin.health import judge
from dledger_py.client import Client, connect
from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import AccessDenied, ClientError
from dledger_py.client.transport.pool import Pool
from dledger_py.console.cluster_status import ClusterStatus
from dledger_py.console.connections import ConsoleConnections, Reader
from dledger_py.console.history import KEPT_S, SAMPLE_S, History
from dledger_py.remoting.commands.operations import GetFeatureLevel

T = TypeVar("T")

SURVEY_TIMEOUT_S: Final = 1.0  # a page waits so long, once, for a server that hangs
SURVEY_REUSED_S: Final = 1.0
READ_TIMEOUT_S: Final = 5.0
CHANGE_TIMEOUT_S: Final = 15.0

ANONYMOUS: Final = Credentials("console-guest", secrets.token_urlsafe())
"""The keys of people who have not signed in; no cluster knows them. Without keys, the client would
take those of the environment, and lend them to every visitor."""


class Viewer:
    """One user's connections, recent answers and samples. Its tasks run in *nursery*."""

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
            name_servers, READ_TIMEOUT_S, connections=connections, **self._security
        )
        self.impatient_reader = evolve(self.reader, timeout_s=SURVEY_TIMEOUT_S)
        self.admin = Admin(name_servers, CHANGE_TIMEOUT_S, **self._security)
        self.history = History()
        self.seen_s = -inf
        """When the user last asked for a page."""
        self._answers: dict[str, tuple[float, Hashable, object]] = {}
        self._known: tuple[NameServerState, ...] = ()
        self._sampling = trio.CancelScope()
        nursery.start_soon(self._sample)

    def close(self) -> None:
        self._sampling.cancel()

    def open_client(self) -> AbstractAsyncContextManager[Client]:
        return connect(self.admin.name_servers, timeout_s=CHANGE_TIMEOUT_S, **self._security)

    async def is_admitted(self) -> bool:
        """Whether a name server and a broker accept the keys. **Raises** ClientError."""
        try:
            groups = (await self.reader.cluster_routes()).broker_addr_table.values()
            for address in (each for group in groups for each in group.broker_addrs.values()):
                try:
                    await self.impatient_reader.ask(address, GetFeatureLevel())
                    break
                except ClientError as error:
                    if not error.retryable:
                        raise
        except AccessDenied:
            return False
        return True

    async def recent(
        self, name: str, age_s_max: float, ask: Callable[[], Awaitable[T]], version: Hashable = None
    ) -> T:
        """The last answer with this name and *version* if it is young enough, or a new one."""
        at_s, known_version, answer = self._answers.get(name, (-inf, None, None))
        if trio.current_time() - at_s > age_s_max or known_version != version:
            self._answers.pop(name, None)
            answer = await ask()
            self._answers[name] = trio.current_time(), version, answer
        return cast(T, answer)

    def forget_answers(self) -> None:
        self._answers.clear()

    async def survey(self) -> ClusterStatus:
        """**Raises** AccessDenied; servers that do not answer are part of the result."""
        return await self.recent("survey", SURVEY_REUSED_S, self._survey)

    async def _survey(self) -> ClusterStatus:
        name_servers = await self.impatient_reader.name_server_states()
        if any(each.info for each in name_servers):
            self._known = name_servers
            answering_first = sorted(name_servers, key=lambda each: each.info is None)
            self.admin = evolve(self.admin, name_servers=[each.address for each in answering_first])
        else:  # the members are asked where they were last
            for each in name_servers:
                if isinstance(each.error, AccessDenied):
                    raise each.error
        members = await self.impatient_reader.members_known_to(self._known) if self._known else ()
        stable = await self.impatient_reader.stable_address_states(self._known, members)
        survey = ClusterStatus.of(judge(name_servers, members, stable=stable), members)
        if any(each.failure is None for each in members):
            now_s = trio.current_time()
            self.history.stored.add(now_s, sum(each.stored_per_s for each in survey.groups))
            self.history.delivered.add(now_s, sum(each.delivered_per_s for each in survey.groups))
        return survey

    async def _sample(self) -> None:
        with self._sampling:
            while True:
                await trio.sleep(SAMPLE_S)
                if trio.current_time() - self.seen_s < KEPT_S:
                    await self._sample_once()
        await self._pool.close()

    async def _sample_once(self) -> None:
        if "survey" in self._answers:  # else it was refused
            with suppress(ClientError):
                await self.recent("survey", SAMPLE_S / 2, self._survey)
        for group, lags in list(self.history.lags.items()):
            try:
                progress = await self.reader.consumer_progress(group)
            except AccessDenied:
                self.history.lags.pop(group, None)
            except ClientError:
                continue  # a gap in the chart
            else:
                lags.add(trio.current_time(), progress)
