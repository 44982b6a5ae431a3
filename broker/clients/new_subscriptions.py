"""Records on the leader that a consumer group has subscribed to a topic.

A subscription to a topic without history (see `state.positions`) is proposed immediately.
Otherwise, the group may be new only to this broker group, so the subscription waits until
`new_group_checks` has queried the others.
"""

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

import trio
from attrs import define, field

from dledger_py.broker.clients.client_table import ConsumerGroup
from dledger_py.broker.errors import NoLeader
from dledger_py.broker.proposing.proposer import Proposer
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.offsets import Subscribe
from dledger_py.broker.state.positions import history_end_for_new_group, needs_subscription
from dledger_py.broker.state.subscribers import SubscriberRow
from dledger_py.broker.state.tables import Tables
from dledger_py.remoting.commands.heartbeats import MessageModel

ROWS_PER_ENTRY_MAX: Final = 1_000  # With maximum-length names, a full entry is 250 kB.

Callback = Callable[[Exception | None], None]
"""A callback that receives None on success, or the error to send to the client."""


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

    def add_connected(self, groups: Iterable[ConsumerGroup]) -> None:
        """Record the subscriptions that these groups' consumers list in their heartbeats."""
        rows = (
            self._row(group.name, topic)
            for group in groups
            if group.message_model is MessageModel.CLUSTERING
            for topic in group.subscriptions
            if needs_subscription(self._state, group.name, topic)
        )
        ready = (row for row in rows if self._wait_if_unsure(row) is None)
        while batch := tuple(islice(ready, ROWS_PER_ENTRY_MAX)):
            self.propose(batch)

    def add(self, group: str, topic: str, on_recorded: Callback) -> bool:
        """Record a subscription for a request, if one is needed.

        If the request must wait for it, return True and call `on_recorded` later.
        """
        if not needs_subscription(self._state, group, topic):
            return False
        row = self._row(group, topic)
        if (waiting := self._wait_if_unsure(row)) is not None:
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

    def _wait_if_unsure(self, row: SubscriberRow) -> WaitingSubscription | None:
        pair = row.group, row.topic
        if pair not in self.waiting and row.history_ends and self._has_name_servers:
            self.waiting[pair] = WaitingSubscription(row, trio.current_time())
            self.added.set()
        return self.waiting.get(pair)
