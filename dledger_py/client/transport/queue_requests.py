"""Sends requests about a queue to a member of the queue's broker group.

This module handles reads, offset queries and commits, all of which are safe to repeat. An attempt
that receives no response is therefore retried. Sends are handled by `producer`.

In Apache's broker groups, only reads may go to a slave. Other requests go to the master, and are
not repeated while the master may still be executing them.
"""

import random
from collections.abc import Awaitable, Callable
from functools import partial

import anyio

from dledger_py.client.errors import (
    CallTimedOut,
    ClientClosed,
    ClientError,
    ConnectionLost,
    MalformedAnswer,
    NoRoute,
    ResponseError,
)
from dledger_py.client.queues import Queue
from dledger_py.client.transport import masters, retry
from dledger_py.client.transport.connection import Reply
from dledger_py.client.transport.member_choice import MemberChooser
from dledger_py.client.transport.pool import Pool
from dledger_py.client.transport.retry import RetryDecision
from dledger_py.client.transport.route_tables import BrokerGroup
from dledger_py.client.transport.routes import RouteCache
from dledger_py.client.transport.software import Software
from dledger_py.remoting.commands.clients import CheckClientConfig
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body
from dledger_py.remoting.commands.offsets import (
    GetMaxOffset,
    GetMinOffset,
    QueryConsumerOffset,
    SearchOffset,
)
from dledger_py.remoting.commands.pull import PullMessage
from dledger_py.remoting.commands.queries import QueryMessage
from dledger_py.remoting.commands.statistics import MessageQueue
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Header, Request
from dledger_py.retries import Retries

_READS = (PullMessage, GetMinOffset, GetMaxOffset, SearchOffset, QueryMessage, CheckClientConfig)


def _needs_master(request: object, group: BrokerGroup) -> bool:
    """Check whether one of Apache's slaves must not receive *request*."""
    if isinstance(request, QueryConsumerOffset):
        # A slave's offsets are several seconds old. They are good only for starting a consumer
        # while there is no master.
        return group.leader is not None or request.set_zero_if_not_found is False
    return not isinstance(request, _READS)


class QueueRequester:
    """Sends requests about queues, following the routes and avoiding failed members."""

    def __init__(self, pool: Pool, routes: RouteCache, members: MemberChooser) -> None:
        self.watch = pool.watch
        self._pool = pool
        self._routes = routes
        self._members = members

    def software(self, queue: Queue) -> Software | None:
        """Return the software of the queue's broker group, or None if no member has responded."""
        route = self._routes.get_cached(queue.topic)
        group = None if route is None else route.groups.get(queue.broker)
        return None if group is None else self._pool.software(group.addresses)

    def is_apache(self, queue: Queue) -> bool:
        """Check whether the queue is known to be on Apache's brokers."""
        software = self.software(queue)
        return software is not None and software.is_apache

    async def request_once[HeaderT: Header | None](
        self,
        queue: Queue,
        request: Request[HeaderT],
        timeout_s: float,
        accept: tuple[int, ...] = (0,),
        body: bytes = b"",
        master_timeout_s: float | None = None,
    ) -> Reply[HeaderT]:
        """Send the request once, and return the response.

        If the request fails and another member might succeed, the client switches to that member
        and refreshes the route. The error is still raised. *master_timeout_s* replaces *timeout_s*
        for a request that only an Apache master can execute.
        """
        route = await self._routes.get(queue.topic)
        group = route.groups.get(queue.broker)
        if group is None:
            route = await self._routes.refresh(queue.topic, route)
            raise NoRoute(
                queue.topic,
                f"broker group {queue.broker!r} is missing from the current route",
                hint="check that it is running",
            )
        address = self._members.address(group)
        try:
            if (
                address != group.leader
                and self._pool.software(group.addresses) is None
                and _needs_master(request, group)
            ):
                await masters.identify(await self._pool.get(address), retry.ATTEMPT_TIMEOUT_S)
            if masters.is_apache(self._pool, group) and _needs_master(request, group):
                address, timeout_s = masters.master_of(group), master_timeout_s or timeout_s
            connection = self._pool.get_if_open(address) or await self._pool.get(address)
            return await connection.call(request, body, timeout_s=timeout_s, accept=accept)
        except ClientClosed:
            raise
        except ResponseError as error:
            if address != group.leader and masters.is_apache(self._pool, group):
                # Release 5 rejects pulls on slaves by default, so try the master again.
                if error.code == ResponseCode.SYSTEM_BUSY:
                    self._members.failed(group, address)
                    await self._routes.try_refresh(
                        queue.topic, self._routes.get_cached(queue.topic)
                    )
            elif retry.member_failed(error.code) and not retry.is_message_missing(error):
                await self._handle_failure(queue.topic, group, address, error)
            raise
        except ClientError as error:
            await self._handle_failure(queue.topic, group, address, error)
            raise

    async def _handle_failure(
        self, topic: str, group: BrokerGroup, address: str, error: ClientError
    ) -> None:
        """Refresh the route, and avoid the member unless it is Apache's and may be healthy."""
        may_be_healthy = isinstance(error, ResponseError | ConnectionLost)
        if not (may_be_healthy and masters.is_apache(self._pool, group)):
            self._members.failed(group, address)
        await self._routes.try_refresh(topic, self._routes.get_cached(topic))

    async def request[HeaderT: Header | None](
        self,
        queue: Queue,
        request: Request[HeaderT],
        timeout_s: float,
        accept: tuple[int, ...] = (0,),
        classify: Callable[[int], RetryDecision] = retry.classify_read,
        body: bytes = b"",
    ) -> Reply[HeaderT]:
        """Retry the request until it succeeds or *timeout_s* expires.

        *classify* decides which response codes are retried.

        **Raises** the last error, or CallTimedOut if there was none.
        """

        def attempt(remaining_s: float) -> Awaitable[Reply[HeaderT]]:
            budget_s = min(remaining_s, retry.ATTEMPT_TIMEOUT_S)
            return self.request_once(queue, request, budget_s, accept, body, remaining_s)

        retries = None  # This is a hot path, so only a failure creates the object.
        with anyio.move_on_after(timeout_s) as scope:
            try:
                if timeout_s > 0:
                    return await attempt(timeout_s)
            except ClientError as error:
                may_succeed = partial(_may_succeed, classify=classify, deadline=scope.deadline)
                retries = Retries(ClientError, when=may_succeed, pause_s=_pause_s)
                if not await retries.pause_after(error):
                    raise
                return await retries.run(lambda: attempt(scope.deadline - anyio.current_time()))
        if retries and retries.last_error:
            try:
                raise retries.last_error
            finally:
                retries = None  # A reference cycle would keep the caller's variables alive.
        raise CallTimedOut(f"a request for {queue} received no response within {timeout_s:g} s")


def decode_response[BodyT](kind: type[BodyT], body: bytes, queue: Queue) -> BodyT:
    """Decode the JSON body of a response about *queue*. **Raises** MalformedAnswer."""
    try:
        return decode_body(kind, body)
    except MalformedBody as error:
        raise MalformedAnswer(f"the broker of {queue}", str(error)) from error


def from_wire(queue: MessageQueue) -> Queue:
    """Convert a queue in a JSON body to the client's form."""
    return Queue(queue.topic, queue.broker_name, queue.queue_id)


def to_wire(queue: Queue) -> MessageQueue:
    """Convert a queue to the form that JSON bodies use."""
    return MessageQueue(topic=queue.topic, broker_name=queue.broker, queue_id=queue.queue_id)


def _may_succeed(
    error: ClientError, classify: Callable[[int], RetryDecision], deadline: float
) -> bool:
    """Check whether another attempt may succeed before the deadline."""
    if not isinstance(error, ResponseError):
        return error.retryable
    if retry.is_over_quota(error) and deadline - anyio.current_time() < retry.THROTTLED_ATTEMPT_S:
        return False
    return classify(error.code) is not RetryDecision.GIVE_UP and not retry.is_message_missing(error)


def _pause_s(failures: int) -> float:
    return retry.SEND_BACK_OFF.pause_s(failures, random.random())
