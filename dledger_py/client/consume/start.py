"""Has the brokers record that a new consumer group starts at "last" or at a point in time.

Invariants:

* A consumer reads a topic from a broker group only after that group has recorded the start.
* A broker group that is reached late learns how long ago the consumer group subscribed, so it skips
  nothing that was sent in the meantime.

See also: `broker.consume.skipped_history` chooses the offsets.
"""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from math import ceil, inf

import anyio
from attrs import define, field

from dledger_py.client.arguments import From
from dledger_py.client.errors import AccessDenied, ClientError, NoRoute, ResponseError
from dledger_py.client.pull import as_timestamp_ms
from dledger_py.client.queues import Queue
from dledger_py.client.transport.heartbeats import SUBSCRIBE_TIMEOUT_S
from dledger_py.client.transport.pool import Pool
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.client.transport.routes import RouteCache
from dledger_py.remoting.commands.offsets import SkipHistory
from dledger_py.remoting.commands.routes import BrokerData
from dledger_py.remoting.wire.codes import ResponseCode


@define(eq=False)
class GroupStart:
    """Records where one consumer's group starts. With "first", there is nothing to record."""

    _pool: Pool
    _routes: RouteCache
    _requester: QueueRequester
    _group: str
    _position: From
    _opened_at: float = field(default=inf, init=False)
    _subscribed_at: dict[str, float] = field(factory=dict, init=False)
    """The earliest subscription to each topic that a broker has reported, on the loop's clock."""
    _is_open: bool = field(default=False, init=False)
    _recorded: set[tuple[str, str]] = field(factory=set, init=False)
    """The pairs of a topic and a broker group that need no further request."""
    _locks: defaultdict[tuple[str, str], anyio.Lock] = field(
        factory=lambda: defaultdict(anyio.Lock), init=False
    )

    @property
    def skips_history(self) -> bool:
        """Whether the consumer asks not to receive all stored messages."""
        return self._position != "first"

    async def open(self, topics: Iterable[str]) -> None:
        """Record the start with the broker groups that respond in time.

        Call this before the first heartbeat. The brokers then use the exact ends of the queues.
        """
        if not self.skips_history:
            return
        self._opened_at = anyio.current_time()
        with anyio.move_on_after(SUBSCRIBE_TIMEOUT_S):
            async with anyio.create_task_group() as tasks:
                for topic in topics:
                    tasks.start_soon(self._open_topic, topic)
        self._is_open = True

    async def record(self, queue: Queue) -> None:
        """Record the start with the queue's broker group, once. **Raises** ClientError."""
        key = queue.topic, queue.broker
        if not self.skips_history:
            return
        async with self._locks[key]:
            if key not in self._recorded:
                await self._request(queue)
                self._recorded.add(key)

    async def _request(self, queue: Queue) -> None:
        topic, sent_at = queue.topic, anyio.current_time()
        try:
            reply = await self._requester.request_once(
                queue, self._skip(topic), SUBSCRIBE_TIMEOUT_S
            )
        except ClientError as error:
            if _is_unsupported(error) or self._requester.is_apache(queue):
                return  # RocketMQ's rule applies.
            raise
        subscribed_at = sent_at - reply.header.age_ms / 1000
        self._subscribed_at[topic] = min(subscribed_at, self._subscribed_at.get(topic, inf))

    def _skip(self, topic: str) -> SkipHistory:
        subscribed_at = min(self._opened_at, self._subscribed_at.get(topic, inf))
        return SkipHistory(
            consumer_group=self._group,
            topic=topic,
            timestamp=as_timestamp_ms(self._position)
            if isinstance(self._position, datetime)
            else None,
            age_ms=ceil((anyio.current_time() - subscribed_at) * 1000) if self._is_open else 0,
        )

    async def _open_topic(self, topic: str) -> None:
        async def record(queue: Queue) -> None:
            with suppress(ClientError):  # The consumer tries again before it reads.
                await self.record(queue)

        with suppress(ClientError):
            try:
                route = await self._routes.get(topic)
            except NoRoute:
                await self._subscribe_everywhere(topic)
                return
            async with anyio.create_task_group() as tasks:
                for queue in {queue.broker: queue for queue in route.read_queues}.values():
                    tasks.start_soon(record, queue)

    async def _subscribe_everywhere(self, topic: str) -> None:
        """Subscribe to a topic that may be created after this consumer has stopped."""

        async def subscribe(broker_group: BrokerData) -> None:
            for _, address in sorted(broker_group.broker_addrs.items()):
                with suppress(ClientError):
                    connection = await self._pool.get(address)
                    await connection.call(self._skip(topic), timeout_s=SUBSCRIBE_TIMEOUT_S)
                    return

        broker_groups = await self._routes.broker_groups()
        async with anyio.create_task_group() as tasks:
            for broker_group in broker_groups:
                tasks.start_soon(subscribe, broker_group)


def _is_unsupported(error: ClientError) -> bool:
    """Check for a broker that does not know the request, and with access control denies it.

    If the user really lacks the permission, the consumer's next request fails.
    """
    return isinstance(error, AccessDenied) or (
        isinstance(error, ResponseError) and error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED
    )
