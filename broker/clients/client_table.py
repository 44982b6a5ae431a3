"""Tracks the connected producers and consumers, as described by their heartbeats.

Clients send a heartbeat to every member of the broker group every 30 seconds. Every member
therefore knows all clients, and nothing has to be transferred to a new leader. (With a stable
address, the members share the heartbeats; see `sharing`.) A client is removed when it unregisters,
when its connection closes (Go clients never unregister), or when it has sent no heartbeat for two
minutes.

A consumer group's subscriptions come from the most recent heartbeat, whichever consumer sent it.
The `subscriptions` module keeps each consumer's own subscriptions, which apply if they differ.

Two clients can have the same id, for example in containers with the same address and process id.
Both are then assigned the same queues, and their messages are consumed twice. A client that has
reconnected also appears on two connections, but it sends no further heartbeats on the old one. The
table therefore reports a duplicate id only if both connections have carried a heartbeat since the
newer connection was opened.

Source: docs/internals/protocol/consuming.md; ConsumerManager.java, ProducerManager.java.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import Final

from attrs import define, field, frozen

from dledger_py.broker.clients.subscriptions import (
    Consumer,
    Disagreement,
    Subscriptions,
    normalise_expression,
)
from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.broker.state import names
from dledger_py.limits import ReachedLimits, Usage
from dledger_py.remoting.commands.heartbeats import (
    ConsumeFromWhere,
    ConsumerData,
    ConsumeType,
    HeartbeatData,
    MessageModel,
    SubscriptionData,
)
from dledger_py.remoting.router import Connection

HEARTBEAT_TIMEOUT_MS: Final = 120_000  # As in RocketMQ. This is four heartbeat intervals.
RECONNECT_GRACE_MS: Final = 40_000
"""How long to wait for a client that lost its connection. Its next heartbeat is due within 30 s."""
CLIENTS_MAX: Final = 100_000
"""The maximum number of clients per member. It bounds memory use if a client uses many ids."""
SUBSCRIPTION_BYTES_MAX: Final = 64 * 1024 * 1024
"""The memory limit for subscriptions. It is enough for 100,000 groups with one topic each."""
DISCONNECTED_BYTES_MAX: Final = SUBSCRIPTION_BYTES_MAX // 4
"""The memory limit for subscriptions that are retained after a group's last consumer disconnects.
"""

OVERLAP_MS: Final = 1_000
"""Two connections with the same client id must overlap this long to count as a conflict.

A heartbeat must arrive on each connection at least this long after the other one was opened. The
margin is needed because the broker may still read a last heartbeat shortly after the client has
abandoned the connection.
"""

CLOSE_CALLBACK_KEY: Final = "client table watches"
"""The connection attribute that is set once the client table has registered its close callback."""

_TAG_BYTES: Final = 100  # Memory per tag: a string, its hash, and references to them.
_SUBSCRIPTION_BYTES: Final = 600  # Memory per subscription, excluding its tags and characters.


@define(eq=False)
class ConnectedClient:
    """A client, as described by its latest heartbeat. `heartbeat_ms` is a monotonic time."""

    client_id: str
    connection: Connection
    language: str
    version: int
    heartbeat_ms: int
    owner: str
    """The user or host whose share of the table the client uses."""
    behind_proxy: tuple[str, int] | None = None
    """The client's own host and port, if the connection belongs to a proxy."""
    is_remote: bool = False
    """Whether the client is connected to another member rather than to this one."""
    ignores_checks: bool = False
    """Whether a producer has declared that it cannot respond to transaction checks."""
    since_ms: int = field(init=False)
    """The time of the first heartbeat on this connection."""
    conflict_reported: bool = field(default=False, init=False)
    """Whether a duplicate id has already been logged for this client."""

    def __attrs_post_init__(self) -> None:
        self.since_ms = self.heartbeat_ms

    @property
    def address(self) -> str:
        """The client's host:port, as shown to operators."""
        host, port = self.behind_proxy or self.connection.remote[:2]
        return f"{host}:{port}"


@frozen(kw_only=True)
class ClientIdConflict:
    """A conflict between two clients in a consumer group that have the same id."""

    group: str
    client: ConnectedClient
    """The client that sent the current heartbeat."""
    other: ConnectedClient
    is_new: bool
    """True if the conflict has not been reported yet."""

    @property
    def remark(self) -> str:
        """The error message for the client."""
        return (
            f"client id {self.client.client_id!r} is taken: another client in group "
            f"{self.group!r}, at {self.other.address}, has the same id, so both receive every "
            "message. Give each client a unique id (instanceName in Java and Go)"
        )


@define
class HeartbeatChanges:
    """The result of a heartbeat."""

    changed: list[ConsumerGroup] = field(factory=list)
    """The consumer groups whose consumers or subscriptions changed."""
    id_conflicts: list[ClientIdConflict] = field(factory=list)
    mixed: list[ConsumerGroup] = field(factory=list)
    """The groups that have just come to have both broadcasting and clustering consumers."""
    limit_error: str = ""
    """The reason why part of the heartbeat was not recorded, or an empty string."""


@define(eq=False)
class ConsumerGroup:
    """The consumers in one group, and the group's settings from the latest heartbeat."""

    name: str
    consume_type: ConsumeType = ConsumeType.CONSUME_PASSIVELY
    message_model: MessageModel = MessageModel.CLUSTERING
    consume_from_where: ConsumeFromWhere = ConsumeFromWhere.CONSUME_FROM_LAST_OFFSET
    skips_history: bool = False
    clients: dict[str, ConnectedClient] = field(factory=dict)
    """The consumers by client id. If an id has several connections, the latest heartbeat wins."""
    subscriptions: dict[str, SubscriptionData] = field(factory=dict)
    consumer_subscriptions: Subscriptions = field(factory=Subscriptions)
    """The subscriptions of each individual consumer."""
    pulled: dict[tuple[str, int], int] = field(factory=dict)
    """The offset after the last delivered message, keyed by (topic, queue id)."""
    _others: dict[str, list[ConnectedClient]] = field(factory=dict)
    """The other open connections that have carried heartbeats, keyed by client id."""
    _bytes: int = 0
    owner: str = ""
    """The owner of the latest heartbeat, who is charged for the subscriptions."""
    counted_clients: Counter[str] = field(factory=Counter)
    """The connections per owner that the table has counted."""

    @property
    def disagreements(self) -> tuple[Disagreement, ...]:
        """The topics for which the consumers currently have different subscriptions."""
        return self.consumer_subscriptions.disagreements(self.name)

    @property
    def size(self) -> int:
        """The approximate memory used by the subscriptions, in bytes."""
        return self._bytes + self.consumer_subscriptions.size

    @property
    def is_mixed(self) -> bool:
        """Whether the group has both broadcasting and clustering consumers."""
        return self.consumer_subscriptions.is_mixed

    @property
    def broadcasting_ids(self) -> set[str]:
        """The ids in `clients` whose latest heartbeat was that of a broadcasting consumer."""
        return self.consumer_subscriptions.broadcasting_ids()

    @property
    def delivery_offsets(self) -> Mapping[tuple[str, int], int]:
        """`pulled`, unless all consumers broadcast, which puts no message in flight."""
        return self.pulled if self.consumer_subscriptions.clustering() else {}

    def consumes(self, topic: str) -> bool:
        """Check whether any consumer that shares the group's offsets lists a topic."""
        return self.message_model is MessageModel.CLUSTERING and (
            topic in self.subscriptions or self.consumer_subscriptions.includes(topic)
        )

    def subscribes_to(self, topic: str) -> bool:
        """Check whether the heartbeats make the group a reader of a topic (see `state.readers`)."""
        return (
            topic in self.subscriptions
            and self.message_model is MessageModel.CLUSTERING
            and not names.is_system_group(self.name)
        )

    def growth(self, consumer: Consumer, data: ConsumerData) -> int:
        """Return the most that a heartbeat would add to `size`."""
        growth = max(0, size_of(data.subscription_data_set) - self._bytes)
        return growth + self.consumer_subscriptions.growth(consumer)

    def clients_by_owner(self) -> Counter[str]:
        """Count the connections of each owner."""
        return Counter(
            client.owner for client in chain(self.clients.values(), *self._others.values())
        )

    def find_entry(self, client: ConnectedClient) -> ConnectedClient | None:
        """Return the existing entry for this client id and connection, if there is one."""
        current = self.clients.get(client.client_id)
        if current is not None and current.connection is client.connection:
            return current
        others = self._others.get(client.client_id, ())
        return next((other for other in others if other.connection is client.connection), None)

    def local_clients(self) -> Iterator[ConnectedClient]:
        """Yield the latest local connection of each client id."""
        for client_id, current in self.clients.items():
            connections = (current, *reversed(self._others.get(client_id, ())))
            yield from islice((client for client in connections if not client.is_remote), 1)

    def consumer_id_on(self, connection: Connection) -> str | None:
        """Return the id of the consumer that sends heartbeats on a connection, if there is one."""
        for client in self.clients.values():
            if client.connection is connection:
                return client.client_id
        others = (other for clients in self._others.values() for other in clients)
        return next((other.client_id for other in others if other.connection is connection), None)

    def sender_of(self, connection: Connection, address: str | None) -> Consumer | None:
        """Return the consumer that has sent a request, if its heartbeat has arrived.

        `address` is the client's own address if a proxy or a member has forwarded the request.
        """
        if address is None:
            client_id = self.consumer_id_on(connection)
        else:
            clients = self.clients.values()
            client_id = next((c.client_id for c in clients if c.address == address), None)
        return None if client_id is None else self.consumer_subscriptions.of(client_id)

    def make_current(self, client: ConnectedClient) -> bool:
        """Make `client` the current connection for its id. Return False if it already was."""
        client_id = client.client_id
        current = self.clients.get(client_id)
        self.clients[client_id] = client
        if current is client:
            return False
        others = [other for other in self._others.pop(client_id, ()) if other is not client]
        if current is not None and not current.connection.closed:
            others.append(current)
        if others:
            self._others[client_id] = others
        return True

    def conflicting_client(self, client: ConnectedClient) -> ConnectedClient | None:
        """Return another live client with the same id. Call this after a heartbeat from `client`.

        Connections to other members are ignored, because one client may connect to all members.
        """
        for other in self._others.get(client.client_id, ()):
            if client.is_remote or other.is_remote:
                continue
            overlap_ms = min(
                other.heartbeat_ms - client.since_ms, client.heartbeat_ms - other.since_ms
            )
            if overlap_ms >= OVERLAP_MS and not other.connection.closed:
                return other
        return None

    def remove(self, should_remove: Callable[[ConnectedClient], bool]) -> tuple[int, bool]:
        """Remove the matching connections.

        Return how many were removed, and whether any client id lost its last connection.
        """
        removed_count = 0
        for client_id, others in list(self._others.items()):
            remaining = [other for other in others if not should_remove(other)]
            removed_count += len(others) - len(remaining)
            if remaining:
                self._others[client_id] = remaining
            else:
                del self._others[client_id]
        removed_ids = [
            client_id for client_id, client in self.clients.items() if should_remove(client)
        ]
        client_left = False
        for client_id in removed_ids:
            client_left |= self._remove_current(client_id)
        return removed_count + len(removed_ids), client_left

    def unregister(self, client_id: str, connection: Connection | None) -> bool:
        """Remove a client, even if it unregisters on a different connection.

        Return False if the client is unknown.
        """
        others = self._others.get(client_id, ())
        if any(other.connection is connection for other in others):
            self.remove(
                lambda other: other.client_id == client_id and other.connection is connection
            )
            return True
        if client_id not in self.clients:
            return False
        self._remove_current(client_id)
        return True

    def _remove_current(self, client_id: str) -> bool:
        """Remove a client id's current connection, and return True if it was the last one."""
        del self.clients[client_id]
        others = self._others.pop(client_id, None)
        if not others:
            self.consumer_subscriptions.leave(client_id)
            return True
        self.clients[client_id] = others.pop()
        if others:
            self._others[client_id] = others
        return False

    def apply_heartbeat(self, client_id: str, consumer: Consumer, data: ConsumerData) -> bool:
        """Update the group from a heartbeat, and return True if its consumers must rebalance."""
        has_changed = self.consumer_subscriptions.record(client_id, consumer)
        if not self.consumer_subscriptions.describes_group(consumer):
            return has_changed
        self.consume_type = data.consume_type
        self.message_model = data.message_model
        self.consume_from_where = data.consume_from_where
        self.skips_history = bool(data.skips_history)
        old_subscriptions = self.subscriptions
        self.subscriptions = {
            item.topic: self._choose_subscription(old_subscriptions.get(item.topic), item)
            for item in data.subscription_data_set
        }
        self._bytes = size_of(self.subscriptions.values())
        return has_changed or _filters(self.subscriptions) != _filters(old_subscriptions)

    def _choose_subscription(
        self, old: SubscriptionData | None, new: SubscriptionData
    ) -> SubscriptionData:
        """Choose between the stored subscription and the one in a new heartbeat.

        Versions are timestamps from the clients' clocks. The subscription with the higher version
        wins only while some consumer still uses it. Otherwise, a subscription from a client with a
        fast clock could never be replaced.
        """
        if old is None or old.sub_version < new.sub_version:
            return new
        expression = normalise_expression(old.expression_type, old.sub_string)
        is_same = expression == normalise_expression(new.expression_type, new.sub_string)
        return old if is_same or self.consumer_subscriptions.has(old.topic, expression) else new


@frozen
class _DisconnectedGroup:
    """The retained subscriptions of a group whose consumers have all disconnected."""

    group: ConsumerGroup
    heartbeat_ms: int
    size_bytes: int


@define(eq=False)
class ClientTable:
    """The table of all clients known to this member."""

    _limits: ReachedLimits
    _consumers: dict[str, ConsumerGroup] = field(factory=dict)
    _producers: dict[str, dict[str, ConnectedClient]] = field(factory=dict)
    _producers_by_id: dict[str, dict[str, ConnectedClient]] = field(factory=dict)
    """The producers, keyed by client id and then by group. Replies are addressed by client id."""
    _consumer_names: IndexedDict[tuple[int, str], None] = field(factory=IndexedDict)
    _producer_names: IndexedDict[tuple[int, str], None] = field(factory=IndexedDict)
    """The producer groups that each connection has joined.

    An entry is removed when the connection closes or the group becomes empty.
    """
    _disconnected: dict[str, _DisconnectedGroup] = field(factory=dict)
    """The groups whose last consumer disconnected."""
    _disconnected_bytes: Usage[str] = field(factory=Usage)
    _clients: Usage[str] = field(factory=Usage)
    _bytes: Usage[str] = field(factory=Usage)
    _proxied_until_ms: int | None = None
    pulled_elsewhere: dict[str, dict[tuple[str, str, int], int]] = field(factory=dict)
    """Each other member's latest delivery offsets, by (consumer group, topic, queue id)."""

    # --- heartbeats ----------------------------------------------------------------------------

    def has_proxied_clients(self, now_ms: int) -> bool:
        """Check whether a proxy has sent a heartbeat for a client within the usual interval."""
        return self._proxied_until_ms is not None and now_ms < self._proxied_until_ms

    def beat(
        self, heartbeat: HeartbeatData, client: ConnectedClient, now_ms: int
    ) -> HeartbeatChanges:
        """Record a heartbeat.

        New clients and subscriptions are not recorded if they exceed their owner's share of
        `CLIENTS_MAX` or `SUBSCRIPTION_BYTES_MAX`.
        """
        if client.behind_proxy:
            self._proxied_until_ms = now_ms + RECONNECT_GRACE_MS
        changes = HeartbeatChanges()
        for data in heartbeat.consumer_data_set:
            group = self._consumers.get(data.group_name) or ConsumerGroup(data.group_name)
            existing_client = group.find_entry(client)
            consumer = Consumer.of(data, is_proxied=client.behind_proxy is not None)
            if error := group.consumer_subscriptions.job_error(group.name, consumer):
                changes.limit_error = error
                continue
            if error := self._subscriptions_error(client.owner, group.growth(consumer, data)) or (
                "" if existing_client else self._new_client_error(client.owner)
            ):
                changes.limit_error = error
                continue
            self._consumers[data.group_name] = group
            self._forget_disconnected(data.group_name)
            self._consumer_names[client.connection.id, data.group_name] = None
            was_mixed = group.is_mixed
            entry = existing_client or client
            entry.heartbeat_ms = now_ms
            if group.make_current(entry):
                self._recount(group)
            self._bytes.add(group.owner, -group.size)
            has_changed = group.apply_heartbeat(client.client_id, consumer, data)
            if has_changed or existing_client is None:
                changes.changed.append(group)
            if group.is_mixed and not was_mixed:
                changes.mixed.append(group)
            group.owner = client.owner
            self._bytes.add(group.owner, group.size)
            if not consumer.is_broadcasting:
                changes.id_conflicts += _id_conflicts(group, entry)
        if error := self._record_producers(heartbeat, client, now_ms):
            changes.limit_error = error
        return changes

    def _subscriptions_error(self, owner: str, growth: int) -> str:
        if not growth or self._bytes.has_room(SUBSCRIPTION_BYTES_MAX, owner, growth):
            return ""
        self._limits.record("subscription_bytes", owner)
        return (
            f"cannot add the subscriptions: {owner} has used up its share of the "
            f"{SUBSCRIPTION_BYTES_MAX} bytes for all groups"
        )

    def _new_client_error(self, owner: str) -> str:
        if self._clients.has_room(CLIENTS_MAX, owner):
            return ""
        self._limits.record("clients", owner)
        return f"too many clients are connected; {owner} has used up its share of {CLIENTS_MAX}"

    def _recount(self, group: ConsumerGroup) -> None:
        old, new = group.counted_clients, group.clients_by_owner()
        for owner in old | new:
            self._clients.add(owner, new[owner] - old[owner])
        group.counted_clients = new

    def refresh(self, heartbeat: HeartbeatData, client: ConnectedClient, now_ms: int) -> bool:
        """Record a heartbeat without subscriptions. Return False if a full heartbeat is needed."""
        is_complete = True
        for data in heartbeat.consumer_data_set:
            group = self._consumers.get(data.group_name)
            existing_client = group.find_entry(client) if group else None
            if existing_client is None:
                is_complete = False
            else:
                existing_client.heartbeat_ms = now_ms
        self._record_producers(heartbeat, client, now_ms)
        return is_complete

    def _record_producers(
        self, heartbeat: HeartbeatData, client: ConnectedClient, now_ms: int
    ) -> str:
        """Record a heartbeat's producers.

        Return the reason why some were skipped, or an empty string if all were recorded.
        """
        for producer in heartbeat.producer_data_set:
            clients = self._producers.get(producer.group_name, {})
            existing_client = clients.get(client.client_id)
            if existing_client is not None and existing_client.connection is client.connection:
                existing_client.heartbeat_ms = now_ms
                existing_client.ignores_checks = bool(producer.ignores_checks)
                continue
            if existing_client is not None:
                self._clients.add(existing_client.owner, -1)
            elif error := self._new_client_error(client.owner):
                return error
            self._clients.add(client.owner)
            client.ignores_checks = bool(producer.ignores_checks)
            clients[client.client_id] = client
            self._producers[producer.group_name] = clients
            self._producer_names[client.connection.id, producer.group_name] = None
            self._producers_by_id.setdefault(client.client_id, {})[producer.group_name] = client
        return ""

    # --- leaving -------------------------------------------------------------------------------

    def unregister(
        self,
        client_id: str,
        consumer_group: str | None,
        producer_group: str | None,
        connection: Connection | None = None,
    ) -> tuple[ConsumerGroup, ...]:
        """Remove a client from the given groups, and return the consumer groups that it left."""
        if producer_group:
            self._remove_producer(producer_group, client_id)
        group = self._consumers.get(consumer_group or "")
        if group is None:
            return ()
        old_size_bytes = group.size
        if not group.unregister(client_id, connection):
            return ()
        self._after_removal(group, old_size_bytes)
        return (group,)

    def consumer_groups_on(self, connection: Connection) -> list[str]:
        """Return the names of the consumer groups that a connection has joined."""
        return [name for _, name in self._consumer_names.keys_with(0, connection.id)]

    def connection_closed(self, connection: Connection) -> tuple[ConsumerGroup, ...]:
        """Remove a connection's clients, and return the consumer groups that they left."""
        consumers = [name for _, name in self._consumer_names.remove_with(0, connection.id)]
        producers = [name for _, name in self._producer_names.remove_with(0, connection.id)]
        for group in map(self._consumers.__getitem__, consumers):
            if len(group.clients) == 1:
                self._keep_disconnected(group)
        return self._remove(lambda client: client.connection is connection, consumers, producers)

    def _keep_disconnected(self, group: ConsumerGroup) -> None:
        self._forget_disconnected(group.name)
        size = _SUBSCRIPTION_BYTES + size_of(group.subscriptions.values())
        if not self._disconnected_bytes.has_room(DISCONNECTED_BYTES_MAX, group.owner, size):
            self._limits.record("retained_subscription_bytes", group.owner)
            return
        disconnected = ConsumerGroup(
            group.name,
            group.consume_type,
            group.message_model,
            subscriptions=group.subscriptions,
            owner=group.owner,
        )
        (client,) = group.clients.values()
        self._disconnected[group.name] = _DisconnectedGroup(disconnected, client.heartbeat_ms, size)
        self._disconnected_bytes.add(group.owner, size)

    def _forget_disconnected(self, name: str) -> None:
        if (disconnected := self._disconnected.pop(name, None)) is not None:
            self._disconnected_bytes.add(disconnected.group.owner, -disconnected.size_bytes)

    def expire(self, now_ms: int) -> tuple[ConsumerGroup, ...]:
        """Remove clients whose heartbeats have timed out, and return the groups that they left."""
        for name, disconnected in list(self._disconnected.items()):
            if now_ms - disconnected.heartbeat_ms > HEARTBEAT_TIMEOUT_MS:
                self._forget_disconnected(name)
        return self._remove(
            lambda client: now_ms - client.heartbeat_ms > HEARTBEAT_TIMEOUT_MS,
            [*self._consumers],
            [*self._producers],
        )

    def _remove(
        self,
        should_remove: Callable[[ConnectedClient], bool],
        consumer_groups: list[str],
        producer_groups: list[str],
    ) -> tuple[ConsumerGroup, ...]:
        changed_groups = []
        for group in map(self._consumers.__getitem__, consumer_groups):
            old_size_bytes = group.size
            removed_count, client_left = group.remove(should_remove)
            if removed_count:
                self._after_removal(group, old_size_bytes)
            if client_left:
                changed_groups.append(group)
        for name in producer_groups:
            clients = self._producers[name]
            for client in [client for client in clients.values() if should_remove(client)]:
                self._remove_producer(name, client.client_id)
        return tuple(changed_groups)

    def _remove_producer(self, producer_group: str, client_id: str) -> None:
        clients = self._producers.get(producer_group)
        if clients is not None and (client := clients.pop(client_id, None)) is not None:
            self._clients.add(client.owner, -1)
            if not clients:
                del self._producers[producer_group]
                self._producer_names.remove_with(1, producer_group)
            groups = self._producers_by_id[client_id]
            del groups[producer_group]
            if not groups:
                del self._producers_by_id[client_id]

    def _after_removal(self, group: ConsumerGroup, bytes_before: int) -> None:
        self._recount(group)
        if group.clients:
            self._bytes.add(group.owner, group.size - bytes_before)
        else:
            self._bytes.add(group.owner, -bytes_before)
            self._consumers.pop(group.name, None)
            self._consumer_names.remove_with(1, group.name)

    # --- queries -------------------------------------------------------------------------------

    def consumer_group(self, name: str) -> ConsumerGroup | None:
        """Return a consumer group, or None if none of its consumers is connected."""
        return self._consumers.get(name)

    def subscriber(self, name: str) -> ConsumerGroup | None:
        """Return a group with its subscriptions, even if its consumers have just disconnected.

        This is needed because most clients resume pulling long before their next heartbeat.
        """
        group = self._consumers.get(name)
        if group is None and (disconnected := self._disconnected.get(name)) is not None:
            return disconnected.group
        return group

    def subscriptions_of(self, name: str) -> Mapping[str, SubscriptionData]:
        """Return a group's subscriptions by topic. It has none unless a consumer is connected."""
        group = self._consumers.get(name)
        return group.subscriptions if group else {}

    def producers(self, group: str) -> tuple[ConnectedClient, ...]:
        """Return the connected producers of a producer group."""
        return tuple(self._producers.get(group, {}).values())

    def producer(self, client_id: str) -> ConnectedClient | None:
        """Return the most recently seen producer with this id, regardless of its group."""
        clients = self._producers_by_id.get(client_id)
        return max(clients.values(), key=lambda client: client.heartbeat_ms) if clients else None

    def producer_groups(self) -> Mapping[str, Mapping[str, ConnectedClient]]:
        """Return the connected producers, keyed by producer group and then by client id."""
        return self._producers

    def consumer_groups(self) -> Iterator[ConsumerGroup]:
        """Return all consumer groups that have a connected consumer."""
        return iter(self._consumers.values())

    def consumer_groups_of(self, topic: str) -> Iterable[str]:
        """Return the names of the groups whose connected consumers subscribe to a topic."""
        return [group.name for group in self._consumers.values() if topic in group.subscriptions]

    def pulled(self, group: str, topic: str, queue_id: int, next_offset: int) -> None:
        """Record a group's delivery offset in a queue, for use in the progress statistics."""
        consumer_group = self._consumers.get(group)
        if consumer_group is not None:
            consumer_group.pulled[topic, queue_id] = next_offset

    def furthest_pulled(self, group: str, topic: str, queue_id: int) -> int | None:
        """Return the highest delivery offset that any member has reported for a queue."""
        online = self._consumers.get(group)
        offsets = [
            online.pulled.get((topic, queue_id)) if online else None,
            *(other.get((group, topic, queue_id)) for other in self.pulled_elsewhere.values()),
        ]
        return max((offset for offset in offsets if offset is not None), default=None)

    def forget_pulled(self, group: str, topic: str) -> None:
        """Forget a group's delivery offsets in a topic, because its offsets have been reset."""
        if (online := self._consumers.get(group)) is not None:
            online.pulled = {key: end for key, end in online.pulled.items() if key[0] != topic}


def size_of(subscriptions: Iterable[SubscriptionData]) -> int:
    """Estimate the memory that the subscriptions use, in bytes."""
    return sum(
        _SUBSCRIPTION_BYTES
        + len(subscription.topic)
        + len(subscription.sub_string)
        + len(subscription.own_retries or "")
        + len(subscription.tags_set) * _TAG_BYTES
        + sum(map(len, subscription.tags_set))
        for subscription in subscriptions
    )


def _id_conflicts(group: ConsumerGroup, client: ConnectedClient) -> Iterable[ClientIdConflict]:
    other = group.conflicting_client(client)
    if other is not None:
        is_new = not (client.conflict_reported and other.conflict_reported)
        client.conflict_reported = other.conflict_reported = True
        yield ClientIdConflict(group=group.name, client=client, other=other, is_new=is_new)


def _filters(subscriptions: dict[str, SubscriptionData]) -> dict[str, tuple[str, str]]:
    """Return the parts of the subscriptions that determine which messages consumers receive."""
    return {topic: (s.sub_string, s.expression_type) for topic, s in subscriptions.items()}
