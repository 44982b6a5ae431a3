"""Tracks which consumer popped each message, and expires its lease if that consumer leaves.

- If the consumer unregisters, its leases expire immediately, because a consumer finishes or
  abandons its work before it unregisters.
- If its connection closes, its leases expire after `RECONNECT_GRACE_MS`, unless the client
  has reconnected by then. The consumer may have died, so the deliveries are marked as interrupted
  (see `suspects`).
- If it is connected but silent, for example because a handler holds the GIL, its leases are renewed
  for as long as it has requested (`hold_time`).

A message that the consumer has renewed stays invisible until its lease expires, even if the
consumer leaves.

Only the leader tracks owners. A consumer is tracked only if its heartbeats and pop requests use the
same connection, or if it has a stand-in (see `relayed_connections`). Apache's proxy pops on behalf
of many consumers and sends no heartbeats for them. Those consumers may still be running when its
connection closes, so their messages stay hidden until the invisible time expires. After a leader
change, the same is true of each message until its consumer renews it.

If the connection closes or the consumer leaves before the pop's response is sent, the messages are
released immediately, and the delivery does not count as an attempt.

Invariants:
- A handle is valid until its message is moved to the retry topic, so a late acknowledgement still
  takes effect.
- Ownership is local to the leader, but expiries are replicated through `ExpirePops`.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import batched
from typing import Final

from attrs import define, field, frozen

from dledger_py.actors import Signal
from dledger_py.broker.clients.client_table import (
    CLOSE_CALLBACK_KEY,
    RECONNECT_GRACE_MS,
    ClientTable,
    ConnectedClient,
)
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.broker.pop.invisible_time import INVISIBLE_MS_MAX
from dledger_py.broker.state.commands.pops import (
    ExpirePops,
    HandleChange,
    InterruptCohort,
    ReleaseMessages,
    RenewPops,
)
from dledger_py.broker.state.handles import PopHandle
from dledger_py.remoting.commands.connection_reports import ReportedConsumer
from dledger_py.remoting.commands.pop import (
    ALONE_DEATHS,
    HOLD_INTERVAL_FRACTION,
    ChangeInvisibleTime,
    PopMessage,
)
from dledger_py.remoting.router import Connection

POPS_PER_ENTRY_MAX: Final = 1_000
"""The maximum number of pops per log entry. A full entry is at most about 200 KB."""

PRUNE_THRESHOLD: Final = 64  # Finished pops are pruned once a consumer owns this many pops.

HELD_INVISIBLE_MS_MIN: Final = 1_000
"""The shortest renewal, which limits how often a silent consumer causes a log entry."""

SILENCE_FRACTION: Final = 1.5 * HOLD_INTERVAL_FRACTION
"""The fraction of its invisible time after which a consumer without requests counts as silent."""

REPORTED_CONSUMERS_KEY: Final = "reported consumers"
"""The attribute of a stand-in that lists the consumers that send heartbeats on the connection."""

Owner = tuple[int, str]
"""(connection id, consumer group)."""


@define(eq=False)
class _OwnedPops:
    """The pops that one connection has made for one consumer group."""

    prune_threshold: int
    pops: dict[PopHandle, bool] = field(factory=dict)
    """Whether the consumer has renewed each pop."""
    unconfirmed: PopHandle | None = None
    """The suspect that the consumer has not started to process."""
    invisible_ms: int = 0
    """The invisible time of the consumer's last request that had a `hold_time`."""
    hold_ms: int = 0
    """The `hold_time` of that request."""
    silent_at_ms: int = 0
    """When the leases are next renewed, unless the consumer sends a request."""
    held_until_ms: int = 0


@frozen
class _OrphanedPops:
    """The pops of a client whose connection has closed."""

    due_ms: int
    client_id: str
    group: str
    pops: list[PopHandle]


@define(eq=False)
class PopOwners:
    """Tracks the owners of popped messages. `held_leases` schedules their renewals."""

    broker: BrokerContext
    heard: Signal[Owner] = field(factory=Signal, init=False)
    """A consumer whose leases may be held has sent a request."""
    _owned_pops: IndexedDict[Owner, _OwnedPops] = field(factory=IndexedDict, init=False)
    _orphaned_pops: list[_OrphanedPops] = field(factory=list, init=False)
    """The pops of disconnected clients, ordered by `due_ms`."""

    def record_pops(
        self, connection: Connection, request: PopMessage, pops: Iterable[PopHandle]
    ) -> None:
        """Record that a connection has popped messages."""
        self._record(connection, request, dict.fromkeys(pops, False))

    def await_confirmation(self, connection: Connection, suspect: PopHandle) -> None:
        """Do not blame a recorded suspect for a death until its consumer has renewed it."""
        if owned_pops := self._owned_pops.get((connection.id, suspect.group)):
            owned_pops.unconfirmed = suspect

    def record_renewal(
        self, connection: Connection, request: ChangeInvisibleTime, pop_ms: int
    ) -> None:
        """Record that a consumer keeps a message, whose handle now has this timestamp."""
        group_queue = (request.consumer_group, request.topic, request.queue_id)
        queue, first_offset = self.broker.state.pops.get(group_queue), request.offset
        if queue is not None and (message := queue.order.held.get(request.offset)) is not None:
            first_offset = message.first_offset or 0
        self._record(connection, request, {PopHandle(*group_queue, first_offset, pop_ms): True})
        owned_pops = self._owned_pops.get((connection.id, request.consumer_group))
        suspect = owned_pops.unconfirmed if owned_pops else None
        location = (group_queue, request.offset)
        if owned_pops and suspect and (suspect.group_queue, suspect.first_offset) == location:
            owned_pops.unconfirmed = None

    def _record(
        self,
        connection: Connection,
        request: PopMessage | ChangeInvisibleTime,
        pops: dict[PopHandle, bool],
    ) -> None:
        if not is_tracked(connection) or connection.closed:
            return
        owner = (connection.id, request.consumer_group)
        if (owned_pops := self._owned_pops.get(owner)) is None:
            owned_pops = self._owned_pops[owner] = _OwnedPops(PRUNE_THRESHOLD)
        for pop, is_renewed in pops.items():
            owned_pops.pops.setdefault(pop, is_renewed)
        if len(owned_pops.pops) >= owned_pops.prune_threshold:
            self._prune(owned_pops)
        if request.hold_time:
            self.heard_from(connection, request)

    def heard_from(self, connection: Connection, request: PopMessage | ChangeInvisibleTime) -> None:
        """Record a request with a `hold_time`, which shows that its consumer is not silent."""
        owner = (connection.id, request.consumer_group)
        if (owned_pops := self._owned_pops.get(owner)) is None:
            return
        if not owned_pops.invisible_ms:
            connection.watch_peer()
        if isinstance(request, PopMessage) or not owned_pops.invisible_ms:
            owned_pops.invisible_ms = max(HELD_INVISIBLE_MS_MIN, request.invisible_time)
        owned_pops.hold_ms = min(request.hold_time or 0, INVISIBLE_MS_MAX)
        self._postpone_silence(owner, owned_pops)

    def polled(self, connection: Connection, group: str) -> None:
        """Like `heard_from`, for a pop that waits on a follower."""
        if owned_pops := self._owned_pops.get((connection.id, group)):
            self._postpone_silence((connection.id, group), owned_pops)

    def _postpone_silence(self, owner: Owner, owned_pops: _OwnedPops) -> None:
        now_ms = self.broker.now_ms()
        owned_pops.silent_at_ms = now_ms + int(owned_pops.invisible_ms * SILENCE_FRACTION)
        owned_pops.held_until_ms = now_ms + owned_pops.hold_ms
        self.heard.publish(owner)

    def skip_time(self, skipped_ms: int) -> None:
        """Do not count the time that a test's clock skips as the silence of any consumer."""
        for owned_pops in self._owned_pops.values():
            owned_pops.silent_at_ms += skipped_ms
            owned_pops.held_until_ms += skipped_ms

    def has_leases(self, connection: Connection) -> bool:
        """Check whether a connection has messages that it may still be processing."""
        owners = self._owned_pops.keys_with(0, connection.id)
        return any(self.is_leased(pop) for owner in owners for pop in self._owned_pops[owner].pops)

    def is_leased(self, pop: PopHandle) -> bool:
        """Check whether a pop has messages that have neither been returned nor expired."""
        queue, now_ms = self.broker.state.pops.get(pop.group_queue), self.broker.now_ms()
        leases = queue.leases(pop.pop_id) if queue is not None else ()
        return any(lease.until_ms > now_ms for lease in leases)

    def is_leased_or_renewed(self, pop: PopHandle) -> bool:
        """Like `is_leased` for a pop of one message, whose handle a renewal may have replaced."""
        queue = self.broker.state.pops.get(pop.group_queue)
        renewed = [
            pop._replace(pop_ms=pop_id.pop_ms)
            for pop_id in (queue.checkpoints if queue else ())
            if pop_id.first_offset == pop.first_offset
        ]
        return any(map(self.is_leased, (pop, *renewed)))

    def all(self) -> list[Owner]:
        return list(self._owned_pops)

    def renewal_due_ms(self, owner: Owner) -> int | None:
        """Return when a consumer counts as silent, or None if its leases are not held."""
        owned_pops = self._owned_pops.get(owner)
        if owned_pops is None or not owned_pops.pops:
            return None
        is_held = owned_pops.silent_at_ms < owned_pops.held_until_ms
        return owned_pops.silent_at_ms if is_held else None

    def renew(self, owner: Owner, now_ms: int) -> None:
        """Renew the leases of a silent consumer."""
        owned_pops = self._owned_pops[owner]
        self._prune(owned_pops)
        invisible_ms = owned_pops.invisible_ms
        owned_pops.silent_at_ms = now_ms + int(invisible_ms * SILENCE_FRACTION)
        for rows in self._rows(owned_pops.pops):
            command = RenewPops(stamped_ms=now_ms, invisible_ms=invisible_ms, pops=rows)
            self.broker.proposer.propose(command)

    def left(self, connection: Connection, group: str) -> None:
        """Expire the leases of a consumer that is leaving its group."""
        owned_pops = self._owned_pops.pop((connection.id, group), None)
        if owned_pops is not None:
            self.expire(pop for pop, is_renewed in owned_pops.pops.items() if not is_renewed)

    def closed(self, connection: Connection) -> None:
        """Schedule the expiry of a closed connection's leases.

        This must be called before the connection's clients are removed from the client table.
        """
        due_ms = self.broker.monotonic_ms() + RECONNECT_GRACE_MS
        for owner in self._owned_pops.keys_with(0, connection.id):
            suspect = self._owned_pops[owner].unconfirmed
            if suspect is not None and self.is_leased(suspect):
                self.release_undelivered([suspect])
            owned_pops = self._owned_pops.pop(owner).pops
            for rows in self._rows(filter(self.is_leased, owned_pops)):
                command = InterruptCohort(
                    stamped_ms=self.broker.now_ms(), pops=rows, alone_deaths=ALONE_DEATHS
                )
                self.broker.proposer.propose(command)
            pops = [pop for pop, is_renewed in owned_pops.items() if not is_renewed]
            if client := consumer_on(self.broker.client_table, connection, owner[1]):
                self._orphaned_pops.append(_OrphanedPops(due_ms, client.client_id, owner[1], pops))

    def forget(self, connection: Connection) -> None:
        """Stop tracking a connection whose consumers may still be running."""
        self._owned_pops.remove_with(0, connection.id)

    def expire_orphaned(self) -> None:
        """Expire the leases of clients that have not reconnected in time."""
        now_ms = self.broker.monotonic_ms()
        while self._orphaned_pops and self._orphaned_pops[0].due_ms <= now_ms:
            orphaned_pops = self._orphaned_pops.pop(0)
            group = self.broker.client_table.consumer_group(orphaned_pops.group)
            if group is None or orphaned_pops.client_id not in group.clients:
                self.expire(orphaned_pops.pops)

    def expire(self, pops: Iterable[PopHandle]) -> None:
        """Expire the leases of these pops. A message that has been returned keeps its delay."""
        for rows in self._rows(filter(self.is_leased, pops)):
            self.broker.proposer.propose(ExpirePops(stamped_ms=self.broker.now_ms(), pops=rows))

    def release_undelivered(self, pops: Iterable[PopHandle]) -> None:
        """Release popped messages that never reached a consumer, without counting an attempt."""
        broker = self.broker
        if not broker.leadership.leads:
            return
        changes = tuple(
            HandleChange(*pop, offset, 0)
            for pop in pops
            if (queue := broker.state.pops.get(pop.group_queue)) is not None
            for offset in queue.offsets_in_flight(pop.pop_id)
        )
        broker.proposer.propose(ReleaseMessages(stamped_ms=broker.now_ms(), changes=changes))

    def _rows(self, pops: Iterable[PopHandle]) -> Iterator[tuple[PopHandle, ...]]:
        """Yield the rows for each log entry, if this member is the leader."""
        if self.broker.leadership.leads:
            yield from batched(list(pops), POPS_PER_ENTRY_MAX)

    def _prune(self, owned_pops: _OwnedPops) -> None:
        owned_pops.pops = {
            pop: is_renewed
            for pop, is_renewed in owned_pops.pops.items()
            if self._is_in_flight(pop)
        }
        owned_pops.prune_threshold = max(PRUNE_THRESHOLD, 2 * len(owned_pops.pops))

    def _is_in_flight(self, pop: PopHandle) -> bool:
        queue = self.broker.state.pops.get(pop.group_queue)
        return queue is not None and queue.has(pop.pop_id)


def is_tracked(connection: Connection) -> bool:
    """Check whether the end of a connection is that of a consumer."""
    return CLOSE_CALLBACK_KEY in connection.attributes


def consumer_on(
    clients: ClientTable, connection: Connection, name: str
) -> ConnectedClient | ReportedConsumer | None:
    """Return the client that sends heartbeats for a consumer group on a connection, if any."""
    reported: Sequence[ReportedConsumer] | None = connection.attributes.get(REPORTED_CONSUMERS_KEY)
    if reported is not None:
        return next((consumer for consumer in reported if consumer.group == name), None)
    group = clients.consumer_group(name)
    client_id = group.consumer_id_on(connection) if group is not None else None
    return group.clients.get(client_id) if group is not None and client_id else None
