"""Keeps a copy of the users and permissions of every broker group.

Invariants: the proxy enforces access control if its own settings or any broker group require it.
Clients therefore cannot bypass access control through a proxy that has the cluster key but a more
lenient mode. The proxy serves calls only after it has learned whether to enforce access control.
"""

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import msgspec
import structlog
import trio
from attrs import evolve, frozen

from dledger_py.access.accounts import Account, Accounts
from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.refusals import Refusals
from dledger_py.access.settings import AccessSettings
from dledger_py.access.users import User, Users
from dledger_py.proxy.brokers import Brokers
from dledger_py.proxy.name_servers import NameServers
from dledger_py.proxy.statuses import ProxyError, Transient
from dledger_py.remoting.commands.access import GetUserTable, UserTableReply

log = structlog.get_logger()

REFRESH_INTERVAL_S: Final = 1.0
LOAD_TIMEOUT_S: Final = 2.5
"""How long a call waits for the initial load. This is below the clients' 3 s timeout."""


@frozen
class _Table:
    header: UserTableReply
    accounts: Accounts


class UserTables:
    """The proxy's copy of each broker group's users."""

    def __init__(
        self,
        settings: AccessSettings,
        keys: ClusterKeys,
        name_servers: NameServers,
        brokers: Brokers,
    ) -> None:
        self.keys = keys
        self.enforces = settings.enforces
        self.refusals = Refusals(time.monotonic_ns)
        self._settings = settings
        self._name_servers = name_servers
        self._brokers = brokers
        self._tables: dict[str, _Table] = {}
        self._failing_brokers: set[str] = set()
        self._loaded = trio.Event()

    def use_keys(self, keys: ClusterKeys) -> None:
        self.keys = keys
        for name, table in self._tables.items():
            self._tables[name] = _Table(table.header, evolve(table.accounts, keys=keys))

    def find(self, name: str, broker: str | None = None) -> Iterator[Account]:
        """Yield the user's account in the given broker group, or in every broker group."""
        for group, table in self._tables.items():
            if broker in (None, group):
                yield from table.accounts.find(name)

    def is_open(self, broker: str) -> bool:
        """Check whether the broker group is known to serve all clients without access control."""
        return not self.enforces and broker in self._tables

    @property
    def is_loaded(self) -> bool:
        return self._loaded.is_set()

    @property
    def checks(self) -> bool:
        """Whether a call without permission is rejected or at least logged."""
        return self.enforces or self._settings.mode == "permissive"

    def log_refusal(self, user: str, source: str, reason: str) -> None:
        if self.checks:
            self.refusals.log(
                user=user, source=source, code="gRPC", reason=reason, enforced=self.enforces
            )

    async def wait_loaded(self) -> None:
        """Wait until the users have been loaded for the first time.

        **Raises** Transient if that takes longer than `LOAD_TIMEOUT_S`.
        """
        if not self._loaded.is_set():
            with trio.move_on_after(LOAD_TIMEOUT_S):
                return await self._loaded.wait()
            raise Transient("the proxy is still loading user accounts and policies")

    async def run(self) -> None:
        """Keep the copies up to date until cancelled."""
        while True:
            with suppress(Transient):
                await self.refresh()
            await trio.sleep(REFRESH_INTERVAL_S)

    async def refresh(self) -> None:
        """Reload the users of all broker groups.

        If a group does not respond, its cached users are kept for as long as the name server lists
        the group.

        **Raises** Transient if the broker groups cannot be listed.
        """
        names = await self._name_servers.group_names()
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(self._load, name)
        self._tables = {name: table for name, table in self._tables.items() if name in names}
        if self._tables:
            modes = (table.header.enforces for table in self._tables.values())
            self.enforces = self._settings.enforces or any(modes)
            self._loaded.set()

    async def _load(self, broker: str) -> None:
        cached_table = self._tables.get(broker)
        request = GetUserTable(
            digest=cached_table.header.digest if cached_table else "",
            key_fingerprint=self.keys.fingerprint,
        )
        try:
            reply = await self._brokers.call(self._brokers.as_server(), broker, request)
        except ProxyError as error:
            if broker not in self._failing_brokers:
                self._failing_brokers.add(broker)
                log.warning("proxy.users_not_loaded", broker=broker, reason=str(error))
            return
        self._failing_brokers.discard(broker)
        header = reply.header
        if cached_table and header.version < cached_table.header.version and not header.leads:
            return  # A lagging follower's table could restore deleted users.
        if cached_table and header.digest == cached_table.header.digest:
            accounts = cached_table.accounts
            if accounts.keys is not self.keys:  # They have changed during the request.
                accounts = evolve(accounts, keys=self.keys)
        else:
            accounts = Accounts(Users(), header.cluster_name, self.keys)
            for user in msgspec.json.decode(reply.body, type=list[User]):
                accounts.users.put(user)
        self.enforces |= header.enforces
        self._tables[broker] = _Table(header, accounts)
