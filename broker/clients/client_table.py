"""Keeps the connected producers and consumers, as their heartbeats describe them.

Clients send a heartbeat to every member of the group each 30 seconds, so every member knows them
all, and a new leader needs no handover. (With a stable address, the members pass the heartbeats on:
see `sharing`.) A client is removed when it unregisters, when its
connection ends (Go's clients never unregister), or when it has been silent for two minutes.

The last heartbeat of any of its consumers describes a consumer group: consumers with different
subscriptions overwrite each other's, which loses messages. `subscriptions` finds such differences.

Two clients with the same id, such as containers with equal addresses and process numbers, each take
themselves for the only one and consume everything twice. Their heartbeats tell them from a client
that has reconnected: an abandoned connection carries no further heartbeat, so if both connections
have carried one since the later was opened, both clients are alive.

Source: docs/development/protocol/consuming.md; ConsumerManager.java, ProducerManager.java.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from attrs import define, field, frozen

from dledger_py.broker.clients.subscriptions import Disagreement, Subscriptions, spelt
from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.broker.state import names
from dledger_py.remoting.commands.heartbeats import (
    ConsumeFromWhere,
    ConsumerData,
    ConsumeType,
    HeartbeatData,
    MessageModel,
    SubscriptionData,
)
from dledger_py.remoting.router import Connection

SILENCE_MS: Final = 120_000  # Java's; clients send four heartbeats in it
RETURN_MS: Final = 40_000
"""A client that has lost its connection sends its next heartbeat within 30 s."""
CLIENTS_MAX: Final = 100_000
"""Per member: limits the memory that heartbeats with invented ids can take."""
KEPT_BYTES_MAX: Final = 64 * 1024 * 1024
"""Memory for what consumers subscribe to: 100,000 topics of as many groups."""
DISCONNECTED_BYTES_MAX: Final = KEPT_BYTES_MAX // 4
"""The same for groups whose consumers have all lost their connections."""

OVERLAP_MS: Final = 1_000
"""Two connections with one client id are two clients if each carried a heartbeat so long after the
other was opened: what was sent before a connection was abandoned may be read a little later."""

WATCHED: Final = "client table watches"
"""Attribute of a connection that carries heartbeats: the table is told when it ends."""

_TAG_BYTES: Final = 100  # of memory for a tag: a string, a number, and their places
_SUBSCRIPTION_BYTES: Final = 600  # for all else of a subscription, but for its characters


@define(eq=False)
class ConnectedClient:
    """One client, as its last heartbeat described it; `beat_ms` is on a monotonic clock."""

    client_id: str
    connection: Connection
    language: str
    version: int
    beat_ms: int
    behind_proxy: tuple[str, int] | None = None
    """Its own host and port, if the connection is that of a proxy."""
    is_remote: bool = False
    """Whether it is connected to another member, which has reported it."""
    since_ms: int = field(init=False)
    """When this connection carried its first heartbeat."""
    reported: bool = field(default=False, init=False)
    """Whether a log line has named another client with this id."""

    def __attrs_post_init__(self) -> None:
        self.since_ms = self.beat_ms

    @property
    def address(self) -> str:
        """host:port, for operators."""
        host, port = self.behind_proxy or self.connection.remote[:2]
        return f"{host}:{port}"


@frozen(kw_only=True)
class IdTaken:
    """Two clients of a group have the same id."""

    group: str
    client: ConnectedClient
    """The client that sent the current heartbeat."""
    other: ConnectedClient
    is_new: bool
    """Whether this was not reported before."""

    @property
    def remark(self) -> str:
        """The error for the client."""
        return (
            f"client id {self.client.client_id!r} is taken: in group {self.group!r} another client"
            f" has it, at {self.other.address}. Both get every message. Give each client an id of"
            " its own (Java, Go: instanceName)"
        )


@frozen(kw_only=True)
class HeartbeatChanges:
    """The result of a heartbeat."""

    changed: tuple["ConsumerGroup", ...] = ()
    """The groups whose members or subscriptions it changed."""
    taken: tuple[IdTaken, ...] = ()
    disagreements: tuple[Disagreement, ...] = ()
    """Those that have lasted for some time and were not reported before."""
    left_out: str = ""
    """Why some of the heartbeat was not recorded, if so."""


@define(eq=False)
class ConsumerGroup:
    """The consumers of one group, and how the last heartbeat described it."""

    name: str
    consume_type: ConsumeType = ConsumeType.CONSUME_PASSIVELY
    message_model: MessageModel = MessageModel.CLUSTERING
    consume_from_where: ConsumeFromWhere = ConsumeFromWhere.CONSUME_FROM_LAST_OFFSET
    clients: dict[str, ConnectedClient] = field(factory=dict)
    """By client id; of several connections the one with the last heartbeat."""
    subscriptions: dict[str, SubscriptionData] = field(factory=dict)
    told: Subscriptions = field(factory=Subscriptions)
    """What each of the consumers subscribes to."""
    pulled: dict[tuple[str, int], int] = field(factory=dict)
    """(topic, queue id) → the offset after the last message handed out."""
    _others: dict[str, list[ConnectedClient]] = field(factory=dict)
    """By client id: further open connections that have carried heartbeats."""
    _bytes: int = 0

    @property
    def disagreements(self) -> tuple[Disagreement, ...]:
        """The topics to which members subscribe differently at this moment."""
        return self.told.disagreements(self.name)

    @property
    def size(self) -> int:
        """Bytes of memory for subscriptions, roughly."""
        return self._bytes + self.told.size

    def known(self, client: ConnectedClient) -> ConnectedClient | None:
        """The client on this connection, if it has sent a heartbeat before."""
        current = self.clients.get(client.client_id)
        if current is not None and current.connection is client.connection:
            return current
        others = self._others.get(client.client_id, ())
        return next((each for each in others if each.connection is client.connection), None)

    def local_clients(self) -> Iterator[ConnectedClient]:
        """The latest connection of each client id to this member."""
        for client_id, current in self.clients.items():
            connections = (current, *reversed(self._others.get(client_id, ())))
            yield from islice((client for client in connections if not client.is_remote), 1)

    def beats_by(self, connection: Connection) -> str | None:
        """The id of the consumer that sends heartbeats on this connection, if there is one."""
        for client in self.clients.values():
            if client.connection is connection:
                return client.client_id
        others = (each for clients in self._others.values() for each in clients)
        return next((each.client_id for each in others if each.connection is connection), None)

    def take(self, client: ConnectedClient) -> int:
        """Make this the current connection of its client id; returns by how many the connections
        have grown."""
        client_id = client.client_id
        current = self.clients.get(client_id)
        self.clients[client_id] = client
        if current is client:
            return 0
        others = self._others.pop(client_id, [])
        before = len(others) + (current is not None)
        others = [each for each in others if each is not client]
        if current is not None and not current.connection.closed:
            others.append(current)
        if others:
            self._others[client_id] = others
        return len(others) + 1 - before

    def rival(self, client: ConnectedClient) -> ConnectedClient | None:
        """Another live client with this id. To be asked after a heartbeat of this one.

        A connection to another member proves nothing: a client may connect to all of them.
        """
        for other in self._others.get(client.client_id, ()):
            if client.is_remote or other.is_remote:
                continue
            overlap_ms = min(other.beat_ms - client.since_ms, client.beat_ms - other.since_ms)
            if overlap_ms >= OVERLAP_MS and not other.connection.closed:
                return other
        return None

    def remove(self, leaves: Callable[[ConnectedClient], bool]) -> tuple[int, bool]:
        """Remove connections: how many there were, and whether a client id has none left."""
        gone = 0
        for client_id, others in list(self._others.items()):
            stay = [each for each in others if not leaves(each)]
            gone += len(others) - len(stay)
            if stay:
                self._others[client_id] = stay
            else:
                del self._others[client_id]
        left = [client_id for client_id, client in self.clients.items() if leaves(client)]
        went = False
        for client_id in left:
            went |= self._remove_current(client_id)
        return gone + len(left), went

    def unregister(self, client_id: str, connection: Connection | None) -> bool:
        """Remove the client, on whichever connection it unregisters; False if it is not there."""
        others = self._others.get(client_id, ())
        if any(each.connection is connection for each in others):
            self.remove(lambda each: each.client_id == client_id and each.connection is connection)
            return True
        if client_id not in self.clients:
            return False
        self._remove_current(client_id)
        return True

    def _remove_current(self, client_id: str) -> bool:
        """Whether no other connection has the id."""
        del self.clients[client_id]
        others = self._others.pop(client_id, None)
        if not others:
            self.told.leave(client_id)
            return True
        self.clients[client_id] = others.pop()
        if others:
            self._others[client_id] = others
        return False

    def describe(self, client_id: str, data: ConsumerData, now_ms: int) -> bool:
        """Update the group from a heartbeat; whether its topics or filters have changed."""
        self.consume_type = data.consume_type
        self.message_model = data.message_model
        self.consume_from_where = data.consume_from_where
        self.told.tell(client_id, data, now_ms)
        before = self.subscriptions
        self.subscriptions = {
            item.topic: self._newer(before.get(item.topic), item)
            for item in data.subscription_data_set
        }
        self._bytes = size_of(self.subscriptions.values())
        return _filters(self.subscriptions) != _filters(before)

    def _newer(self, old: SubscriptionData | None, new: SubscriptionData) -> SubscriptionData:
        """Versions are times of the clients' clocks. So a higher one wins only while a member still
        has its filter; otherwise one clock that was ahead would fix the filter for the group."""
        if old is None or old.sub_version < new.sub_version:
            return new
        expression = spelt(old.expression_type, old.sub_string)
        is_same = expression == spelt(new.expression_type, new.sub_string)
        return old if is_same or self.told.has(old.topic, expression) else new


@frozen
class _Disconnected:
    """The subscriptions of a group without consumers."""

    group: ConsumerGroup
    beat_ms: int
    size_bytes: int


@define(eq=False)
class ClientTable:
    """All clients of this member."""

    _consumers: dict[str, ConsumerGroup] = field(factory=dict)
    _producers: dict[str, dict[str, ConnectedClient]] = field(factory=dict)
    _producing: dict[str, dict[str, ConnectedClient]] = field(factory=dict)
    """The same by client id and group: replies are addressed to client ids."""
    _consumer_names: IndexedDict[tuple[int, str], None] = field(factory=IndexedDict)
    _producer_names: IndexedDict[tuple[int, str], None] = field(factory=IndexedDict)
    """The groups that each connection id has joined, until it closes or the group has no client."""
    _disconnected: dict[str, _Disconnected] = field(factory=dict)
    """The groups that lost their last consumer with its connection, oldest first."""
    _disconnected_bytes: int = 0
    _clients: int = 0
    _bytes: int = 0

    # --- heartbeats ----------------------------------------------------------------------------

    def beat(
        self, heartbeat: HeartbeatData, client: ConnectedClient, now_ms: int
    ) -> HeartbeatChanges:
        """Record a heartbeat. New clients beyond `CLIENTS_MAX` are left out, and so are
        subscriptions beyond `KEPT_BYTES_MAX`."""
        changed: list[ConsumerGroup] = []
        taken: list[IdTaken] = []
        disagreements: list[Disagreement] = []
        left_out = ""
        for data in heartbeat.consumer_data_set:
            group = self._consumers.get(data.group_name) or ConsumerGroup(data.group_name)
            member = group.known(client)
            before = group.size
            if self._bytes - before + size_of(data.subscription_data_set) > KEPT_BYTES_MAX:
                left_out = f"subscriptions of all groups take {KEPT_BYTES_MAX} bytes: no room"
                continue
            if member is None and self._clients >= CLIENTS_MAX:
                left_out = f"{CLIENTS_MAX} clients are connected: no room"
                continue
            self._consumers[data.group_name] = group
            self._forget_disconnected(data.group_name)
            self._consumer_names[client.connection.id, data.group_name] = None
            here = member or client
            here.beat_ms = now_ms
            self._clients += group.take(here)
            if group.describe(client.client_id, data, now_ms) or member is None:
                changed.append(group)
            self._bytes += group.size - before
            if group.told.due(now_ms):
                disagreements += group.disagreements
            if data.message_model is not MessageModel.BROADCASTING:
                taken += _taken(group, here)
        left_out = self._take_producers(heartbeat, client, now_ms) or left_out
        return HeartbeatChanges(
            changed=tuple(changed),
            taken=tuple(taken),
            disagreements=tuple(disagreements),
            left_out=left_out,
        )

    def refresh(self, heartbeat: HeartbeatData, client: ConnectedClient, now_ms: int) -> bool:
        """Record a heartbeat without subscriptions; False if a full one is needed first."""
        complete = True
        for data in heartbeat.consumer_data_set:
            known = self._consumers.get(data.group_name)
            member = known.known(client) if known else None
            if member is None:
                complete = False
            else:
                member.beat_ms = now_ms
        self._take_producers(heartbeat, client, now_ms)
        return complete

    def _take_producers(
        self, heartbeat: HeartbeatData, client: ConnectedClient, now_ms: int
    ) -> str:
        """Why some were left out, if so."""
        for producer in heartbeat.producer_data_set:
            clients = self._producers.get(producer.group_name, {})
            known = clients.get(client.client_id)
            if known is not None and known.connection is client.connection:
                known.beat_ms = now_ms
                continue
            if known is None:
                if self._clients >= CLIENTS_MAX:
                    return f"{CLIENTS_MAX} clients are connected: no room"
                self._clients += 1
            clients[client.client_id] = client
            self._producers[producer.group_name] = clients
            self._producer_names[client.connection.id, producer.group_name] = None
            self._producing.setdefault(client.client_id, {})[producer.group_name] = client
        return ""

    # --- leaving -------------------------------------------------------------------------------

    def unregister(
        self,
        client_id: str,
        consumer_group: str | None,
        producer_group: str | None,
        connection: Connection | None = None,
    ) -> tuple[ConsumerGroup, ...]:
        """Remove a client from these groups; returns the consumer groups that it was in."""
        if producer_group:
            self._leave(producer_group, client_id)
        group = self._consumers.get(consumer_group or "")
        if group is None:
            return ()
        before = group.size
        if not group.unregister(client_id, connection):
            return ()
        self._clients -= 1
        self._left(group, before)
        return (group,)

    def connection_closed(self, connection: Connection) -> tuple[ConsumerGroup, ...]:
        """Remove the clients of this connection; returns the consumer groups that they were in."""
        consumers = [name for _, name in self._consumer_names.remove_with(0, connection.id)]
        producers = [name for _, name in self._producer_names.remove_with(0, connection.id)]
        for group in map(self._consumers.__getitem__, consumers):
            if len(group.clients) == 1:
                self._keep_disconnected(group)
        return self._remove(lambda client: client.connection is connection, consumers, producers)

    def _keep_disconnected(self, group: ConsumerGroup) -> None:
        self._forget_disconnected(group.name)
        size = _SUBSCRIPTION_BYTES + size_of(group.subscriptions.values())
        kept = ConsumerGroup(
            group.name, group.consume_type, group.message_model, subscriptions=group.subscriptions
        )
        (client,) = group.clients.values()
        self._disconnected[group.name] = _Disconnected(kept, client.beat_ms, size)
        self._disconnected_bytes += size
        while self._disconnected_bytes > DISCONNECTED_BYTES_MAX:
            self._forget_disconnected(next(iter(self._disconnected)))

    def _forget_disconnected(self, name: str) -> None:
        if (kept := self._disconnected.pop(name, None)) is not None:
            self._disconnected_bytes -= kept.size_bytes

    def expire(self, now_ms: int) -> tuple[ConsumerGroup, ...]:
        """Remove clients that have been silent too long; returns the consumer groups that they were
        in."""
        for name, kept in list(self._disconnected.items()):
            if now_ms - kept.beat_ms > SILENCE_MS:
                self._forget_disconnected(name)
        return self._remove(
            lambda client: now_ms - client.beat_ms > SILENCE_MS,
            [*self._consumers],
            [*self._producers],
        )

    def _remove(
        self,
        leaves: Callable[["ConnectedClient"], bool],
        consumer_groups: list[str],
        producer_groups: list[str],
    ) -> tuple[ConsumerGroup, ...]:
        left = []
        for group in map(self._consumers.__getitem__, consumer_groups):
            before = group.size
            gone, went = group.remove(leaves)
            if gone:
                self._clients -= gone
                self._left(group, before)
            if went:
                left.append(group)
        for name in producer_groups:
            clients = self._producers[name]
            for client in [client for client in clients.values() if leaves(client)]:
                self._leave(name, client.client_id)
        return tuple(left)

    def _leave(self, producer_group: str, client_id: str) -> None:
        clients = self._producers.get(producer_group)
        if clients is not None and clients.pop(client_id, None) is not None:
            self._clients -= 1
            if not clients:
                del self._producers[producer_group]
                self._producer_names.remove_with(1, producer_group)
            groups = self._producing[client_id]
            del groups[producer_group]
            if not groups:
                del self._producing[client_id]

    def _left(self, group: ConsumerGroup, bytes_before: int) -> None:
        if group.clients:
            self._bytes += group.size - bytes_before
        else:
            self._bytes -= bytes_before
            self._consumers.pop(group.name, None)
            self._consumer_names.remove_with(1, group.name)

    # --- queries -------------------------------------------------------------------------------

    def consumer_group(self, name: str) -> ConsumerGroup | None:
        """The group, if any of its consumers is connected."""
        return self._consumers.get(name)

    def subscriber(self, name: str) -> ConsumerGroup | None:
        """The group with its subscriptions, even if its consumers have just lost their connections.

        Most clients pull on a new connection long before they send their next heartbeat.
        """
        group = self._consumers.get(name)
        if group is None and (kept := self._disconnected.get(name)) is not None:
            return kept.group
        return group

    def producers(self, group: str) -> tuple[ConnectedClient, ...]:
        """The connected producers of a group."""
        return tuple(self._producers.get(group, {}).values())

    def producer(self, client_id: str) -> ConnectedClient | None:
        """The connected producer with this id, in any group; of several the one heard last."""
        clients = self._producing.get(client_id)
        return max(clients.values(), key=lambda client: client.beat_ms) if clients else None

    def producer_groups(self) -> Mapping[str, Mapping[str, ConnectedClient]]:
        """Every producer group with its connected clients, by client id."""
        return self._producers

    def consumer_groups(self) -> Iterator[ConsumerGroup]:
        """All groups with a connected consumer."""
        return iter(self._consumers.values())

    def consumer_groups_of(self, topic: str) -> Iterable[str]:
        """The groups whose connected consumers subscribe to the topic."""
        return [g.name for g in self._consumers.values() if topic in g.subscriptions]

    def pulled(self, group: str, topic: str, queue_id: int, following: int) -> None:
        """Remember how far messages were handed out, for the operators' progress tables."""
        found = self._consumers.get(group)
        if found is not None:
            found.pulled[topic, queue_id] = following


def size_of(subscriptions: Iterable[SubscriptionData]) -> int:
    """Bytes of memory that they take, roughly."""
    return sum(
        _SUBSCRIPTION_BYTES
        + len(each.topic)
        + len(each.sub_string)
        + len(each.tags_set) * _TAG_BYTES
        + sum(map(len, each.tags_set))
        for each in subscriptions
    )


def _taken(group: ConsumerGroup, client: ConnectedClient) -> Iterable[IdTaken]:
    other = group.rival(client)
    if other is not None:
        is_new = not (client.reported and other.reported)
        client.reported = other.reported = True
        yield IdTaken(group=group.name, client=client, other=other, is_new=is_new)


def _filters(subscriptions: dict[str, SubscriptionData]) -> dict[str, tuple[str, str]]:
    """What decides which messages consumers receive."""
    return {topic: (s.sub_string, s.expression_type) for topic, s in subscriptions.items()}


def has_left(group: ConsumerGroup | None, topic: str) -> bool:
    """Whether connected consumers subscribe to other topics and not to this one. A group of which
    no consumer is connected (None) has left none, nor does a group leave its own retries.

    Messages of such a topic do not count as lag (AdminBrokerProcessor.java,
    getTopicsForCollectingConsumeStats).
    """
    if group is None or not group.subscriptions or topic in group.subscriptions:
        return False
    if not names.is_retry_topic(topic):
        return True
    is_popped = names.popped_topic(group.name, topic) in group.subscriptions
    return topic != names.retry_topic_name(group.name) and not is_popped
