"""Restarts the pulls that a Go consumer loses when its connection breaks.

The Go client does not fail outstanding requests when its connection breaks. After a member dies,
the client waits 30 s for each suspended pull to time out. However, the client reconnects through
the stable address within 5 s to commit its offsets. The protocol has no request that makes a client
pull again, but a rebalance has that effect. This member therefore triggers a rebalance by briefly
sending the client a consumer list that omits the client itself. The consumer releases its queues,
acquires them again, and starts new pulls. The other consumers in the consumer group see no change.

The C++ client also loses its pulls, but this workaround must not be applied to it. If version 1.0.1
releases a queue that has a lost pull, it never pulls from that queue again.

A consumer queries its offset whenever it acquires a queue. If a commit arrives without an earlier
query on the same connection, the consumer must have acquired the queue on a previous connection.

See also: docs/decisions/stable-address.md.
"""

from math import inf
from typing import Final

import trio
from attrs import define, field

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.actors import SharedNursery
from dledger_py.broker.clients.client_table import ClientTable
from dledger_py.remoting.commands.clients import NotifyConsumersChanged
from dledger_py.remoting.commands.heartbeats import ConsumeType
from dledger_py.remoting.router import Connection, RequestContext
from dledger_py.remoting.wire.frame import Frame

PLACEHOLDER_CONSUMER_ID: Final = "restarting-lost-pulls"
"""While pulls are being restarted, the consumer list contains only this id."""

OMISSION_DURATION_S: Final = 0.1
"""Long enough for a rebalance. A slower client gets another attempt."""
REACQUIRE_TIMEOUT_S: Final = 0.4
ATTEMPTS_MAX: Final = 8
"""The maximum number of restart attempts. An attempt can fail because the client may request the
consumer list from any of the topic's broker groups.
"""

PLANNED_SHUTDOWN_GRACE_S: Final = 10.0
"""How long pull restarts are suppressed after another member has shut down gracefully.

That member's consumers reconnect and commit their offsets within this time. They have not lost any
pulls, and a restart would delay an ordered consumer by another three seconds. A shutdown does not
count as graceful if a load balancer has closed a Go consumer's connection during it.
"""

JAVA_5_VERSION: Final = 413
"""The version number that Java 5.0.0 sends. Earlier clients notice only a TCP reset."""

_CONSUMERS_KEY: Final = "consumers that may have lost pulls"  # the key of a connection attribute


def can_lose_pulls(frame: Frame) -> bool:
    """Check whether a client would miss a closed connection, and pauses after a rejected pull.

    The C++ client would miss it too, but it repeats a rejected pull without any delay.
    """
    return frame.language == "GO" or (frame.language == "JAVA" and frame.version < JAVA_5_VERSION)


@define(eq=False)
class _Consumer:
    """The state of one consumer group on one connection."""

    known_topics: set[str] = field(factory=set)
    stalled_topics: set[str] = field(factory=set)
    is_restarting: bool = False
    is_omitted: bool = False


@define(eq=False)
class LostPulls:
    """Detects consumers that have lost their pulls, and makes them rebalance.

    This class has no effect unless its task is running, which requires a stable address.
    """

    client_table: ClientTable
    _nursery: SharedNursery = field(factory=SharedNursery, init=False)
    _suppressed_until: float = field(default=-inf, init=False)

    async def work(self) -> None:
        async with self._nursery.open():
            await trio.sleep_forever()

    def member_left(self, *, planned: bool) -> None:
        """Record that another member has stopped or failed. Its consumers will reconnect here."""
        self._suppressed_until = trio.current_time() + PLANNED_SHUTDOWN_GRACE_S if planned else -inf

    def offset_queried(self, context: RequestContext, group: str, topic: str) -> None:
        """Record that the consumer has acquired a queue of this topic and is about to pull."""
        if (consumer := self._consumer(context, group, topic)) is not None:
            consumer.known_topics.add(topic)
            consumer.stalled_topics.discard(topic)

    def offset_committed(self, context: RequestContext, group: str, topic: str) -> None:
        """Restart the consumer's pulls if it acquired its queues on another connection."""
        consumer = self._consumer(context, group, topic)
        if consumer is None or topic in consumer.known_topics:
            return
        consumer.known_topics.add(topic)
        if trio.current_time() < self._suppressed_until:
            return
        consumer.stalled_topics.add(topic)
        if not consumer.is_restarting:
            consumer.is_restarting = True
            assert self._nursery.current is not None
            self._nursery.current.start_soon(_restart, context.connection, group, consumer)

    def is_omitted(self, connection: Connection, group: str) -> bool:
        """Check whether this connection should be sent the placeholder consumer list."""
        consumer: _Consumer | None = connection.attributes.get(_CONSUMERS_KEY, {}).get(group)
        return consumer is not None and consumer.is_omitted

    def _consumer(self, context: RequestContext, name: str, topic: str) -> _Consumer | None:
        """Return the state of the consumer that sent the request.

        Return None unless the request comes directly from a push consumer that can lose pulls.
        """
        frame = context.frame
        if self._nursery.current is None or frame.language != "GO" or FORWARDED_BY in frame.fields:
            return None
        group = self.client_table.subscriber(name)
        if (
            group is None
            or group.consume_type is not ConsumeType.CONSUME_PASSIVELY
            or topic not in group.subscriptions
        ):
            return None
        consumers: dict[str, _Consumer] = context.connection.attributes.setdefault(
            _CONSUMERS_KEY, {}
        )
        return consumers.setdefault(name, _Consumer())


async def _restart(connection: Connection, group: str, consumer: _Consumer) -> None:
    rebalance = NotifyConsumersChanged(consumer_group=group)
    try:
        for _ in range(ATTEMPTS_MAX):
            if connection.closed or not consumer.stalled_topics:
                break
            consumer.is_omitted = True
            connection.request(rebalance)
            try:
                await trio.sleep(OMISSION_DURATION_S)
            finally:
                consumer.is_omitted = False
                connection.request(rebalance)
            await trio.sleep(REACQUIRE_TIMEOUT_S)
    finally:
        consumer.stalled_topics.clear()
        consumer.is_restarting = False
