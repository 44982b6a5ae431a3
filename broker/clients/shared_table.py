"""What the members of a group tell each other about their clients. Pure: callers pass the time.

The table has one entry for each client id in each producer group or consumer group. It comes from
this member's own connection to the client, or from another member.

Invariants:
- Of two connections of one client, the one with the later heartbeat has the entry.
- A member passes on its own entries, and the uncertain ones of others. A member that has just
  started thus also learns the clients of one that is down.
- An entry that has become uncertain stays until the client is heard again, unregisters, or
  `RETURN_MS` have passed. The end of its old connection says nothing about such a client, because a
  load balancer cuts the connections of a member that does not respond.
"""

from typing import Final, NamedTuple

from attrs import define, evolve, field

from dledger_py.broker.clients.client_table import RETURN_MS, SILENCE_MS, size_of
from dledger_py.remoting.commands.shared_clients import Presence, SharedClient, SharedClients

TABLE_BYTES_MAX: Final = 256 * 1024 * 1024
"""The memory for all entries: enough for 100,000 consumers with two subscriptions each."""

PAGE_BYTES: Final = 512 * 1024
"""The approximate size of one response, so that encoding it does not stall the event loop."""

_ENTRY_BYTES: Final = 1000  # without subscriptions


class ClientIdentity(NamedTuple):
    client_id: str
    group: str
    is_consumer: bool
    producer_user: str = ""


def identity_of(client: SharedClient) -> ClientIdentity:
    return ClientIdentity(client.client_id, client.group, client.is_consumer, client.producer_user)


@define(eq=False, kw_only=True)
class SharedEntry:
    """The times are on this member's monotonic clock."""

    client: SharedClient
    member: str | None
    """The member from which it came; None for this member's own connections."""
    heard_ms: int
    expires_ms: int
    position: int = 0

    @property
    def size_bytes(self) -> int:
        """The memory that it takes, roughly."""
        consumer = self.client.consumer
        return _ENTRY_BYTES + size_of(consumer.subscription_data_set if consumer else ())

    @property
    def is_present(self) -> bool:
        """Whether the client counts as a member of its group."""
        return self.client.presence in (Presence.CONNECTED, Presence.UNCERTAIN)


@define(eq=False)
class SharedTable:
    """The entries, in the order in which they last changed."""

    position: int = field(default=0, init=False)
    """The number of changes so far."""
    _entries: dict[ClientIdentity, SharedEntry] = field(factory=dict, init=False)
    _bytes: int = field(default=0, init=False)

    def get(self, identity: ClientIdentity) -> SharedEntry | None:
        return self._entries.get(identity)

    # --- this member's own clients ---------------------------------------------------------------

    def heard(self, client: SharedClient, now_ms: int) -> bool:
        """Record a heartbeat, or that a client has unregistered; False if there is no room."""
        kept_ms = SILENCE_MS if client.presence is Presence.CONNECTED else RETURN_MS
        entry = SharedEntry(
            client=client, member=None, heard_ms=now_ms, expires_ms=now_ms + kept_ms
        )
        return self._put(entry)

    def disconnected(self, identity: ClientIdentity, connection: str, now_ms: int) -> None:
        """Record the end of a connection, unless the client was heard on another one since."""
        entry = self._entries.get(identity)
        if entry is not None and entry.client.connection == connection and entry.is_present:
            client = evolve(entry.client, presence=Presence.DISCONNECTED, consumer=None)
            self._put(evolve(entry, client=client, expires_ms=now_ms + RETURN_MS))

    def changes(self, after: int, now_ms: int) -> SharedClients:
        """One page of the entries to pass on that have changed after this position."""
        changed = []
        for entry in reversed(self._entries.values()):
            if entry.position <= after:
                break
            if entry.member is None or entry.client.presence is Presence.UNCERTAIN:
                changed.append(entry)
        page, page_bytes = [], 0
        for entry in reversed(changed):
            age_ms, left_ms = now_ms - entry.heard_ms, entry.expires_ms - now_ms
            page.append(evolve(entry.client, age_ms=age_ms, left_ms=left_ms))
            page_bytes += entry.size_bytes
            if page_bytes >= PAGE_BYTES:
                return SharedClients(position=entry.position, clients=tuple(page))
        return SharedClients(position=self.position, clients=tuple(page))

    # --- the clients of other members ------------------------------------------------------------

    def merge(self, client: SharedClient, member: str, now_ms: int) -> bool:
        """Record what another member reports; False if this table knows better."""
        entry = SharedEntry(
            client=client,
            member=member,
            heard_ms=now_ms - client.age_ms,
            expires_ms=now_ms + min(client.left_ms, SILENCE_MS),
        )
        known = self._entries.get(identity_of(client))
        if client.left_ms <= 0 or (known is not None and not _replaces(entry, known)):
            return False
        return self._put(entry)

    def lost(self, member: str, now_ms: int) -> list[ClientIdentity]:
        """The member is out of reach. Returns its clients, which have become uncertain."""
        entries = [
            entry
            for entry in self._entries.values()
            if entry.member == member and entry.client.presence is Presence.CONNECTED
        ]
        for entry in entries:
            client = evolve(entry.client, presence=Presence.UNCERTAIN)
            expires_ms = min(entry.expires_ms, now_ms + RETURN_MS)
            self._put(evolve(entry, client=client, expires_ms=expires_ms))
        return [identity_of(entry.client) for entry in entries]

    def expire(self, now_ms: int) -> list[SharedEntry]:
        """Remove the entries whose time is over, and return them."""
        expired = [entry for entry in self._entries.values() if entry.expires_ms <= now_ms]
        for entry in expired:
            del self._entries[identity_of(entry.client)]
            self._bytes -= entry.size_bytes
        return expired

    def _put(self, entry: SharedEntry) -> bool:
        identity = identity_of(entry.client)
        known = self._entries.get(identity)
        growth = entry.size_bytes - (known.size_bytes if known else 0)
        if self._bytes + growth > TABLE_BYTES_MAX:
            return False
        self._bytes += growth
        self._entries.pop(identity, None)
        self.position += 1
        entry.position = self.position
        self._entries[identity] = entry
        return True


def _replaces(new: SharedEntry, known: SharedEntry) -> bool:
    presence = new.client.presence
    if new.client.connection != known.client.connection:
        return new.heard_ms > known.heard_ms
    if presence is Presence.UNCERTAIN:
        return False
    return presence is not Presence.DISCONNECTED or known.client.presence is Presence.CONNECTED
