"""Finds the broker groups that host the topics of a pop consumer, and registers with them."""

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress

import anyio
from attrs import define, field

from dledger_py.client.consume.start import GroupStart
from dledger_py.client.errors import (
    AUTH_ERRORS,
    ClientClosed,
    ClientError,
    ConsumerFailed,
    NoRoute,
    consumer_not_admitted,
)
from dledger_py.client.queues import Queue
from dledger_py.client.services import Services
from dledger_py.client.subscriptions import Subscription
from dledger_py.client.transport.heartbeats import SUBSCRIBE_TIMEOUT_S
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX

logger = logging.getLogger(__name__)

ROUTE_CHECK_INTERVAL_S = 20.0
"""How often to check whether a topic has new brokers."""

ABSENT_CHECK_INTERVAL_S = 2.0
"""How often to look up a route that lists a broker group that has been down since the start."""


@define(eq=False, kw_only=True)
class PopRoutes:
    """Watches the routes of one consumer's topics."""

    services: Services
    group: str
    subscriptions: Mapping[str, Subscription]
    start: GroupStart
    on_found: Callable[[Queue, Subscription], None]
    on_failure: Callable[[ConsumerFailed], None]
    queues: set[Queue] = field(factory=set, init=False)
    """The queues that have been passed to `on_found`."""
    _missing_topics: set[str] = field(factory=set, init=False)
    _waiting_queues: set[Queue] = field(factory=set, init=False)

    async def register(self) -> None:
        """Send the first heartbeats to the brokers that have a topic, or would create it."""
        with anyio.move_on_after(SUBSCRIBE_TIMEOUT_S):
            for topic in self.subscriptions:
                await self._find(topic)
            if self._missing_topics:
                with suppress(ClientClosed):  # `run` reports this.
                    await self.services.routes.add_creating_brokers()
                    await self.services.membership.announce(self.group)

    async def run(self) -> None:
        """Report each broker group of each topic once, until cancelled."""
        while True:
            is_waiting = False
            for subscription in self.subscriptions.values():
                for queue in await self._find(subscription.topic):
                    if queue not in self.queues:
                        is_waiting |= not await self._report(queue, subscription)
            missing = self.subscriptions.keys() - self._found_topics()
            is_incomplete = any(map(self._lacks_broker_group, self.subscriptions))
            interval_s = ABSENT_CHECK_INTERVAL_S if is_incomplete else ROUTE_CHECK_INTERVAL_S
            await anyio.sleep(1.0 if missing or is_waiting else interval_s)

    async def _report(self, queue: Queue, subscription: Subscription) -> bool:
        """Report a broker group, or return False if it has yet to record where the group starts."""
        try:
            await self.start.record(queue)
        except ClientError as error:
            level = logging.DEBUG if queue in self._waiting_queues else logging.WARNING
            self._waiting_queues.add(queue)
            logger.log(level, "consumer group %s is waiting for %s: %s", self.group, queue, error)
            return False
        self.queues.add(queue)
        self.on_found(queue, subscription)
        return True

    def _found_topics(self) -> set[str]:
        return {queue.topic for queue in self.queues}

    def _lacks_broker_group(self, topic: str) -> bool:
        """Check whether the cached route lists a broker group that has not been found yet."""
        route = self.services.routes.get_cached(topic)
        return route is not None and any(
            Queue(topic, name, 0) not in self.queues for name in route.unwritable_brokers
        )

    async def _find(self, topic: str) -> list[Queue]:
        """Return one queue per broker group that hosts *topic*, for addressing pop requests."""
        routes = self.services.routes
        try:
            if self._lacks_broker_group(topic) and topic in self._found_topics():
                await routes.try_refresh(topic, routes.get_cached(topic))
            route = await routes.get(topic)
        except ClientClosed:
            self.on_failure(ConsumerFailed("the client was closed before its consumer"))
            return []
        except AUTH_ERRORS as error:
            self.on_failure(consumer_not_admitted(self.group, error))
            return []
        except ClientError as error:
            # The topic of a group's dead letters is missing until there is one.
            is_normal = isinstance(error, NoRoute) and topic.startswith(DEAD_LETTER_PREFIX)
            level = logging.DEBUG if is_normal or topic in self._missing_topics else logging.WARNING
            self._missing_topics.add(topic)
            logger.log(
                level, "consumer group %s is waiting for topic %r: %s", self.group, topic, error
            )
            return []
        if topic in self._missing_topics and topic not in self._found_topics():
            # The brokers may have ignored the subscription while its topic did not exist.
            await self.services.membership.heartbeat(route.addresses, group=self.group)
        else:
            await self.services.membership.announce(self.group, route.addresses)
        return [Queue(topic, name, 0) for name in sorted({q.broker for q in route.read_queues})]
