"""Records that a consumer group has subscribed to a topic.

A subscription is proposed immediately if its consumers can skip no message, either as history (see
`state.positions`) or on request (see `consume.skipped_history`). Otherwise, the group may be new
only to this broker group, so the subscription waits until `new_group_checks` has queried the
others.

A consumer may stop before any leader has recorded its subscription. Every member therefore
remembers the unrecorded subscriptions that it sees in heartbeats. It proposes them if it is
elected, and otherwise reports them to the leader (see `subscription_reports`).
"""

from collections.abc import Callable, Container, Iterable, Iterator
from itertools import batched
from typing import Final

import trio
from attrs import define, field, frozen

from dledger_py.broker.clients.client_table import ConsumerGroup
from dledger_py.broker.errors import NoLeader
from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.broker.proposing.proposer import Proposer
from dledger_py.broker.state.change_times import GROUP
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.offsets import Subscribe
from dledger_py.broker.state.positions import history_end_for_new_group, needs_subscription
from dledger_py.broker.state.subscribers import SubscriberRow
from dledger_py.broker.state.tables import Tables
from dledger_py.limits import has_room
from dledger_py.remoting.commands.heartbeats import MessageModel

ROWS_PER_ENTRY_MAX: Final = 1_000  # With maximum-length names, a full entry is 250 kB.

UNRECORDED_MAX: Final = 10_000
"""The limit on remembered subscriptions, which the consumer groups share."""

Callback = Callable[[Exception | None], None]
"""A callback that receives None on success, or the error to send to the client."""


@frozen(kw_only=True)
class HeartbeatOrigin:
    """When a heartbeat arrived, on the monotonic clock, and who sent it."""

    received_ms: int
    users: tuple[str, ...]
    """The authenticated users, any of whom may have signed the heartbeat."""
    host: str


@define(eq=False)
class WaitingSubscription:
    """A subscription that waits for the other broker groups, and the requests that wait for it."""

    row: SubscriberRow
    since_s: float
    callbacks: list[Callback] = field(factory=list)

    def complete(self, error: Exception | None) -> None:
        """Continue or fail the requests that have been waiting."""
        callbacks, self.callbacks = self.callbacks, []
        for callback in callbacks:
            callback(error)


@define(eq=False)
class NewSubscriptions:
    """Proposes subscriptions. Only the leader may add them."""

    _state: Tables
    _proposer: Proposer
    _now_ms: Callable[[], int]
    _has_name_servers: bool
    waiting: dict[tuple[str, str], WaitingSubscription] = field(factory=dict, init=False)
    added: trio.Event = field(factory=trio.Event, init=False)
    """Set when a subscription starts to wait."""
    unrecorded: IndexedDict[tuple[str, str], HeartbeatOrigin] = field(
        factory=IndexedDict, init=False
    )
    """The latest heartbeat that announced each (group, topic) pair."""

    def remember(self, groups: Iterable[ConsumerGroup], origin: HeartbeatOrigin) -> None:
        """Keep these groups' subscriptions until they are recorded. Any member may call this."""
        unrecorded = self.unrecorded
        for pair in self._needed(groups):
            used = unrecorded.count_with(0, pair[0])
            if has_room(UNRECORDED_MAX, total=len(unrecorded), used=used):
                unrecorded[pair] = origin

    def forget_recorded(self, topics: Iterable[str]) -> None:
        """Forget the subscriptions that have been recorded, so that an operator can end them."""
        for topic in topics:
            for pair in self.unrecorded.keys_with(1, topic):
                if not needs_subscription(self._state, *pair):
                    del self.unrecorded[pair]

    def forget_deleted(self, group: str, monotonic_ms: int) -> None:
        """Forget the subscriptions that precede a group's deletion, which has just been applied.

        The time of the deletion is lost if the group returns.
        """
        deleted_ms = self._state.change_times.get(GROUP, group)
        for pair in self.unrecorded.keys_with(0, group):
            age_ms = monotonic_ms - self.unrecorded[pair].received_ms
            if deleted_ms is None or deleted_ms >= self._now_ms() - age_ms:
                del self.unrecorded[pair]

    def add_connected(self, groups: Iterable[ConsumerGroup]) -> None:
        """Record the subscriptions that these groups' consumers list in their heartbeats."""
        self._add_all((), groups)

    def add_all_known(self, groups: Iterable[ConsumerGroup]) -> None:
        """Like `add_connected`, but include the subscriptions of consumers that have stopped."""
        remembered = [pair for pair in self.unrecorded if needs_subscription(self._state, *pair)]
        self._add_all(remembered, groups)

    def _needed(self, groups: Iterable[ConsumerGroup]) -> Iterator[tuple[str, str]]:
        return (
            (group.name, topic)
            for group in groups
            if group.message_model is MessageModel.CLUSTERING
            for topic in group.subscriptions
            if needs_subscription(self._state, group.name, topic)
        )

    def _add_all(self, pairs: Iterable[tuple[str, str]], groups: Iterable[ConsumerGroup]) -> None:
        groups = list(groups)
        rows = (self._row(*pair) for pair in dict.fromkeys([*pairs, *self._needed(groups)]))
        self.add_rows(rows, {group.name for group in groups if group.skips_history})

    def add_rows(self, rows: Iterable[SubscriberRow], skipping: Container[str] = ()) -> None:
        """Record subscriptions, after querying the other broker groups about those with history.

        For the consumer groups in `skipping`, every stored message is history.
        """
        ready = (row for row in rows if self._wait_if_unsure(row, row.group in skipping) is None)
        for batch in batched(ready, ROWS_PER_ENTRY_MAX):
            self.propose(batch)

    def add(
        self, group: str, topic: str, on_recorded: Callback, *, skips_history: bool = False
    ) -> bool:
        """Record a subscription for a request, if one is needed.

        If the request must wait for it, return True and call `on_recorded` later.
        """
        if not needs_subscription(self._state, group, topic):
            return False
        row = self._row(group, topic)
        if (waiting := self._wait_if_unsure(row, skips_history)) is not None:
            waiting.callbacks.append(on_recorded)
        else:
            self.propose((row,), on_recorded)
        return True

    def propose(self, rows: tuple[SubscriberRow, ...], on_recorded: Callback | None = None) -> None:
        """Propose subscriptions whose history is known."""
        complete = on_recorded or (lambda _error: None)
        command = Subscribe(stamped_ms=self._now_ms(), rows=rows)
        self._proposer.submit(encode_command(command), lambda _reply: complete(None), complete)

    def forget(self) -> None:
        """Fail the waiting requests after a leader change."""
        waiting, self.waiting = self.waiting, {}
        for subscription in waiting.values():
            subscription.complete(NoLeader())

    def _row(self, group: str, topic: str) -> SubscriberRow:
        state = self._state
        history_ends = tuple(
            (queue_id, end)
            for queue_id in state.queues.queue_ids(topic)
            if (end := history_end_for_new_group(state, topic, queue_id)) is not None
            and end > state.first_readable_offset(topic, queue_id)
        )
        return SubscriberRow(group, topic, self._now_ms(), history_ends)

    def _wait_if_unsure(
        self, row: SubscriberRow, skips_history: bool
    ) -> WaitingSubscription | None:
        pair = row.group, row.topic
        may_skip = row.history_ends or (skips_history and self._state.queues.ends(row.topic))
        if pair not in self.waiting and may_skip and self._has_name_servers:
            self.waiting[pair] = WaitingSubscription(row, trio.current_time())
            self.added.set()
        return self.waiting.get(pair)
