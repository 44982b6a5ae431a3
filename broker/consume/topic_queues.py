"""Looks up the readable queues of a topic across all broker groups.

The queues of this broker group come from the replicated state. The queues of other broker groups
come from the name servers, over the registrar's connections.

Source: TopicRouteInfoManager.java, which polls every 30 s.
"""

from collections.abc import Sequence
from typing import Final

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.topics import PERM_READ
from dledger_py.client.errors import ClientError, ResponseError
from dledger_py.client.queues import Queue
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body
from dledger_py.remoting.commands.route_requests import GetRoute
from dledger_py.remoting.commands.routes import TopicRoute
from dledger_py.remoting.wire.codes import ResponseCode

ROUTE_CACHE_TTL_MS: Final = 5_000
"""How long a name server's response is cached. Consumers request an assignment for each topic every
20 s. Without a cache, a large number of consumers would put a heavy load on the name servers.
"""

CACHED_TOPICS_MAX: Final = 10_000
"""The maximum number of cached topics. The cache is cleared when it is full."""

QueueCounts = dict[str, int]
"""The number of readable queues in each broker group."""


@define(eq=False)
class TopicQueues:
    """Looks up the queues of topics, and caches the name servers' responses."""

    broker: BrokerContext
    _cache: dict[str, tuple[int, QueueCounts]] = field(factory=dict, init=False)

    async def of(self, topic: str) -> Sequence[Queue] | None:
        """Return all readable queues of the topic in sorted order.

        Return None if no broker group has the topic or no name server responds.
        """
        broker = self.broker
        counts = await self._queue_counts(topic) if broker.config.namesrv else {}
        if counts is None:
            return None
        config = broker.state.topics.get(topic)
        counts = {
            name: count for name, count in counts.items() if name != broker.config.broker_name
        }
        if config is not None and config.readable:
            counts[broker.config.broker_name] = config.read_queues
        elif config is None and not counts:
            return None
        return [
            Queue(topic, name, queue_id)
            for name, count in sorted(counts.items())
            for queue_id in range(count)
        ]

    async def _queue_counts(self, topic: str) -> QueueCounts | None:
        now_ms = self.broker.monotonic_ms()
        cache_entry = self._cache.get(topic)
        if cache_entry is not None and now_ms - cache_entry[0] < ROUTE_CACHE_TTL_MS:
            return cache_entry[1]
        try:
            counts = _counts(await self.broker.registrar.query_name_servers(GetRoute(topic=topic)))
        except ResponseError as error:
            if error.code != ResponseCode.TOPIC_NOT_EXIST:
                return None
            counts = {}
        except ClientError, MalformedBody:
            return None
        if len(self._cache) >= CACHED_TOPICS_MAX:
            self._cache.clear()
        self._cache[topic] = (now_ms, counts)
        return counts


def _counts(body: bytes) -> QueueCounts:
    route = decode_body(TopicRoute, body)
    registered_brokers = {
        broker.broker_name for broker in route.broker_datas if broker.broker_addrs
    }
    return {
        queues.broker_name: queues.read_queue_nums
        for queues in route.queue_datas
        if queues.perm & PERM_READ and queues.broker_name in registered_brokers
    }
