"""Tracks which lite topics may have messages for each client, and where to notify the client.

A client can have thousands of lite topics, and a wildcard group has all of them, so a pop cannot
check them all. It checks only the *candidates*. A lite topic becomes a candidate when it receives a
message, gains a subscriber or has its offset reset. It stops being one when a pop finds that the
consumer group has acknowledged all of its messages.

Invariant: This is local state that every member derives from the replicated state. A missing list
of candidates is rebuilt when the client next pops.
"""

from collections.abc import Iterator
from functools import partial
from typing import Final

from attrs import define, field

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.broker.pop.held_pops import HeldPops
from dledger_py.broker.pop.lite_evictions import LiteEvictions
from dledger_py.broker.state.effects import LiteSubscriptionChanged
from dledger_py.broker.state.lite_subscriptions import LiteClient
from dledger_py.broker.state.lite_topics import LiteTopic
from dledger_py.broker.state.tables import Tables
from dledger_py.remoting.commands.lite import NotifyUnsubscribeLite
from dledger_py.remoting.router import Connection, RequestContext

CLIENT_ID_MAX: Final = 512
"""The maximum length of a client id in characters. The id is stored with the subscription."""

WILDCARD_CANDIDATES_MAX: Final = 10_000
"""The maximum number of candidates per wildcard group. A scan of all lite topics finds the rest."""

SCANNED_BUCKETS: Final = 64
"""The number of buckets that a scan examines at a time. With a million lite topics, this takes 2
ms.
"""

UNUSED_CONNECTIONS_MAX: Final = 1_000
"""The connections of clients without a subscription are forgotten when there are this many."""


@define(eq=False)
class _Wildcard:
    """The candidates of a wildcard group, which all of its clients share."""

    parent: str
    names: dict[str, None] = field(factory=dict)
    unscanned: list[int] = field(factory=list)
    """The buckets that the current scan has not examined yet."""
    needs_scan: bool = True
    """Whether lite topics with messages may be missing even after the current scan."""
    is_scanning: bool = False


@define(eq=False)
class LiteClients:
    """The candidates and connections of the clients that consume lite topics on this member."""

    _state: Tables
    _held_pops: HeldPops
    evictions: LiteEvictions = field(factory=LiteEvictions, init=False)
    _candidates: dict[LiteClient, dict[str, None]] = field(factory=dict, init=False)
    _wildcards: dict[str, _Wildcard] = field(factory=dict, init=False)
    _to_wake: dict[tuple[str, str | None], None] = field(factory=dict, init=False)
    """The clients that have new candidates. A client id of None stands for a whole group."""
    _connections: dict[LiteClient, Connection] = field(factory=dict, init=False)

    def record_connection(self, group: str, client_id: str, context: RequestContext) -> None:
        """Remember where to notify a client. For a forwarded request, the follower does this."""
        is_valid = group in self._state.groups and len(client_id) <= CLIENT_ID_MAX
        if not is_valid or FORWARDED_BY in context.frame.fields:
            return
        subscriptions = self._state.lite_subscriptions.by_client
        if len(self._connections) > 2 * len(subscriptions) + UNUSED_CONNECTIONS_MAX:
            known = self._connections.items()
            self._connections = {key: value for key, value in known if key in subscriptions}
        self._connections[group, client_id] = context.connection

    def unfinished(self, client: LiteClient, parent: str) -> Iterator[tuple[str, LiteTopic]]:
        """Yield the client's lite topics that have unacknowledged messages.

        Each yielded lite topic moves to the end of the candidates, so that they all get a turn.
        """
        state, group = self._state, client[0]
        is_wildcard = state.groups.options(group).is_wildcard
        candidates = (
            self._of_wildcard(group, parent) if is_wildcard else self._of_client(client, parent)
        )
        self._schedule_scan(group)  # A pop that fills its response does not finish the loop.
        for name in list(candidates):
            candidates.pop(name, None)
            if not is_wildcard and name not in state.lite_subscriptions.names(client, parent):
                continue
            row = state.lite_topics.get(parent, name)
            if row is not None and self._is_unfinished(group, parent, row):
                candidates[name] = None
                yield name, row
        self._schedule_scan(group)

    def add_candidate(self, parent: str, name: str, group: str | None = None) -> None:
        """Make a lite topic a candidate in one group or in all groups. Call `wake` afterwards."""
        for client in self._state.lite_subscriptions.subscribers(parent, name):
            if group in (None, client[0]):
                if client in self._candidates:
                    self._candidates[client][name] = None
                self._to_wake[client] = None
        for wildcard_group, wildcard in self._wildcards.items():
            if wildcard.parent == parent and group in (None, wildcard_group):
                if len(wildcard.names) < WILDCARD_CANDIDATES_MAX:
                    wildcard.names[name] = None
                elif name not in wildcard.names:
                    wildcard.needs_scan = True
                self._to_wake[wildcard_group, None] = None

    def wake(self) -> None:
        """Wake the pops that have new candidates.

        One log entry can affect a thousand lite topics, and each pop should search only once.
        """
        if self._to_wake:
            clients, self._to_wake = self._to_wake, {}
            for client in clients:
                self._held_pops.wake_lite(*client)

    def subscription_changed(self, change: LiteSubscriptionChanged) -> None:
        """Update a client's candidates, and notify it of the lite topics that it has lost."""
        client = (change.group, change.client_id)
        subscription = self._state.lite_subscriptions.by_client.get(client)
        evicted = self.evictions.update(change, subscription.names if subscription else frozenset())
        if connection := self._connections.get(client):
            for name in evicted:
                connection.request(
                    NotifyUnsubscribeLite(
                        lite_topic=name, consumer_group=change.group, client_id=change.client_id
                    )
                )
        if subscription is None:
            self._candidates.pop(client, None)
        elif client in self._candidates:
            self._candidates[client].update(dict.fromkeys(change.added))
        if change.added:
            self._held_pops.wake_lite(*client)

    def group_changed(self, group: str) -> None:
        """Make a group's waiting pops start over, because its attributes may have changed."""
        self._wildcards.pop(group, None)
        self._held_pops.wake_lite(group)

    def _is_unfinished(self, group: str, parent: str, row: LiteTopic) -> bool:
        offset = self._state.lite_topics.parents[parent].offset(group, row)
        return (offset or 0) < row.next_offset

    def _of_client(self, client: LiteClient, parent: str) -> dict[str, None]:
        subscription = self._state.lite_subscriptions.by_client.get(client)
        if subscription is None or subscription.parent != parent:
            return {}
        if client not in self._candidates:
            self._candidates[client] = dict.fromkeys(sorted(subscription.names))
        return self._candidates[client]

    def _of_wildcard(self, group: str, parent: str) -> dict[str, None]:
        if group not in self._wildcards:
            wildcard = self._wildcards[group] = _Wildcard(parent)
            self._scan_some(group, wildcard)
        return self._wildcards[group].names

    def _schedule_scan(self, group: str) -> None:
        """Continue a wildcard group's scan in the background, if there is room for candidates."""
        wildcard = self._wildcards.get(group)
        if (
            wildcard is None
            or wildcard.is_scanning
            or not (wildcard.unscanned or wildcard.needs_scan)
        ):
            return
        if len(wildcard.names) < WILDCARD_CANDIDATES_MAX:
            wildcard.is_scanning = True
            self._held_pops.call_soon(
                partial(self._continue_scan, group, wildcard), f"group {group}"
            )

    def _continue_scan(self, group: str, wildcard: _Wildcard) -> None:
        wildcard.is_scanning = False
        if self._scan_some(group, wildcard):
            self._held_pops.wake_lite(group)
        self._schedule_scan(group)

    def _scan_some(self, group: str, wildcard: _Wildcard) -> bool:
        """Examine the next few buckets, and return whether they contained new candidates."""
        lite_topics, count = self._state.lite_topics, len(wildcard.names)
        if not wildcard.unscanned:
            wildcard.unscanned, wildcard.needs_scan = lite_topics.rows.bucket_numbers(), False
        for _ in range(min(SCANNED_BUCKETS, len(wildcard.unscanned))):
            for name, row in lite_topics.in_bucket(
                wildcard.parent, wildcard.unscanned.pop()
            ).items():
                if self._is_unfinished(group, wildcard.parent, row):
                    wildcard.names[name] = None
        return len(wildcard.names) > count
