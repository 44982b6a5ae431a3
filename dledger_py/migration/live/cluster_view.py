"""The operator's request, and a view of the two broker groups and the name servers."""

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Final, Literal

from attrs import evolve, frozen

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.admin import Admin
from dledger_py.admin.access.plain_acl import PlainAcl
from dledger_py.admin.definitions.broker_group import BrokerGroup, read_broker_group
from dledger_py.admin.requests.addresses import expand_names
from dledger_py.admin.requests.requester import (
    ask,
    ask_for,
    ask_for_optional,
    leader_of,
    map_concurrently,
)
from dledger_py.admin.wording import listing
from dledger_py.client.errors import ResponseError
from dledger_py.migration.errors import MigrationRefused
from dledger_py.remoting.commands.access import GetUserTable
from dledger_py.remoting.commands.operations import GetBrokerRuntime
from dledger_py.remoting.commands.route_requests import GetClusterInfo, GetRoute
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo, TopicRoute
from dledger_py.remoting.commands.routing import GetSettings
from dledger_py.remoting.commands.statistics import KeyValueTable
from dledger_py.remoting.commands.topic_permissions import PERM_READ, PERM_WRITE
from dledger_py.remoting.wire.codes import ResponseCode

ORDER_NAMESPACE: Final = "ORDER_TOPIC_CONFIG"
"""The name servers' table of `orderTopicConf` entries, such as `broker-a:4;broker-b:4`."""


@frozen(kw_only=True)
class UserOptions:
    """What the operator knows about access control, and the servers cannot report."""

    keys: ClusterKeys | None = None
    """The cluster key of our brokers, which signs requests to them and decrypts users' secrets."""
    plain_acls: tuple[PlainAcl, ...] = ()
    """The files of whichever group uses ACL 1.0."""
    policies: Literal["enforced", "ignored"] | None = None
    """Whether the policies of a source that does not enforce them itself should apply."""
    clients_sign: bool = False
    """Whether it is certain that no client depends on a whitelist or on unsigned access."""
    accepted: frozenset[str] = frozenset()
    """The users whose rights may differ on the target."""


@frozen(kw_only=True)
class Migration:
    """A migration between two broker groups, with the operator's options."""

    admin: Admin
    source: str
    target: str
    settle_s: float
    """The time that clients need to notice a changed route and to rebalance."""
    ordered: frozenset[str] = frozenset()
    unordered: frozenset[str] = frozenset()
    abandoned: frozenset[str] = frozenset()
    """The topics and consumer groups whose remaining messages may be lost."""
    users: UserOptions = UserOptions()

    def reversed(self) -> Migration:
        return evolve(self, source=self.target, target=self.source)

    async def read_group(self, group: BrokerData) -> BrokerGroup:
        """Read the state of a registered broker group."""
        address = leader_of(group)
        return await read_broker_group(await self._admin_for(address), group.broker_name, address)

    async def _admin_for(self, address: str) -> Admin:
        """Sign with the cluster key for a broker that accepts it. A new group has no users yet."""
        admin, keys = self.admin, self.users.keys
        if keys is None:
            return admin
        with suppress(ResponseError):
            runtime = await ask_for(admin, address, GetBrokerRuntime(), KeyValueTable)
            if "dledgerVersion" not in runtime.table:
                return admin
        as_server = evolve(admin, access_key=SERVER_USER, secret_key=keys.server_secrets[0])
        with suppress(ResponseError):
            await ask(as_server, address, GetUserTable())
            return as_server
        return admin


@frozen(kw_only=True)
class ClusterView:
    """The state of the cluster at one moment."""

    migration: Migration
    source: BrokerGroup
    target: BrokerGroup
    registered: Mapping[str, BrokerData]
    order_entries: Mapping[str, Mapping[str, str]]
    """The `orderTopicConf` entries, keyed by name server address and topic."""

    def unmoved_topics(self) -> list[str]:
        """Return the topics for which producers are still directed to the source."""
        source = self.source
        listed = {
            topic
            for entries in self.order_entries.values()
            for topic, entry in entries.items()
            if source.name in parse_order_entry(entry)
        }
        return [topic for topic in source.topics if source.is_writable(topic) or topic in listed]

    def unprepared_topics(self) -> list[str]:
        """Return the source's topics that the target lacks or hides from consumers."""
        return [
            topic
            for topic, config in self.source.topics.items()
            if (copy := self.target.all_topics.get(topic)) is None
            or config.perm & PERM_READ & ~copy.perm
        ]

    async def routes(self, topic: str) -> list[TopicRoute]:
        """Return the topic's route from each name server."""
        admin, request, routes = self.migration.admin, GetRoute(topic=topic), []
        none_code = ResponseCode.TOPIC_NOT_EXIST
        for address in self.order_entries:
            route = await ask_for_optional(admin, address, request, TopicRoute, none_code)
            routes.append(route or TopicRoute())
        return routes


async def read_cluster(migration: Migration) -> ClusterView:
    """Read the state of both broker groups and of all name servers.

    **Raises** MigrationRefused if a name server does not list both groups, or if an option names
    something that does not exist.
    """
    admin = migration.admin
    order_entries = {}
    for address in await expand_names(admin.name_servers):
        info = await ask_for(admin, address, GetClusterInfo(), ClusterInfo)
        registered = info.broker_addr_table
        for name in (migration.source, migration.target):
            if name not in registered:
                raise MigrationRefused(
                    f"broker group {name!r} is not registered with the name server {address} "
                    f"(registered groups: {listing(sorted(registered)) or 'none'}); both groups "
                    "must be running and must register with all name servers"
                )
        order_entries[address] = await _order_entries(admin, address)
    source, target = await map_concurrently(
        (registered[migration.source], registered[migration.target]), migration.read_group
    )
    topics = {*source.all_topics, *target.all_topics}
    _check_names("topic", migration.ordered | migration.unordered, topics)
    readers = {group for groups in source.offsets.values() for group in groups}
    names = {*topics, *readers, *source.groups, *target.groups}
    _check_names("topic or consumer group", migration.abandoned, names)
    return ClusterView(
        migration=migration,
        source=source,
        target=target,
        registered=registered,
        order_entries=order_entries,
    )


def offers_writes(route: TopicRoute, broker_group: str) -> bool:
    """Check whether a route contains writable queues of the broker group."""
    return any(
        queues.broker_name == broker_group and queues.perm & PERM_WRITE and queues.write_queue_nums
        for queues in route.queue_datas
    )


def parse_order_entry(entry: str) -> dict[str, str]:
    """Return the queue counts of an `orderTopicConf` entry, keyed by broker group."""
    parts = (part.partition(":") for part in entry.split(";") if part)
    return {name: count for name, _, count in parts}


def _check_names(kind: str, names: frozenset[str], existing: Collection[str]) -> None:
    if unknown := sorted(names.difference(existing)):
        raise MigrationRefused(f"neither broker group has a {kind} named {listing(unknown)}")


async def _order_entries(admin: Admin, address: str) -> Mapping[str, str]:
    request, none_code = GetSettings(namespace=ORDER_NAMESPACE), ResponseCode.QUERY_NOT_FOUND
    entries = await ask_for_optional(admin, address, request, KeyValueTable, none_code)
    return entries.table if entries else {}
