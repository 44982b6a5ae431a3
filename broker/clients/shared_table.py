"""The table of clients that the members of a broker group share with each other.

The table has one entry per client id and group. An entry comes either from this member's own
connection to the client or from another member. If that other member becomes unreachable, the entry
is marked *uncertain*. This module does no I/O, and callers pass in the time.

Invariants:
- If a client has two connections, the entry describes the one with the later heartbeat.
- A member shares its own entries and all uncertain entries. A member that has just started
  therefore also learns about the clients of a member that is down.
- An uncertain entry remains until the client sends another heartbeat, the client unregisters, or
  `RECONNECT_GRACE_MS` has passed. The entry is kept even if the client's old connection closes,
  because a load balancer drops the connections of any member that does not respond.
"""

from typing import Final, NamedTuple

from attrs import define, evolve, field

from dledger_py.broker.clients.client_table import HEARTBEAT_TIMEOUT_MS, RECONNECT_GRACE_MS, size_of
from dledger_py.broker.owners import owner_name
from dledger_py.limits import ReachedLimits, Usage
from dledger_py.remoting.commands.shared_clients import Presence, SharedClient, SharedClients

TABLE_BYTES_MAX: Final = 256 * 1024 * 1024
"""The memory limit for all entries. It is enough for 100,000 consumers with two subscriptions."""

PAGE_BYTES: Final = 512 * 1024
"""The approximate size limit for a response. Encoding a larger one would stall the event loop."""

_ENTRY_BYTES: Final = 1000  # The memory used by an entry, excluding its subscriptions.


class ClientIdentity(NamedTuple):
    client_id: str
    group: str
    is_consumer: bool
    producer_user: str = ""


def identity_of(client: SharedClient) -> ClientIdentity:
    return ClientIdentity(client.client_id, client.group, client.is_consumer, client.producer_user)


def owner_of(client: SharedClient) -> str:
    return owner_name(next(iter(client.users), ""), "host", client.host)


@define(eq=False, kw_only=True)
class SharedEntry:
    """One client in one group. Times are on this member's monotonic clock."""

    client: SharedClient
    member: str | None
    """The member that reported the client, or None if it is connected to this member."""
    heartbeat_ms: int
    expires_ms: int
    position: int = 0
    owner: str = ""

    @property
    def size_bytes(self) -> int:
        """The approximate memory that the entry uses."""
        consumer = self.client.consumer
        return _ENTRY_BYTES + size_of(consumer.subscription_data_set if consumer else ())

    @property
    def is_present(self) -> bool:
        """Whether the client currently counts as part of its group."""
        return self.client.presence in (Presence.CONNECTED, Presence.UNCERTAIN)


@define(eq=False)
class SharedTable:
    """The shared entries, in the order in which they last changed."""

    _limits: ReachedLimits = field(factory=ReachedLimits)
    position: int = field(default=0, init=False)
    """The number of changes so far."""
    _entries: dict[ClientIdentity, SharedEntry] = field(factory=dict, init=False)
    _bytes: Usage[str] = field(factory=Usage, init=False)

    def get(self, identity: ClientIdentity) -> SharedEntry | None:
        return self._entries.get(identity)

    # --- this member's own clients ---------------------------------------------------------------

    def record_heartbeat(self, client: SharedClient, now_ms: int) -> bool:
        """Record a heartbeat or an unregistration. Return False if it does not fit."""
        lifetime_ms = (
            HEARTBEAT_TIMEOUT_MS if client.presence is Presence.CONNECTED else RECONNECT_GRACE_MS
        )
        entry = SharedEntry(
            client=client, member=None, heartbeat_ms=now_ms, expires_ms=now_ms + lifetime_ms
        )
        return self._put(entry)

    def disconnected(self, identity: ClientIdentity, connection: str, now_ms: int) -> None:
        """Record a closed connection, unless the client has since moved to another connection."""
        entry = self._entries.get(identity)
        if entry is not None and entry.client.connection == connection and entry.is_present:
            client = evolve(entry.client, presence=Presence.DISCONNECTED, consumer=None)
            self._put(evolve(entry, client=client, expires_ms=now_ms + RECONNECT_GRACE_MS))

    def changes(self, after: int, now_ms: int) -> SharedClients:
        """Return one page of the shareable entries that changed after position `after`."""
        changed_entries = []
        for entry in reversed(self._entries.values()):
            if entry.position <= after:
                break
            if entry.member is None or entry.client.presence is Presence.UNCERTAIN:
                changed_entries.append(entry)
        page, page_bytes = [], 0
        for entry in reversed(changed_entries):
            age_ms, left_ms = now_ms - entry.heartbeat_ms, entry.expires_ms - now_ms
            page.append(evolve(entry.client, age_ms=age_ms, left_ms=left_ms))
            page_bytes += entry.size_bytes
            if page_bytes >= PAGE_BYTES:
                return SharedClients(position=entry.position, clients=tuple(page))
        return SharedClients(position=self.position, clients=tuple(page))

    # --- the clients of other members ------------------------------------------------------------

    def merge(self, client: SharedClient, member: str, now_ms: int) -> bool:
        """Record another member's report. Return False if it is outdated or does not fit."""
        entry = SharedEntry(
            client=client,
            member=member,
            heartbeat_ms=now_ms - client.age_ms,
            expires_ms=now_ms + min(client.left_ms, HEARTBEAT_TIMEOUT_MS),
        )
        existing = self._entries.get(identity_of(client))
        if client.left_ms <= 0 or (existing is not None and not _replaces(entry, existing)):
            return False
        return self._put(entry)

    def lost(self, member: str, now_ms: int) -> list[ClientIdentity]:
        """Mark the clients of an unreachable member as uncertain, and return them."""
        entries = [
            entry
            for entry in self._entries.values()
            if entry.member == member and entry.client.presence is Presence.CONNECTED
        ]
        for entry in entries:
            client = evolve(entry.client, presence=Presence.UNCERTAIN)
            expires_ms = min(entry.expires_ms, now_ms + RECONNECT_GRACE_MS)
            self._put(evolve(entry, client=client, expires_ms=expires_ms))
        return [identity_of(entry.client) for entry in entries]

    def expire(self, now_ms: int) -> list[SharedEntry]:
        """Remove and return the expired entries."""
        expired = [entry for entry in self._entries.values() if entry.expires_ms <= now_ms]
        for entry in expired:
            del self._entries[identity_of(entry.client)]
            self._bytes.add(entry.owner, -entry.size_bytes)
        return expired

    def _put(self, entry: SharedEntry) -> bool:
        identity = identity_of(entry.client)
        existing = self._entries.get(identity)
        growth = entry.size_bytes - (existing.size_bytes if existing else 0)
        entry.owner = existing.owner if existing else owner_of(entry.client)
        if growth > 0 and not self._bytes.has_room(TABLE_BYTES_MAX, entry.owner, growth):
            self._limits.record("shared_client_bytes", entry.owner)
            return False
        self._bytes.add(entry.owner, growth)
        self._entries.pop(identity, None)
        self.position += 1
        entry.position = self.position
        self._entries[identity] = entry
        return True


def _replaces(new: SharedEntry, existing: SharedEntry) -> bool:
    presence = new.client.presence
    if new.client.connection != existing.client.connection:
        return new.heartbeat_ms > existing.heartbeat_ms
    if presence is Presence.UNCERTAIN:
        return False
    return presence is not Presence.DISCONNECTED or existing.client.presence is Presence.CONNECTED
