"""Sends the leader the subscriptions that only a follower has seen in heartbeats.

Invariants:

- A member remembers a subscription until it has applied the record, or until a leader rejects it.
- The leader rejects a subscription if an operator has since ended it or deleted its consumer group,
  or if its user lacks Sub. A follower's state may be too old to decide this.
- The history of a reported subscription ends at the time of the heartbeat.

See also: `new_subscriptions` remembers the subscriptions.
"""

from collections.abc import Sequence
from itertools import batched
from typing import Any, Final

import structlog
import trio
from attrs import define

from dledger_py.access.permissions import SUB, on_group, on_topic
from dledger_py.actors import ChoreTask
from dledger_py.broker.clients.client_table import ConnectedClient
from dledger_py.broker.clients.copied_subscriptions import history_ends_at, is_missing
from dledger_py.broker.clients.group_creation import ensure_groups
from dledger_py.broker.clients.new_subscriptions import ROWS_PER_ENTRY_MAX, HeartbeatOrigin
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import NoLeader
from dledger_py.broker.state.subscribers import SubscriberRow
from dledger_py.client.errors import ClientError
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body, encode_body
from dledger_py.remoting.commands.shared_clients import (
    ReportedSubscription,
    ReportSubscriptions,
    SubscriptionReport,
)
from dledger_py.remoting.router import RequestContext, Response, handles
from dledger_py.remoting.wire.signatures import ACCESS_KEY

log = structlog.get_logger()

INTERVAL_MIN_S: Final = 0.1  # A new leader needs a moment to become ready.
INTERVAL_MAX_S: Final = 10.0  # The interval doubles up to this value while the leader is the same.
TIMEOUT_S: Final = 10.0  # The leader may have to search the archive for the end of the history.


@define(eq=False)
class SubscriptionReporter(ChoreTask):
    """Reports a follower's unrecorded subscriptions after each election, and then periodically."""

    broker: BrokerContext

    async def work(self) -> None:
        interval_s = INTERVAL_MAX_S
        while True:
            role_changed = self.broker.leadership.next_role_change()
            try:
                await self._report_all()
            except (ClientError, MalformedBody) as error:
                log.debug("subscriptions.not_reported", reason=str(error))
            with trio.move_on_after(interval_s):
                await role_changed.wait()
            interval_s = (
                INTERVAL_MIN_S if role_changed.is_set() else min(2 * interval_s, INTERVAL_MAX_S)
            )

    async def _report_all(self) -> None:
        broker, leader = self.broker, self.broker.view().leader
        pairs = list(broker.new_subscriptions.unrecorded)
        if not pairs or leader is None or leader == broker.config.node:
            return
        if (address := broker.client_address_of(leader)) is None:
            return
        async with broker.dialer.open_as_server(address, leader) as link:
            for batch in batched(pairs, ROWS_PER_ENTRY_MAX):
                await self._report(link, batch)

    async def _report(self, link: Connection, pairs: Sequence[tuple[str, str]]) -> None:
        unrecorded = self.broker.new_subscriptions.unrecorded
        origins = {pair: unrecorded[pair] for pair in pairs if pair in unrecorded}
        subscriptions = tuple(_describe(self.broker, *item) for item in origins.items())
        body = encode_body(SubscriptionReport(subscriptions=subscriptions))
        reply = await link.call(ReportSubscriptions(), body, timeout_s=TIMEOUT_S)
        for rejected in decode_body(SubscriptionReport, reply.body).subscriptions:
            pair = rejected.group, rejected.topic
            if pair in origins and unrecorded.get(pair) is origins[pair]:  # No newer heartbeat.
                del unrecorded[pair]


@define(eq=False)
class SubscriptionReportHandler:
    """Handles the reports of followers (code 59121)."""

    broker: BrokerContext

    @handles(ReportSubscriptions)
    async def record(self, request: ReportSubscriptions, context: RequestContext) -> Response[Any]:
        """Propose the valid subscriptions and their groups, and return the other subscriptions."""
        broker = self.broker
        broker.require_server(context, "only brokers may report subscriptions")
        self._check_leads()
        subscriptions = decode_body(SubscriptionReport, context.frame.body).subscriptions
        rejected, rows, now_ms = [], [], broker.now_ms()
        for subscription in subscriptions:
            if not _is_valid(broker, subscription):
                rejected.append(subscription)
                continue
            since_ms = max(0, now_ms - subscription.age_ms)
            history_ends = await history_ends_at(broker, subscription.topic, since_ms)
            rows.append(
                SubscriberRow(subscription.group, subscription.topic, since_ms, history_ends)
            )
        self._check_leads()  # The role and the state may have changed during the searches.
        rows = [row for row in rows if is_missing(broker.state, *row[:3])]
        ensure_groups(broker, (row.group for row in rows))
        broker.new_subscriptions.add_rows(rows)
        broker.flush()
        return Response(body=encode_body(SubscriptionReport(subscriptions=tuple(rejected))))

    def _check_leads(self) -> None:
        if not self.broker.leadership.leads:
            raise NoLeader(f"member {self.broker.config.node} is not the leader")


def origin_of(
    broker: BrokerContext, client: ConnectedClient, context: RequestContext
) -> HeartbeatOrigin:
    """Describe a client's heartbeat, so that a later leader can check it."""
    user = context.frame.fields.get(ACCESS_KEY, "")
    return HeartbeatOrigin(
        received_ms=client.heartbeat_ms,
        users=(user,) if user in broker.guard.signers_of(client.connection) else (),
        host=(client.behind_proxy or client.connection.remote)[0],
    )


def forget_invalid(broker: BrokerContext) -> None:
    """Forget the leader's own remembered subscriptions that it would reject in a report."""
    unrecorded = broker.new_subscriptions.unrecorded
    for pair, origin in list(unrecorded.items()):
        if not _is_valid(broker, _describe(broker, pair, origin)):
            del unrecorded[pair]


def _describe(
    broker: BrokerContext, pair: tuple[str, str], origin: HeartbeatOrigin
) -> ReportedSubscription:
    age_ms = broker.monotonic_ms() - origin.received_ms
    return ReportedSubscription(
        group=pair[0], topic=pair[1], age_ms=age_ms, users=origin.users, host=origin.host
    )


def _is_valid(broker: BrokerContext, subscription: ReportedSubscription) -> bool:
    """Check that a subscription is still missing, and that its user may subscribe."""
    guard, group, topic = broker.guard, subscription.group, subscription.topic
    if not is_missing(broker.state, group, topic, broker.now_ms() - subscription.age_ms):
        return False
    needed = on_group(group, SUB), on_topic(topic, SUB)
    return not guard.enforces or any(
        all(guard.user_has_permission(user, permission, subscription.host) for permission in needed)
        for user in subscription.users
    )
