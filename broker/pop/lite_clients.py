"""Tracks which lite topics may have messages for each client, and where to notify the client.

A client can have thousands of lite topics, and a wildcard group has all of them, so a pop cannot
check them all. It checks only the *candidates*. A lite topic becomes a candidate when it receives a
message, gains a subscriber or has its offset reset. It stops being one when a pop finds that the
consumer group has acknowledged all of its messages.

Invariant: This is local state that every member derives from the replicated state. A missing list
of candidates is rebuilt when the client next pops.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Final

from attrs import define, field

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.broker.pop.held_pops import HeldPops
from dledger_py.broker.state.effects import LiteSubscriptionChanged
from dledger_py.broker.state.lite_subscriptions import SUBSCRIPTIONS_MAX, LiteClient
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


REMEMBERED_MAX: Final = SUBSCRIPTIONS_MAX
"""The limit on evictions, and on lapsed subscriptions. The oldest are forgotten first."""


@define(eq=False)
class LiteEvictions:
    """Remembers the exclusive lite topics that clients have lost, until they show that they know.

    The notification of an eviction can be lost, and the client's renewals then keep naming the lite
    topic. The replicated state cannot distinguish this from a subscription that has merely lapsed.

    Invariant: This is local state that every member derives from the entries that it applies, so a
    new leader has it too. If it is missing, a renewal is denied only what another client holds.
    """

    _lost: OrderedDict[LiteClient, dict[str, int]] = field(factory=OrderedDict, init=False)
    """When each client lost each lite topic."""
    _lost_count: int = field(default=0, init=False)
    _claimed: dict[LiteClient, set[str]] = field(factory=dict, init=False)
    """The lost lite topics that each client has named in a renewal that is not applied yet."""
    _lapsed: OrderedDict[tuple[str, str], str] = field(factory=OrderedDict, init=False)
    """The client id of each lapsed subscription, by consumer group and lite topic."""

    def is_unconfirmed(self, client: LiteClient) -> bool:
        """Check whether the client may have missed an eviction."""
        return client in self._lost

    def claim(self, client: LiteClient, names: Iterable[str], since_ms: int) -> set[str]:
        """Record the names in a client's renewal, and return those lost at `since_ms` or later."""
        if (lost := self._lost.get(client)) is None:
            return set()
        self._claimed[client] = {name for name in names if name in lost and lost[name] >= since_ms}
        return self._claimed[client]

    def update(self, change: LiteSubscriptionChanged, current: frozenset[str]) -> list[str]:
        """Record a change that left the client with `current`, and return the names to notify.

        A claim is not answered earlier, because a follower may not have applied the entry with
        which the client subscribed again.
        """
        group, client = change.group, (change.group, change.client_id)
        for name in change.added:
            if (previous_id := self._lapsed.pop((group, name), None)) is not None:
                self._add((group, previous_id), {name: change.stamped_ms})
        self._lapsed.update(((group, name), change.client_id) for name in change.lapsed)
        claimed = self._claimed.get(client, set())
        lost = self._forget(client)
        if not change.is_confirmed:
            lost |= dict.fromkeys(change.evicted, change.stamped_ms)
            self._add(client, {name: at_ms for name, at_ms in lost.items() if name not in current})
        while self._lost_count > REMEMBERED_MAX:
            self._forget(next(iter(self._lost)))
        while len(self._lapsed) > REMEMBERED_MAX:
            self._lapsed.popitem(last=False)
        return sorted((claimed - current).union(change.evicted))

    def _add(self, client: LiteClient, names: dict[str, int]) -> None:
        if names:
            lost = self._lost.setdefault(client, {})
            self._lost_count += len(names.keys() - lost.keys())
            lost |= names

    def _forget(self, client: LiteClient) -> dict[str, int]:
        self._claimed.pop(client, None)
        lost = self._lost.pop(client, {})
        self._lost_count -= len(lost)
        return lost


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
