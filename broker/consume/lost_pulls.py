"""Restarts the pulls that a Go consumer has lost with its previous connection.

Go's client does not fail an open request when its connection breaks. After a member has died it
waits 30 s for each held pull, although it reaches another member through the stable address within
5 s, to commit its offsets. No request makes it pull again, but a rebalance does. So this member
leaves the consumer out of its own consumer list for a moment: it gives up its queues, takes them
again, and starts new pulls. The other consumers of the group see no change.

The C++ client loses its pulls too, but must not be treated in this way: release 1.0.1 never pulls
again from a queue that it gave up while a pull was lost.

A consumer that takes a queue first queries its offset. A commit without such a query on the same
connection therefore shows a consumer that took the queue on an earlier connection.

See also: docs/decisions/stable-address.md.
"""

from math import inf
from typing import Final

import trio
from attrs import define, field

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.actors import SupervisedTask
from dledger_py.broker.clients.client_table import ClientTable
from dledger_py.remoting.commands.clients import NotifyConsumersChanged
from dledger_py.remoting.commands.heartbeats import ConsumeType
from dledger_py.remoting.router import Connection, RequestContext

OTHER_CONSUMER: Final = "restarting-lost-pulls"
"""The only id in the list of a consumer that is left out."""

LEFT_OUT_S: Final = 0.1  # enough for a rebalance; a slower client gets another attempt
RETAKE_S: Final = 0.4
ATTEMPTS_MAX: Final = 8
"""A client gets the list from any one of the topic's broker groups, so an attempt can miss."""

PLANNED_S: Final = 10.0
"""How long after another member's planned stop its consumers take to commit here. They have lost no
pulls, and a restart would cost an orderly consumer another three seconds."""

_CONSUMERS: Final = "consumers that may have lost pulls"  # attribute of a connection, by group


@define(eq=False)
class _Consumer:
    """One consumer group on one connection."""

    known_topics: set[str] = field(factory=set)
    stalled_topics: set[str] = field(factory=set)
    is_restarting: bool = False
    is_left_out: bool = False


@define(eq=False)
class LostPulls(SupervisedTask):
    """It has an effect only while its task runs, which is so with a stable address."""

    client_table: ClientTable
    _nursery: trio.Nursery | None = field(default=None, init=False)
    _planned_until: float = field(default=-inf, init=False)

    async def work(self) -> None:
        async with trio.open_nursery() as self._nursery:
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    def member_left(self, *, planned: bool) -> None:
        """Another member has stopped or failed, so its consumers are about to arrive here."""
        self._planned_until = trio.current_time() + PLANNED_S if planned else -inf

    def offset_queried(self, context: RequestContext, group: str, topic: str) -> None:
        """The consumer takes a queue of this topic, and is about to pull from it."""
        if (consumer := self._consumer(context, group, topic)) is not None:
            consumer.known_topics.add(topic)
            consumer.stalled_topics.discard(topic)

    def offset_committed(self, context: RequestContext, group: str, topic: str) -> None:
        """Restart the consumer's pulls if it took its queues on another connection."""
        consumer = self._consumer(context, group, topic)
        if consumer is None or topic in consumer.known_topics:
            return
        consumer.known_topics.add(topic)
        if trio.current_time() < self._planned_until:
            return
        consumer.stalled_topics.add(topic)
        if not consumer.is_restarting:
            consumer.is_restarting = True
            assert self._nursery is not None
            self._nursery.start_soon(_restart, context.connection, group, consumer)

    def is_left_out(self, connection: Connection, group: str) -> bool:
        """Whether this connection gets `OTHER_CONSUMER` as the group's list at the moment."""
        consumer: _Consumer | None = connection.attributes.get(_CONSUMERS, {}).get(group)
        return consumer is not None and consumer.is_left_out

    def _consumer(self, context: RequestContext, name: str, topic: str) -> _Consumer | None:
        """None unless the request comes directly from a push consumer that can lose pulls."""
        frame = context.frame
        if self._nursery is None or frame.language != "GO" or FORWARDED_BY in frame.fields:
            return None
        group = self.client_table.subscriber(name)
        if (
            group is None
            or group.consume_type is not ConsumeType.CONSUME_PASSIVELY
            or topic not in group.subscriptions
        ):
            return None
        consumers: dict[str, _Consumer] = context.connection.attributes.setdefault(_CONSUMERS, {})
        return consumers.setdefault(name, _Consumer())


async def _restart(connection: Connection, group: str, consumer: _Consumer) -> None:
    rebalance = NotifyConsumersChanged(consumer_group=group)
    for _ in range(ATTEMPTS_MAX):
        if connection.closed or not consumer.stalled_topics:
            break
        consumer.is_left_out = True
        connection.request(rebalance)
        try:
            await trio.sleep(LEFT_OUT_S)
        finally:
            consumer.is_left_out = False
            connection.request(rebalance)
        await trio.sleep(RETAKE_S)
    consumer.stalled_topics.clear()
    consumer.is_restarting = False
