"""Remembers which connection popped which messages, to make them available when their consumer
leaves.

    unregisters           at once: a consumer finishes or gives up its work before it says so
    connection ends       after `RETURN_MS`, unless the client has reconnected by then

Only the leader remembers this, and only for consumers that send heartbeats by the connection they
pop by. A proxy pops for many consumers by one connection and sends no heartbeats for them: when
that connection ends, its consumers are still there. What they popped waits for its invisible time,
as does everything after a change of leader.

Messages of an answer that could not be delivered, because the connection had ended or the consumer
had left, are available again immediately, and their delivery does not count as an attempt.

Invariants: a handle is valid until its message is moved to the retry topic, so a late
acknowledgement still counts. What is remembered here is not replicated; ending the invisible time
is (`ExpirePops`).
"""

from collections.abc import Iterable
from typing import Final

from attrs import define, field, frozen

from dledger_py.broker.clients.client_table import RETURN_MS, WATCHED
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.broker.state.commands.pops import ExpirePops, SuspendMessages
from dledger_py.broker.state.feature_level import EXACT_ATTEMPTS, LIFECYCLES
from dledger_py.broker.state.pops import Handle, PopKey
from dledger_py.remoting.router import Connection

EXPIRED_MAX: Final = 1_000
"""Pops of one log entry: 200 KB with the longest names."""

PRUNED_FROM: Final = 64  # pops of one consumer; from here on, those that are over are removed

Taken = tuple[PopKey, Handle]


@define(eq=False)
class _Owned:
    """What one connection popped for one group."""

    pruned_at: int
    taken: list[Taken] = field(factory=list)


@frozen
class _Gone:
    """What a client had popped whose connection has ended."""

    due_ms: int
    client_id: str
    group: str
    taken: list[Taken]


@define(eq=False)
class PopOwners:
    """One instance serves the whole member."""

    broker: BrokerContext
    _owned: IndexedDict[tuple[int, str], _Owned] = field(factory=IndexedDict, init=False)
    """By connection id and group."""
    _gone: list[_Gone] = field(factory=list, init=False)
    """Ordered by `due_ms`."""

    def took(self, connection: Connection, group: str, taken: Iterable[Taken]) -> None:
        """A connection has popped messages."""
        if WATCHED not in connection.attributes:  # no client beats by it
            return
        owned = self._owned.setdefault((connection.id, group), _Owned(PRUNED_FROM))
        owned.taken += taken
        if len(owned.taken) >= owned.pruned_at:
            owned.taken = [each for each in owned.taken if self._in_flight(each)]
            owned.pruned_at = max(PRUNED_FROM, 2 * len(owned.taken))

    def left(self, connection: Connection, group: str) -> None:
        """The consumer leaves the group."""
        owned = self._owned.pop((connection.id, group), None)
        if owned is not None:
            self.give_back(owned.taken)

    def closed(self, connection: Connection) -> None:
        """The connection has ended. Must be called before its clients leave the client table."""
        due_ms = self.broker.monotonic_ms() + RETURN_MS
        for key in self._owned.keys_with(0, connection.id):
            taken = self._owned.pop(key).taken
            members = self.broker.client_table.consumer_group(key[1])
            client_id = members.beats_by(connection) if members is not None else None
            if client_id is not None:
                self._gone.append(_Gone(due_ms, client_id, key[1], taken))

    def look(self) -> None:
        """Give back the messages of clients that have not reconnected in time."""
        now_ms = self.broker.monotonic_ms()
        while self._gone and self._gone[0].due_ms <= now_ms:
            gone = self._gone.pop(0)
            members = self.broker.client_table.consumer_group(gone.group)
            if members is None or gone.client_id not in members.clients:
                self.give_back(gone.taken)

    def give_back(self, taken: Iterable[Taken]) -> None:
        """End the invisible time of these messages, if they are in flight."""
        broker = self.broker
        if not broker.leadership.leads or not broker.state.feature_level.has(LIFECYCLES):
            return
        rows = [(*key, *handle) for key, handle in taken if self._in_flight((key, handle))]
        for at in range(0, len(rows), EXPIRED_MAX):
            part = tuple(rows[at : at + EXPIRED_MAX])
            broker.proposer.propose(ExpirePops(stamped_ms=broker.now_ms(), pops=part))

    def give_back_undelivered(self, taken: Iterable[Taken]) -> None:
        """As `give_back`, for the messages of one pop that no consumer has seen."""
        broker = self.broker
        if not broker.leadership.leads or not broker.state.feature_level.has(EXACT_ATTEMPTS):
            self.give_back(taken)
            return
        changes = tuple(
            (*key, *handle, offset, 0)
            for key, handle in taken
            if (queue := broker.state.pops.get(key)) is not None
            for offset in queue.offsets_in_flight(handle)
        )
        broker.proposer.propose(SuspendMessages(stamped_ms=broker.now_ms(), changes=changes))

    def _in_flight(self, taken: Taken) -> bool:
        key, handle = taken
        queue = self.broker.state.pops.get(key)
        return queue is not None and queue.has(handle)
