"""Tracks which consumer popped each message, and releases the message if that consumer leaves.

- If the consumer unregisters, its messages are released immediately, because a consumer finishes or
  abandons its work before it unregisters.
- If its connection closes, its messages are released after `RECONNECT_GRACE_MS`, unless the client
  has reconnected by then.

Only the leader tracks owners. A consumer is tracked only if its heartbeats and pop requests use the
same connection. A proxy pops on behalf of many consumers and sends no heartbeats for them. Those
consumers may still be running when the proxy's connection closes, so their messages stay hidden
until the invisible time expires. The same is true of all messages after a leader change.

If the connection closes or the consumer leaves before the pop's response is sent, the messages are
released immediately, and the delivery does not count as an attempt.

Invariants:
- A handle is valid until its message is moved to the retry topic, so a late acknowledgement still
  takes effect.
- Ownership is local to the leader, but releases are replicated through `ExpirePops`.
"""

from collections.abc import Iterable
from typing import Final

from attrs import define, field, frozen

from dledger_py.broker.clients.client_table import CLOSE_CALLBACK_KEY, RECONNECT_GRACE_MS
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.broker.state.commands.pops import (
    ExpiredPop,
    ExpirePops,
    HandleChange,
    SuspendMessages,
)
from dledger_py.broker.state.feature_level import EXACT_ATTEMPTS, LIFECYCLES
from dledger_py.broker.state.pops import Handle, PopKey
from dledger_py.remoting.router import Connection

POPS_PER_ENTRY_MAX: Final = 1_000
"""The maximum number of pops per log entry. A full entry is at most about 200 KB."""

PRUNE_THRESHOLD: Final = 64  # Finished pops are pruned once a consumer owns this many pops.

OwnedPop = tuple[PopKey, Handle]


@define(eq=False)
class _OwnedPops:
    """The pops that one connection has made for one consumer group."""

    prune_threshold: int
    pops: list[OwnedPop] = field(factory=list)


@frozen
class _OrphanedPops:
    """The pops of a client whose connection has closed."""

    due_ms: int
    client_id: str
    group: str
    pops: list[OwnedPop]


@define(eq=False)
class PopOwners:
    """Tracks the owners of popped messages. Each member has a single instance."""

    broker: BrokerContext
    _owned_pops: IndexedDict[tuple[int, str], _OwnedPops] = field(factory=IndexedDict, init=False)
    """The pops, keyed by connection id and consumer group."""
    _orphaned_pops: list[_OrphanedPops] = field(factory=list, init=False)
    """The pops of disconnected clients, ordered by `due_ms`."""

    def record_pops(self, connection: Connection, group: str, pops: Iterable[OwnedPop]) -> None:
        """Record that a connection has popped messages."""
        if CLOSE_CALLBACK_KEY not in connection.attributes:  # The client sends no heartbeats.
            return
        owned_pops = self._owned_pops.setdefault(
            (connection.id, group), _OwnedPops(PRUNE_THRESHOLD)
        )
        owned_pops.pops += pops
        if len(owned_pops.pops) >= owned_pops.prune_threshold:
            owned_pops.pops = [pop for pop in owned_pops.pops if self._in_flight(pop)]
            owned_pops.prune_threshold = max(PRUNE_THRESHOLD, 2 * len(owned_pops.pops))

    def left(self, connection: Connection, group: str) -> None:
        """Release the messages of a consumer that is leaving its group."""
        owned_pops = self._owned_pops.pop((connection.id, group), None)
        if owned_pops is not None:
            self.release(owned_pops.pops)

    def closed(self, connection: Connection) -> None:
        """Schedule a closed connection's messages for release.

        This must be called before the connection's clients are removed from the client table.
        """
        due_ms = self.broker.monotonic_ms() + RECONNECT_GRACE_MS
        for key in self._owned_pops.keys_with(0, connection.id):
            pops = self._owned_pops.pop(key).pops
            group = self.broker.client_table.consumer_group(key[1])
            client_id = group.consumer_id_on(connection) if group is not None else None
            if client_id is not None:
                self._orphaned_pops.append(_OrphanedPops(due_ms, client_id, key[1], pops))

    def release_expired(self) -> None:
        """Release the messages of clients that have not reconnected in time."""
        now_ms = self.broker.monotonic_ms()
        while self._orphaned_pops and self._orphaned_pops[0].due_ms <= now_ms:
            orphaned_pops = self._orphaned_pops.pop(0)
            group = self.broker.client_table.consumer_group(orphaned_pops.group)
            if group is None or orphaned_pops.client_id not in group.clients:
                self.release(orphaned_pops.pops)

    def release(self, pops: Iterable[OwnedPop]) -> None:
        """Expire the invisible time of these messages, if they are still in flight."""
        broker = self.broker
        if not broker.leadership.leads or not broker.state.feature_level.has(LIFECYCLES):
            return
        rows = [ExpiredPop(*key, *handle) for key, handle in pops if self._in_flight((key, handle))]
        for start in range(0, len(rows), POPS_PER_ENTRY_MAX):
            chunk = tuple(rows[start : start + POPS_PER_ENTRY_MAX])
            broker.proposer.propose(ExpirePops(stamped_ms=broker.now_ms(), pops=chunk))

    def release_undelivered(self, pops: Iterable[OwnedPop]) -> None:
        """Release popped messages that never reached a consumer, without counting an attempt."""
        broker = self.broker
        if not broker.leadership.leads or not broker.state.feature_level.has(EXACT_ATTEMPTS):
            self.release(pops)
            return
        changes = tuple(
            HandleChange(*key, *handle, offset, 0)
            for key, handle in pops
            if (queue := broker.state.pops.get(key)) is not None
            for offset in queue.offsets_in_flight(handle)
        )
        broker.proposer.propose(SuspendMessages(stamped_ms=broker.now_ms(), changes=changes))

    def _in_flight(self, pop: OwnedPop) -> bool:
        key, handle = pop
        queue = self.broker.state.pops.get(key)
        return queue is not None and queue.has(handle)
