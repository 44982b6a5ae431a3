"""Asks a topic's other broker groups whether a consumer group is new, before it skips history.

The other groups report their subscriptions by themselves (see `broker.peers`). However, a report
may be in flight, and Apache's brokers send none.

Invariant: A consumer group may skip history only if each other host of the topic has responded, or
has no leader and has reported the topic's subscribers earlier.

See also: `new_subscriptions` holds the subscriptions that wait for this task.
"""

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from math import inf
from typing import Final

import structlog
import trio
from attrs import define

from dledger_py.actors import ChoreTask
from dledger_py.broker.clients.copied_subscriptions import copy_subscriptions
from dledger_py.broker.clients.new_subscriptions import WaitingSubscription
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import NoLeader
from dledger_py.broker.registration.registrar import LEADER_ID, REQUEST_TIMEOUT_S
from dledger_py.broker.state.commands.offsets import Subscribe
from dledger_py.broker.state.subscribers import SubscriberRow
from dledger_py.client.errors import ClientError
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.commands.heartbeats import MessageModel
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body
from dledger_py.remoting.commands.operations import QueryTopicGroups
from dledger_py.remoting.commands.route_requests import GetClusterInfo, GetRoute
from dledger_py.remoting.commands.routes import ClusterInfo, TopicRoute
from dledger_py.remoting.commands.statistics import GroupList

log = structlog.get_logger()

RETRY_S: Final = 1.0
PATIENCE_S: Final = 30.0
"""How long a subscription waits for an unavailable server. This covers an election or a restart."""

_FAILURES: Final = (ClientError, MalformedBody, LedgerError, ValueError)


@define(eq=False)
class NewGroupChecks(ChoreTask):
    """Decides the waiting subscriptions."""

    broker: BrokerContext

    async def work(self) -> None:
        subscriptions = self.broker.new_subscriptions
        while True:
            with trio.move_on_after(RETRY_S if subscriptions.waiting else inf):
                await subscriptions.added.wait()
            subscriptions.added = trio.Event()
            waiting = list(subscriptions.waiting.values())
            topics = sorted({subscription.row.topic for subscription in waiting})
            certain: Collection[str] = ()
            with suppress(*_FAILURES):
                certain = await self._certain_topics(topics)
            for subscription in waiting:
                await self._decide(subscription, is_certain=subscription.row.topic in certain)
            self.broker.flush()

    async def _decide(self, subscription: WaitingSubscription, *, is_certain: bool) -> None:
        """Record a waiting subscription, or make its consumers try again."""
        row, waiting = subscription.row, self.broker.new_subscriptions.waiting
        pair = row.group, row.topic
        if waiting.get(pair) is not subscription:
            return
        if pair not in self.broker.state.subscribers.by_pair:
            if not is_certain and trio.current_time() < subscription.since_s + PATIENCE_S:
                subscription.complete(
                    NoLeader(f"another server must confirm that group {row.group} is new")
                )
                return
            if not is_certain:
                row = SubscriberRow(row.group, row.topic, since_ms=0)
                log.warning(
                    "group.start_unknown",
                    group=row.group,
                    topic=row.topic,
                    advice="the group starts at the first message, because another broker group "
                    "could not confirm that it is new; to skip old messages, reset its offsets",
                )
            try:
                command = Subscribe(stamped_ms=self.broker.now_ms(), rows=(row,))
                await self.broker.proposer.commit(command)
            except LedgerError:
                subscription.complete(NoLeader())
                return
        waiting.pop(pair, None)
        subscription.complete(None)

    async def _certain_topics(self, topics: Collection[str]) -> set[str]:
        """Copy these topics' subscriptions, and return the topics that can have no others."""
        broker, certain = self.broker, set(topics)
        body = await broker.registrar.query_name_servers(GetClusterInfo())
        cluster = decode_body(ClusterInfo, body)
        others = {*cluster.broker_addr_table, *(cluster.lost_groups or ())}
        others.update(broker.state.peers.by_name)

        async def check(name: str) -> None:
            certain.difference_update(await self._doubts(name, cluster, topics))

        async with trio.open_nursery() as nursery:
            for name in sorted(others - {broker.config.broker_name}):
                nursery.start_soon(check, name)
        return certain

    async def _doubts(self, name: str, cluster: ClusterInfo, topics: Iterable[str]) -> list[str]:
        """Return the topics for which one broker group may have unknown subscriptions."""
        peers = self.broker.state.peers
        group, rows = cluster.broker_addr_table.get(name), peers.topics.get(name, {})
        address = group.broker_addrs.get(LEADER_ID) if group else None
        if name in peers.by_name:
            topics = [topic for topic in topics if topic in rows]
            if address is None:  # It accepts no new subscriptions without a leader.
                return [topic for topic in topics if not rows[topic].has_sent_subscribers]
        elif group is not None:
            topics = [topic for topic in topics if await self._may_host(name, topic)]
        if topics and address is not None:
            with suppress(*_FAILURES):
                await self._copy_from(name, address, topics)
                return []
        return list(topics)

    async def _may_host(self, name: str, topic: str) -> bool:
        try:
            body = await self.broker.registrar.query_name_servers(GetRoute(topic=topic))
            route = decode_body(TopicRoute, body)
        except _FAILURES:
            return True
        return any(queues.broker_name == name for queues in route.queue_datas)

    async def _copy_from(self, name: str, address: str, topics: Iterable[str]) -> None:
        broker = self.broker
        async with broker.dialer.open_as_server(address, name) as connection:
            for topic in topics:
                asked_ms, request = broker.now_ms(), QueryTopicGroups(topic=topic)
                body = (await connection.call(request, timeout_s=REQUEST_TIMEOUT_S)).body
                reply = decode_body(GroupList, body)
                clock_offset_ms = asked_ms - (reply.now_ms or 0)
                await copy_subscriptions(broker, topic, self._times_in(reply), clock_offset_ms)

    def _times_in(self, reply: GroupList) -> Mapping[str, int]:
        """Return when each group subscribed. Apache's brokers list no times."""
        if reply.subscribed_ms is not None:
            return reply.subscribed_ms
        connected = self.broker.client_table.consumer_groups()
        broadcasting = {g.name for g in connected if g.message_model is MessageModel.BROADCASTING}
        return {group: 0 for group in reply.group_list if group not in broadcasting}
