"""Requests about one queue, to the member of its broker group that serves it.

They are reads, offsets and commits: everything but sends, which `producer` makes. All of them may
be repeated safely, so an attempt that was not answered is made again.
"""

import random
from collections.abc import Callable

import anyio

from dledger_py.client.errors import (
    CallTimedOut,
    ClientClosed,
    ClientError,
    NoRoute,
    ResponseError,
    Unreachable,
)
from dledger_py.client.queues import Queue
from dledger_py.client.transport import retry
from dledger_py.client.transport.connection import HeaderT, Reply
from dledger_py.client.transport.member_choice import MemberChooser
from dledger_py.client.transport.pool import Pool
from dledger_py.client.transport.retry import RetryDecision
from dledger_py.client.transport.route_tables import BrokerGroup
from dledger_py.client.transport.routes import RouteCache
from dledger_py.remoting.wire.schema import Request


class QueueRequester:
    """Makes requests about queues; it follows routes and avoids members that failed."""

    def __init__(self, pool: Pool, routes: RouteCache, members: MemberChooser) -> None:
        self.watch = pool.watch
        self._pool = pool
        self._routes = routes
        self._members = members

    async def once(
        self,
        queue: Queue,
        request: Request[HeaderT],
        timeout_s: float,
        accept: tuple[int, ...] = (0,),
        body: bytes = b"",
    ) -> Reply[HeaderT]:
        """Make one attempt. After a failure that another member may cure, the next request goes to
        that member and the route is asked for again; then the error is raised."""
        route = await self._routes.get(queue.topic)
        group = route.groups.get(queue.broker)
        if group is None:
            route = await self._routes.refresh(queue.topic, route)
            raise NoRoute(queue.topic, f"it has no broker group {queue.broker!r} now")
        address = self._members.address(group)
        try:
            connection = self._pool.opened(address) or await self._pool.get(address)
            return await connection.call(request, body, timeout_s=timeout_s, accept=accept)
        except ClientClosed:
            raise
        except ResponseError as error:
            if retry.member_failed(error.code):
                await self._avoid_member(queue.topic, group, address)
            raise
        except ClientError:
            await self._avoid_member(queue.topic, group, address)
            raise

    async def _avoid_member(self, topic: str, group: BrokerGroup, address: str) -> None:
        self._members.failed(group, address)
        try:
            await self._routes.refresh(topic, self._routes.known(topic))
        except ClientClosed:
            raise
        except ClientError:
            pass  # the caller raises the first failure, which says more

    async def ask(
        self,
        queue: Queue,
        request: Request[HeaderT],
        timeout_s: float,
        accept: tuple[int, ...] = (0,),
        judge: Callable[[int], RetryDecision] = retry.judge_read,
        body: bytes = b"",
    ) -> Reply[HeaderT]:
        """Attempt until there is an answer or *timeout_s* has passed; *judge* says what a result
        code means.

        **Raises** the last failure; CallTimedOut if there was none.
        """
        due = anyio.current_time() + timeout_s
        failures = 0
        failure: ClientError | None = None
        while (left_s := due - anyio.current_time()) > 0:
            with anyio.move_on_after(left_s):
                try:
                    budget_s = min(left_s, retry.ATTEMPT_TIMEOUT_S)
                    return await self.once(queue, request, budget_s, accept, body)
                except ResponseError as error:
                    if judge(error.code) is RetryDecision.GIVE_UP:
                        raise
                    failure = error
                except (CallTimedOut, Unreachable, ClientError) as error:
                    if not error.retryable:
                        raise
                    failure = error
                failures += 1
                await anyio.sleep(retry.SEND_BACK_OFF.pause_s(failures, random.random()))
        if failure is None:
            failure = CallTimedOut(f"no answer about {queue} within {timeout_s:g} s")
        raise failure
