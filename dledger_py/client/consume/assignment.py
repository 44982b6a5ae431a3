"""Assigns and revokes this consumer's queues, and commits their offsets.

Invariants:

* Every consumer computes the assignment independently with the same algorithm (see `rebalance`).
  The assignment is recomputed whenever a broker reports a change in the group, whenever the route
  changes, and every `REBALANCE_INTERVAL_S`. If the list of consumers is unavailable, a consumer
  keeps its current queues.
* A consumer is considered to have left the group when none of the reachable brokers lists it.
* A queue's committed offset never passes an unacknowledged message, so a crash or a rebalance may
  cause duplicates but never loses messages.
* When a queue is revoked, the consumer stops reading it and waits for the messages that are being
  handled (up to `DRAIN_TIMEOUT_S`, or indefinitely in ordered mode). The consumer then commits the
  final offset, after which the next consumer may read the queue (see `handover`).
* Before the final commit, any unfinished messages that precede an acknowledged one are sent back to
  the broker. The offset can then advance, so acknowledged messages are not redelivered.
* Before leaving the group, a consumer releases all its queues in the same way.
* In broadcast mode, every consumer reads every queue and keeps its positions in memory. "last"
  means a queue's end before the consumer's block is entered. If that end is unknown, it means the
  time at which the consumer was opened.

See also: `queue_reader` reads one queue, and `transport.heartbeats` sends the heartbeats.
"""

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime

import anyio
from attrs import evolve

from dledger_py.client.arguments import CLOCK_MARGIN_S, From
from dledger_py.client.consume.advice import FilterMonitor, LoopLag
from dledger_py.client.consume.handover import DRAIN_TIMEOUT_S, Handover
from dledger_py.client.consume.queue_locks import QueueLocks
from dledger_py.client.consume.queue_reader import MessageSink, QueueReader, find_offset
from dledger_py.client.consume.rebalance import allocate_evenly
from dledger_py.client.errors import (
    AUTH_ERRORS,
    ClientClosed,
    ClientError,
    ConsumerFailed,
    NoQueue,
    NoRoute,
    consumer_not_admitted,
)
from dledger_py.client.queues import Queue
from dledger_py.client.services import Services
from dledger_py.client.subscriptions import ConsumeOptions, Subscription
from dledger_py.client.transport.route_tables import TopicRoute
from dledger_py.client.transport.tasks import Starter
from dledger_py.remoting.commands.clients import (
    POPS_ARE_ACTIVE_ID,
    ConsumerIds,
    GetConsumerIds,
)
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body
from dledger_py.remoting.commands.topic_prefixes import RETRY_PREFIX

logger = logging.getLogger(__name__)

REBALANCE_INTERVAL_S = 20.0
"""The interval between periodic rebalances. The Java and Go clients use the same value."""

REBALANCE_RETRY_S = 1.0
"""The delay before retrying an incomplete rebalance. The Java client does the same."""

ROUTE_CHECK_INTERVAL_S = 5.0
"""How often the routes are looked up. Nothing reports that a broker group has left or returned, and
consumers that divide different routes leave some queues unread and read others twice.
"""

COMMIT_INTERVAL_S = 5.0
"""How often offsets are committed. All RocketMQ clients use this interval."""

MEMBERS_TIMEOUT_S = 3.0


class QueueAssignment:
    """Manages the queues that are assigned to one consumer."""

    def __init__(
        self,
        services: Services,
        tasks: Starter,
        group: str,
        subscriptions: Mapping[str, Subscription],
        options: ConsumeOptions,
        consumer: MessageSink,
    ) -> None:
        self.group = group
        self._services = services
        self._tasks = tasks
        self._subscriptions = subscriptions
        self._starts_at_ends = options.broadcast and options.from_ == "last"
        self._options = _from_opening_time(options) if self._starts_at_ends else options
        self.start = services.group_start(group, "first" if options.broadcast else options.from_)
        self._consumer = consumer
        self._readers: dict[Queue, QueueReader] = {}
        self._retiring_readers: dict[Queue, QueueReader] = {}
        self._filter_monitors = {
            topic: FilterMonitor(group, topic, subscription.expression)
            for topic, subscription in subscriptions.items()
        }
        self._start_offsets: dict[Queue, int | None] = {}
        """Where a broadcasting consumer's next reader of each queue starts.

        This is the queue's end at the opening, or the position at which the queue left the route.
        """
        self._known_members: dict[str, set[str]] = {}
        """The consumers in the last assignment, keyed by topic."""
        self._known_queues: dict[str, tuple[Queue, ...]] = {}
        """The queues that the last rebalance divided among the consumers, keyed by topic."""
        self._is_waiting = False
        """Whether the brokers have left the queues to the group's pop consumers."""
        self._locks: QueueLocks | None = None
        self._handover: Handover | None = None
        client_id = services.membership.client_id
        if options.ordered:
            self._locks = QueueLocks(services.requester, client_id, group)
        elif not options.broadcast:
            self._handover = Handover(services.requester, client_id, group)
        self._loops = anyio.CancelScope()
        self._rebalance_needed = anyio.Event()
        self._end_lookups = anyio.CancelScope()
        self._opened = anyio.Event()

    async def wait_opened(self) -> None:
        """Wait until the first heartbeats and the lookups of the queues' ends have finished."""
        try:
            await self._opened.wait()
        finally:
            self._end_lookups.cancel()  # A later end could follow a message for this consumer.

    @property
    def queues(self) -> tuple[Queue, ...]:
        """The queues that are currently assigned to this consumer."""
        return tuple(sorted(self._readers))

    def has_retries(self) -> bool:
        """Check whether the consumer group has a retry topic with a readable queue."""
        route = self._services.routes.get_cached(RETRY_PREFIX + self.group)
        return route is not None and bool(route.read_queues)

    async def seek(self, queue: Queue, to: int | From) -> None:
        """See `Consumer.seek`."""
        reader = self._reader(queue)
        offset = to if isinstance(to, int) else await reader.find(to)
        self._reader(queue).seek(offset)  # The queue may have been revoked in the meantime.

    def reset(self, offsets: Mapping[Queue, int]) -> None:
        """Continue at the *offsets* that a broker has sent, and commit them immediately."""
        for queue, offset in offsets.items():
            reader = self._readers.get(queue) or self._retiring_readers.get(queue)
            if reader is not None and not reader.stopped:
                logger.info(
                    "consumer group %s: %s was reset to offset %d", self.group, queue, offset
                )
                reader.seek(offset)
                self._tasks.start_soon(self._commit_one, reader, name=f"commit {queue}")

    def positions(self) -> dict[Queue, int]:
        """Return the offset of the first unfinished message in each queue, where it is known."""
        readers = self._readers.items()
        return {queue: at for queue, reader in readers if (at := reader.position) is not None}

    def _reader(self, queue: Queue) -> QueueReader:
        reader = self._readers.get(queue)
        if reader is None:
            raise NoQueue(
                f"{queue} is not assigned to this consumer",
                hint="`queues` lists the assigned queues",
            )
        return reader

    def rebalance_soon(self) -> None:
        """Trigger a rebalance."""
        self._rebalance_needed.set()

    async def run(self) -> None:
        """Rebalance and commit offsets until cancelled or closed."""
        with self._loops:
            async with anyio.create_task_group() as loops:
                loops.start_soon(self._commit_periodically)
                loops.start_soon(self._rebalance_periodically)
                loops.start_soon(self._check_routes_periodically)
                if self._locks is not None:
                    loops.start_soon(self._locks.renew_periodically)
                if self._handover is not None:
                    loops.start_soon(self._handover.renew_periodically)

    async def close(self) -> None:
        """Stop reading, commit the offsets, and release the queues."""
        self._loops.cancel()
        readers = [*self._readers.values(), *self._retiring_readers.values()]
        for reader in readers:
            reader.retire()
        if self._handover is not None:
            async with anyio.create_task_group() as tasks:
                for reader in readers:
                    tasks.start_soon(self._consumer._return_stragglers, reader)
        for reader in readers:
            reader.stop()
        try:
            await self._commit(readers)
        finally:  # One queue's commit can use up the time, and a lock would then last for a minute.
            with anyio.CancelScope(shield=self._locks is not None):
                await self._release([reader.queue for reader in readers])

    async def _release(self, queues: Sequence[Queue]) -> None:
        if self._locks is not None:
            await self._locks.release(queues)
        if self._handover is not None:
            await self._handover.release(queues)

    async def _rebalance_periodically(self) -> None:
        try:
            await self._fetch_routes()
            async with anyio.create_task_group() as tasks:
                if self._starts_at_ends:  # A silent broker group's heartbeat must not delay this.
                    tasks.start_soon(self._find_ends)
                await self._services.membership.heartbeat(group=self.group)
            self._opened.set()
            while True:
                self._rebalance_needed = anyio.Event()
                is_balanced = await self._rebalance()
                with anyio.move_on_after(
                    REBALANCE_INTERVAL_S if is_balanced else REBALANCE_RETRY_S
                ):
                    await self._rebalance_needed.wait()
        except ClientClosed:
            self._consumer._abort(ConsumerFailed("the client was closed before its consumer"))
        except AUTH_ERRORS as error:
            self._consumer._abort(consumer_not_admitted(self.group, error))
        except ConsumerFailed as error:
            self._consumer._abort(error)
        finally:
            self._opened.set()

    async def _check_routes_periodically(self) -> None:
        while True:
            await anyio.sleep(ROUTE_CHECK_INTERVAL_S)
            for topic in list(self._known_queues):
                await self._check_route(topic)

    async def _check_route(self, topic: str) -> None:
        """Look up the route, and trigger a rebalance if its queues have changed."""
        with suppress(ClientError):
            route = await self._services.routes.poll(topic)
            if route.read_queues != self._known_queues[topic]:
                self.rebalance_soon()

    async def _find_ends(self) -> None:
        async def find_end(queue: Queue) -> None:
            with suppress(ClientError):
                end = await find_offset(self._services.requester, queue, self.group, "last")
                self._start_offsets[queue] = end

        with self._end_lookups:
            async with anyio.create_task_group() as tasks:
                for route in map(self._services.routes.get_cached, self._subscriptions):
                    for queue in route.read_queues if route else ():
                        tasks.start_soon(find_end, queue)

    async def _fetch_routes(self) -> None:
        """Fetch the routes of the subscribed topics to find out which brokers need heartbeats."""
        for topic in self._subscriptions:
            if topic.startswith(RETRY_PREFIX):
                continue  # The first heartbeat creates the retry topic.
            try:
                await self._services.routes.get(topic)
            except (ClientClosed, *AUTH_ERRORS):
                raise
            except ClientError as error:
                logger.warning(
                    "consumer group %s is waiting for topic %r: %s", self.group, topic, error
                )
                if isinstance(error, NoRoute):
                    await self._services.routes.add_creating_brokers()

    async def _commit_periodically(self) -> None:
        lag = LoopLag(self.group)
        while True:
            await lag.sleep(COMMIT_INTERVAL_S)
            await self._commit(self._readers.values())

    async def _commit(self, readers: Iterable[QueueReader]) -> None:
        async with anyio.create_task_group() as tasks:
            for reader in list(readers):
                tasks.start_soon(self._commit_one, reader)

    async def _commit_one(self, reader: QueueReader) -> None:
        with self._logging_failed_commit(reader.queue):
            await reader.commit()

    @contextmanager
    def _logging_failed_commit(self, queue: Queue) -> Iterator[None]:
        try:
            yield
        except ClientError as error:
            logger.warning(
                "consumer group %s could not commit the offset of %s: %s", self.group, queue, error
            )

    # --- assigning -------------------------------------------------------------------------------

    async def _rebalance(self) -> bool:
        """Assign and revoke queues, and return whether every topic was fully rebalanced."""
        is_balanced = True
        for subscription in self._subscriptions.values():
            try:
                is_balanced &= await self._rebalance_topic(subscription)
            except NoRoute as error:
                # The topic may not exist yet. Retry topics are created by the first heartbeat, and
                # other topics are created by the first send.
                logger.debug("%s: %s", self.group, error)
                is_balanced = False
            except (ClientClosed, ConsumerFailed, *AUTH_ERRORS):
                raise
            except ClientError as error:
                logger.info(
                    "consumer group %s is keeping its current queue assignment: %s",
                    self.group,
                    error,
                )
                is_balanced = False
        return is_balanced

    async def _rebalance_topic(self, subscription: Subscription) -> bool:
        cached_route = self._services.routes.get_cached(subscription.topic)
        route = await self._services.routes.get(subscription.topic)
        self._known_queues[route.topic] = route.read_queues
        if route is not cached_route:
            # The route may have new brokers.
            await self._services.membership.heartbeat(group=self.group)
        if route.is_fifo and self._options.ordered is None and not self._options.broadcast:
            raise ConsumerFailed(
                f"topic {route.topic!r} has the type FIFO, but this consumer does not keep its "
                "order",
                hint="pass ordered=True, or ordered=False to ignore the order",
            )
        share: tuple[Queue, ...] | None = route.read_queues
        if not self._options.broadcast:
            members = await self._members(route)
            if POPS_ARE_ACTIVE_ID in members:
                self._wait_for_pop_consumers(route.topic)
                return False
            self._is_waiting = False
            if self._handover is not None:
                await self._handover.update_members(subscription.topic, route.read_queues, members)
            share = allocate_evenly(route.read_queues, members, self._services.membership.client_id)
        if share is None:
            await self._register(route)
            return False
        current_queues = {queue for queue in self._readers if queue.topic == subscription.topic}
        new_queues = set(share)
        if new_queues != current_queues:
            logger.info(
                "consumer group %s: this consumer reads %d queues of %r",
                self.group,
                len(share),
                subscription.topic,
            )
        self._revoke(sorted(current_queues - new_queues))
        is_complete = True
        for queue in sorted(new_queues - current_queues):
            if queue in self._retiring_readers:
                is_complete = False  # An earlier reader is still finishing.
            else:
                self._assign(queue, subscription)
        return is_complete

    def _wait_for_pop_consumers(self, topic: str) -> None:
        if not self._is_waiting:
            logger.warning(
                "consumer group %s: this consumer receives nothing until the group's workers and "
                "pop consumers have stopped, because they were there first",
                self.group,
            )
        self._is_waiting = True
        self._revoke(sorted(queue for queue in self._readers if queue.topic == topic))

    async def _members(self, route: TopicRoute) -> tuple[str, ...]:
        """Return the client ids of the group's consumers.

        A broker that has just restarted lists only the consumers that have reconnected, so this
        method queries the other brokers for any missing consumers.
        """
        first_address, first_members = await self._first_consumer_list(route)
        if POPS_ARE_ACTIVE_ID in first_members:
            return first_members
        members = set(first_members)
        missing_members = self._known_members.get(route.topic, set()) - members
        missing_members.discard(self._services.membership.client_id)  # It must register itself.

        async def add_members_listed_by(address: str) -> None:
            with suppress(ClientError, MalformedBody):
                members.update(
                    missing_members.intersection(await self._query_consumer_ids(address))
                )

        if missing_members:
            with anyio.move_on_after(MEMBERS_TIMEOUT_S):
                async with anyio.create_task_group() as tasks:
                    for address in route.addresses[route.addresses.index(first_address) + 1 :]:
                        tasks.start_soon(add_members_listed_by, address)
        if members - self._known_members.get(route.topic, members):
            # A consumer that has just started has the newest route.
            name = f"{self.group} checks a route"
            self._tasks.start_soon(self._check_route, route.topic, name=name)
        self._known_members[route.topic] = members
        return tuple(sorted(members))

    async def _query_consumer_ids(self, address: str) -> tuple[str, ...]:
        connection = await self._services.pool.get(address)
        request = GetConsumerIds(consumer_group=self.group)
        reply = await connection.call(request, timeout_s=MEMBERS_TIMEOUT_S)
        return decode_body(ConsumerIds, reply.body).consumer_id_list

    async def _first_consumer_list(self, route: TopicRoute) -> tuple[str, tuple[str, ...]]:
        """Return the address and consumer list of the first responsive broker in *route*."""
        failure: ClientError = NoRoute(route.topic, "the route contains no brokers")
        for address in sorted(route.addresses, key=self._services.membership.is_silent):
            try:
                return address, await self._query_consumer_ids(address)
            except ClientClosed:
                raise
            except MalformedBody as error:
                failure = NoRoute(route.topic, f"{address} sent a malformed consumer list: {error}")
            except ClientError as error:
                if not isinstance(failure, AUTH_ERRORS):
                    failure = error
        await self._register(route)
        raise failure

    async def _register(self, route: TopicRoute) -> None:
        """Send a heartbeat to brokers that do not list this consumer.

        **Raises** AccessDenied if a broker denies the heartbeat.
        """
        await self._services.membership.heartbeat(route.addresses, group=self.group)
        self._services.membership.raise_if_denied(self.group, route.addresses)

    def _assign(self, queue: Queue, subscription: Subscription) -> None:
        reader = self._readers[queue] = QueueReader(
            queue,
            self.group,
            subscription,
            self._options,
            self._services.requester,
            self._consumer,
            self.rebalance_soon,  # It sends a heartbeat to a broker that does not list the client.
            self._filter_monitors[queue.topic],
            self.start,
            self._locks,
            self._handover,
            self._start_offsets.pop(queue, None),
        )
        self._tasks.start_soon(reader.run, name=f"{self.group} reads {queue}")

    def _revoke(self, queues: Sequence[Queue]) -> None:
        for reader in [self._readers.pop(queue) for queue in queues]:
            reader.retire()
            self._retiring_readers[reader.queue] = reader
            name = f"{self.group} gives up {reader.queue}"
            self._tasks.start_soon(self._retire, reader, name=name)

    async def _retire(self, reader: QueueReader) -> None:
        if self._options.broadcast:  # The queue has left the route, and may return.
            await self._consumer._wait_completed(reader)
            reader.stop()
            self._start_offsets[reader.queue] = reader.position
        elif self._locks is not None:
            await self._consumer._wait_completed(reader)
            reader.stop()
            await self._commit_one(reader)
        else:
            await self._hand_over(reader)
        self._consumer._forget(reader)
        await self._release([reader.queue])
        del self._retiring_readers[reader.queue]
        self.rebalance_soon()

    async def _hand_over(self, reader: QueueReader) -> None:
        await self._commit_one(reader)  # Other client libraries do not wait for a handover.
        with anyio.move_on_after(DRAIN_TIMEOUT_S):
            await self._consumer._wait_completed(reader)
        await self._consumer._return_stragglers(reader)
        reader.stop()
        with self._logging_failed_commit(reader.queue):
            await reader.commit_unless_superseded()


def _from_opening_time(options: ConsumeOptions) -> ConsumeOptions:
    """Return the options for the queues whose end was unknown when the consumer was opened.

    Brokers do not record where a broadcasting consumer starts, and the end of such a queue may
    follow messages that were sent to the running consumer. The queue is not read from its first
    message, because it may be an old one whose broker group was unavailable.
    """
    return evolve(options, from_=datetime.fromtimestamp(options.opened_at_s - CLOCK_MARGIN_S, UTC))
