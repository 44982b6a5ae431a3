"""Copies the subscriptions to this broker group's topics from the other broker groups.

A consumer group may be offline when a broker group gets one of its topics. The leader therefore
asks the other broker groups for each topic's subscribers: when the topic changes, periodically, and
before it lets a group that seems to be new skip the topic's history.

Invariants: A group may skip history only if every broker group that could know better has
responded. The history of a copied subscription ends at the time of the original subscription.

See also: `new_subscriptions` holds the subscriptions that wait for this task.
"""

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from math import inf
from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.actors import SupervisedTask
from dledger_py.broker.clients.group_creation import ensure_groups
from dledger_py.broker.clients.new_subscriptions import WaitingSubscription
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import NoLeader
from dledger_py.broker.registration.registrar import LEADER_ID, REQUEST_TIMEOUT_S
from dledger_py.broker.state import names
from dledger_py.broker.state.commands.offsets import Subscribe
from dledger_py.broker.state.feature_level import SUBSCRIPTIONS
from dledger_py.broker.state.positions import history_end_for_new_group, needs_subscription
from dledger_py.broker.state.subscribers import SubscriberRow
from dledger_py.broker.store.consume_queues import Boundary
from dledger_py.client.errors import ClientError
from dledger_py.ledger.config import split_address
from dledger_py.ledger.errors import LedgerError
from dledger_py.remoting.commands.heartbeats import MessageModel
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body
from dledger_py.remoting.commands.operations import QueryTopicGroups
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo, TopicRoute
from dledger_py.remoting.commands.routing import GetClusterInfo, GetRoute
from dledger_py.remoting.commands.statistics import GroupList
from dledger_py.remoting.router import Refused
from dledger_py.runtime import reactor

log = structlog.get_logger()

PERIOD_S: Final = 30.0  # How often all topics are compared. Clients send heartbeats as often.
RETRY_S: Final = 1.0
PATIENCE_S: Final = 30.0
"""How long a subscription waits for an unavailable server. This covers an election or a restart."""

_FAILURES: Final = (ClientError, MalformedBody, LedgerError, ValueError)


@define(eq=False)
class SubscriptionSync(SupervisedTask):
    """Queries the other broker groups while this member is the leader."""

    broker: BrokerContext
    _reported: dict[str, dict[str, GroupList]] = field(factory=dict, init=False)
    """The latest processed response, keyed by topic and broker group."""

    async def work(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._sync_regularly)
            nursery.start_soon(self._serve_waiting)

    async def _sync_regularly(self) -> None:
        broker, due_s = self.broker, 0.0
        changed = broker.new_subscriptions.changed_topics
        while True:
            await reactor.sleep(RETRY_S)
            topics = sorted(changed)
            changed.clear()
            if not (broker.leadership.leads and broker.state.feature_level.has(SUBSCRIPTIONS)):
                due_s, self._reported = 0.0, {}
                continue
            if is_due := trio.current_time() >= due_s:
                topics = list(broker.state.topics.names())
                self._reported = {name: self._reported.get(name, {}) for name in topics}
            if topics := [name for name in topics if self._is_shared(name)]:
                with suppress(*_FAILURES):
                    await self._sync(topics)
            if is_due:
                due_s = trio.current_time() + PERIOD_S

    def _is_shared(self, topic: str) -> bool:
        config = self.broker.config
        return not names.is_retry_topic(topic) and not names.is_system_topic(
            topic, cluster=config.cluster_name, broker=config.broker_name
        )

    async def _serve_waiting(self) -> None:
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
                await self._record(row)
            except LedgerError:
                subscription.complete(NoLeader())
                return
        waiting.pop(pair, None)
        subscription.complete(None)

    async def _certain_topics(self, topics: Collection[str]) -> list[str]:
        """Copy these topics' subscriptions, and return the topics that can have no others."""
        cluster, silent = await self._sync(topics)
        # A lost broker group accepts no new subscriptions, so an earlier response is enough.
        lost = set(cluster.lost_groups or ()) - set(cluster.broker_addr_table)
        lost.discard(self.broker.config.broker_name)
        return [
            topic
            for topic in topics
            if lost <= self._reported.get(topic, {}).keys()
            and not (silent and silent & await self._hosts_of(topic))
        ]

    async def _hosts_of(self, topic: str) -> set[str]:
        body = await self.broker.registrar.query_name_servers(GetRoute(topic=topic))
        return {queues.broker_name for queues in decode_body(TopicRoute, body).queue_datas}

    async def _sync(self, topics: Collection[str]) -> tuple[ClusterInfo, set[str]]:
        """Copy these topics' subscriptions. Return the cluster and the groups that failed."""
        body = await self.broker.registrar.query_name_servers(GetClusterInfo())
        cluster = decode_body(ClusterInfo, body)
        silent = set(cluster.broker_addr_table) - {self.broker.config.broker_name}

        async def sync_with(name: str) -> None:
            with suppress(*_FAILURES):
                if await self._sync_with(cluster.broker_addr_table[name], topics):
                    silent.remove(name)

        async with trio.open_nursery() as nursery:
            for name in sorted(silent):
                nursery.start_soon(sync_with, name)
        return cluster, silent

    async def _sync_with(self, other: BrokerData, topics: Iterable[str]) -> bool:
        """Copy the subscriptions from one broker group. Return False if it has no leader."""
        if (address := other.broker_addrs.get(LEADER_ID)) is None:
            return False
        host, port = split_address(address, owner=other.broker_name)
        async with self.broker.dialer.open_as_server(host, port) as connection:
            for topic in topics:
                asked_ms = self.broker.now_ms()
                request = QueryTopicGroups(topic=topic)
                body = (await connection.call(request, timeout_s=REQUEST_TIMEOUT_S)).body
                await self._copy(other.broker_name, topic, decode_body(GroupList, body), asked_ms)
        return True

    async def _copy(self, source: str, topic: str, reply: GroupList, asked_ms: int) -> None:
        broker = self.broker
        previous = self._times_in(self._reported.get(topic, {}).get(source, GroupList()))
        for group, since_ms in self._times_in(reply).items():
            # A subscription is copied only once, so that an operator can delete the group.
            if previous.get(group) != since_ms and needs_subscription(broker.state, group, topic):
                local_ms = since_ms and max(0, asked_ms - ((reply.now_ms or 0) - since_ms))
                history_ends = await self._history_ends(topic, local_ms)
                ensure_groups(broker, (group,))
                await self._record(SubscriberRow(group, topic, local_ms, history_ends))
        self._reported.setdefault(topic, {})[source] = reply

    def _times_in(self, reply: GroupList) -> Mapping[str, int]:
        """Return when each group subscribed. Apache's brokers and older releases list no times."""
        if reply.subscribed_ms is not None:
            return reply.subscribed_ms
        connected = self.broker.client_table.consumer_groups()
        broadcasting = {g.name for g in connected if g.message_model is MessageModel.BROADCASTING}
        return {group: 0 for group in reply.group_list if group not in broadcasting}

    async def _history_ends(self, topic: str, since_ms: int) -> tuple[tuple[int, int], ...]:
        """Find where the queues ended at a time. A queue that cannot be read has no history."""
        broker, ends = self.broker, []
        for queue_id in broker.state.queues.queue_ids(topic) if since_ms else ():
            if history_end_for_new_group(broker.state, topic, queue_id) is not None:
                with suppress(Refused):
                    end = await broker.stored_times.search(
                        topic, queue_id, since_ms, Boundary.LOWER
                    )
                    ends.append((queue_id, end))
                await trio.lowlevel.checkpoint()
        return tuple(ends)

    async def _record(self, row: SubscriberRow) -> None:
        await self.broker.proposer.commit(Subscribe(stamped_ms=self.broker.now_ms(), rows=(row,)))
