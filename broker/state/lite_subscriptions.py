"""The lite topics that each client subscribes to.

RocketMQ keeps subscriptions in memory, and relies on clients to send them again every 30 s. They
are replicated here, so that a new leader can deliver messages immediately.

Invariants: A client without lite topics has no row. A subscription is immutable, so a snapshot
copies only the dictionary.

See also: `commands.lite` changes this table.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

from attrs import define, field

from dledger_py.broker.state.cbor import Primitives
from dledger_py.limits import Usage

SUBSCRIPTIONS_MAX: Final = 100_000
"""The limit on (client, lite topic) pairs, as in RocketMQ. The consumer groups share it."""

CLIENT_SUBSCRIPTIONS_MAX: Final = 20_000
"""The maximum number of lite topics per client, whatever its group's quota is. A client sends all
names in one request, which must fit in a log entry. Both limits affect the results of commands.
"""

LiteClient = tuple[str, str]
"""(consumer group, client id)."""


class Subscription(NamedTuple):
    """The lite topics of one client."""

    parent: str
    names: frozenset[str]
    renewed_ms: int


class SubscriptionRow(NamedTuple):
    """A `Subscription` as stored in a snapshot."""

    group: str
    client_id: str
    parent: str
    renewed_ms: int
    names: tuple[str, ...]


@define
class LiteSubscriptions:
    """The subscriptions of all clients."""

    pairs: Usage[str] = field(factory=Usage)
    """The number of (client, lite topic) pairs, by consumer group."""
    by_client: dict[LiteClient, Subscription] = field(factory=dict)
    _by_topic: dict[tuple[str, str], dict[LiteClient, None]] = field(factory=dict, eq=False)

    @property
    def count(self) -> int:
        """The total number of pairs."""
        return self.pairs.total

    def names(self, client: LiteClient, parent: str) -> frozenset[str]:
        """Return the lite topics of this parent that the client subscribes to."""
        subscription = self.by_client.get(client)
        return subscription.names if subscription and subscription.parent == parent else frozenset()

    def subscribers(self, parent: str, name: str) -> Collection[LiteClient]:
        """Return a lite topic's subscribers in all groups, as a live view.

        The order may differ between members, but does not depend on Python's hash seed.
        """
        return self._by_topic.get((parent, name), ())

    def clients_of_group(self, group: str) -> list[LiteClient]:
        """Return the sorted clients of a consumer group."""
        return sorted(client for client in self.by_client if client[0] == group)

    def clients_of_parent(self, parent: str) -> list[LiteClient]:
        """Return the sorted clients that subscribe to lite topics of a parent."""
        return sorted(client for client, row in self.by_client.items() if row.parent == parent)

    def put(self, client: LiteClient, subscription: Subscription) -> None:
        """Replace a client's subscription. An empty subscription removes the client."""
        parent, names, _renewed_ms = subscription
        previous = self.by_client.get(client)
        kept_names = self.names(client, parent) & names
        if previous is not None:
            for name in previous.names - kept_names:
                self._by_topic[previous.parent, name].pop(client)
                if not self._by_topic[previous.parent, name]:
                    del self._by_topic[previous.parent, name]
            self.pairs.add(client[0], -len(previous.names))
        for name in names - kept_names:
            self._by_topic.setdefault((parent, name), {})[client] = None
        self.pairs.add(client[0], len(names))
        if names:
            self.by_client[client] = subscription
        else:
            self.by_client.pop(client, None)

    def remove(self, client: LiteClient) -> None:
        """Remove a client's subscription, if it has one."""
        self.put(client, Subscription("", frozenset(), 0))

    def restore(self, row: SubscriptionRow) -> None:
        """Restore a subscription from a snapshot."""
        subscription = Subscription(row.parent, frozenset(row.names), row.renewed_ms)
        self.put((row.group, row.client_id), subscription)


def subscription_rows(by_client: Mapping[LiteClient, Subscription]) -> Iterator[Primitives]:
    """Yield the fields of a `SubscriptionRow` for each client, sorted."""
    for client in sorted(by_client):
        parent, names, renewed_ms = by_client[client]
        yield (*client, parent, renewed_ms, sorted(names))
