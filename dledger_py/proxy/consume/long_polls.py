"""Implements long polling for ReceiveMessage across all the broker groups of a topic.

A *receive* is one ReceiveMessage call.

Invariants:
- The proxy waits for messages with notification requests, never with pops. A notification request
  does not pop messages, so cancelling the wait does not use up a delivery attempt.
- Receives that are waiting for the same messages share one wait list. However many receives it
  contains, a wait list has at most one outstanding notification request per broker group.

See also: docs/decisions/stateless-grpc-proxy.md.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import Final, NamedTuple

import trio
from attrs import define, field

from dledger_py.proxy.callers import Caller
from dledger_py.proxy.client_settings import LONG_POLLING_S
from dledger_py.proxy.consume.polls import Poll, Receive, ReceivedBatch
from dledger_py.proxy.consume.pops import PopSender
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.sessions import Session
from dledger_py.proxy.statuses import ProxyError

SUSPEND_TIMEOUT_S: Final = 3.0  # This also determines how soon a dead member is detected.
POLL_INTERVAL_S_MIN: Final = 0.05  # Notifications ignore filters, so pops may be empty.
FALLBACK_POLL_INTERVAL_S: Final = 0.25  # used if the broker rejects notification requests
ROUTE_REFRESH_S: Final = 2.0  # how often to check for added or removed broker groups
RESPONSE_MARGIN_S: Final = 0.5  # the time reserved for responding before the deadline
REQUEST_TIMEOUT_S: Final = 3.0  # the clients' default, used if a client's settings are unknown
SHORTENED_WAIT_S_MIN: Final = 5.0  # A deadline may shorten the requested wait, but not below this.


class _WaitListKey(NamedTuple):
    consumer_group: str
    topic: str
    expression: str
    assigned_broker: str | None
    queue_id: int
    lite_client_id: str | None  # Each lite client has its own subscriptions.


@define(eq=False)
class _WaitList:
    """The receive calls that are waiting for the same messages."""

    brokers: Collection[str] = ()
    receives: dict[Receive, None] = field(factory=dict)
    """The waiting receive calls, in the order in which they pop."""
    watched_brokers: set[str] = field(factory=set)
    """The broker groups for which a `ReceivePolls._watch` task is running."""

    def next_for(self, broker: str) -> Receive | None:
        """Return the first receive that is ready to pop from this broker group.

        If there is no such receive, return the first receive that is still open.
        """
        fallback = None
        for receive in self.receives:
            if not receive.is_closed:
                if not (receive.is_busy or broker in receive.errors):
                    return receive
                fallback = fallback or receive
        return fallback

    def move_to_end(self, receive: Receive) -> None:
        """Let the others pop first, because a broker may withhold messages from one consumer."""
        self.receives[receive] = self.receives.pop(receive)


@define(eq=False)
class ReceivePolls:
    """Runs the long polls for all receive calls."""

    proxy: ProxyContext
    pops: PopSender
    _wait_lists: dict[_WaitListKey, _WaitList] = field(factory=dict, init=False)
    _waits: dict[tuple[str, str], set[trio.CancelScope]] = field(factory=dict, init=False)
    """The cancel scopes of the waiting receive calls, keyed by client."""

    async def take(self, poll: Poll) -> ReceivedBatch | None:
        """Return the first batch that any broker group provides, or None on timeout.

        **Raises** ProxyError if the broker groups reject the call, or if none of them responds.
        """
        receive, scope = Receive(poll), trio.CancelScope()
        waits = self._waits.setdefault(poll.caller.key, set())
        waits.add(scope)
        try:
            with scope:
                await self._serve(receive)
                await trio.lowlevel.checkpoint_if_cancelled()
                batch, receive.batch = receive.batch, None
                return batch
            return None
        finally:
            receive.close()
            if receive.batch:
                self.pops.release(poll, receive.batch)
            waits.remove(scope)
            if not waits:
                del self._waits[poll.caller.key]

    def terminated(self, caller: Caller) -> None:
        """Cancel a terminating client's receives, because the client would discard any messages."""
        for scope in self._waits.get(caller.key, ()):
            scope.cancel()

    async def _serve(self, receive: Receive) -> None:
        """Pop once from each broker group, and then from any group that reports new messages."""
        await self.pops.start(receive)
        wait_list = None
        try:
            while not receive.batch:
                await trio.lowlevel.checkpoint_if_cancelled()
                ends_at = receive.ends_at()
                if trio.current_time() >= ends_at:
                    return receive.check_errors()
                if receive.scheduled_brokers:
                    await self.pops.send_next(receive)
                else:
                    wait_list = wait_list or self._join(receive)
                    await receive.wait_changed(ends_at)
        finally:
            if wait_list:
                del wait_list.receives[receive]

    def _join(self, receive: Receive) -> _WaitList:
        poll = receive.poll
        key = _WaitListKey(
            consumer_group=poll.consumer_group,
            topic=poll.topic,
            expression=poll.subscription.sub_string,
            assigned_broker=next(iter(poll.brokers)) if poll.is_assigned else None,
            queue_id=poll.queue_id,
            lite_client_id=poll.lite_client_id,
        )
        wait_list = self._wait_lists.get(key)
        if wait_list is None:
            wait_list = self._wait_lists[key] = _WaitList()
            self.proxy.nursery.start_soon(self._maintain, key, wait_list)
        wait_list.receives[receive] = None
        self._watch_all(wait_list, poll.brokers)
        return wait_list

    async def _maintain(self, key: _WaitListKey, wait_list: _WaitList) -> None:
        """Keep a wait list's broker groups up to date, and remove the list once it is unused."""
        while wait_list.receives or wait_list.watched_brokers:
            await trio.sleep(ROUTE_REFRESH_S)
            if wait_list.receives and key.assigned_broker is None:
                # If the topic is deleted or unreadable, the next pop fails.
                with suppress(ProxyError):
                    topic = await self.proxy.metadata.topic(key.topic)
                    self._watch_all(wait_list, topic.readable_queues())
        del self._wait_lists[key]

    def _watch_all(self, wait_list: _WaitList, brokers: Collection[str]) -> None:
        wait_list.brokers = brokers
        for broker in brokers:
            if broker not in wait_list.watched_brokers:
                wait_list.watched_brokers.add(broker)
                self.proxy.nursery.start_soon(self._watch, wait_list, broker)

    async def _watch(self, wait_list: _WaitList, broker: str) -> None:
        """Schedule a pop for one waiting call whenever the broker group sends a notification."""
        while broker in wait_list.brokers and (receive := wait_list.next_for(broker)):
            started_at = trio.current_time()
            await self._wait_notified(receive.poll, broker)
            if receive := wait_list.next_for(broker):
                await receive.schedule(broker).wait()
                if not receive.is_closed:
                    wait_list.move_to_end(receive)
                    await trio.sleep_until(started_at + POLL_INTERVAL_S_MIN)
        wait_list.watched_brokers.remove(broker)

    async def _wait_notified(self, poll: Poll, broker: str) -> None:
        try:
            config = await self.proxy.metadata.group(poll.consumer_group, broker)
            request = poll.notification_for(config, SUSPEND_TIMEOUT_S)
            reply = await self.proxy.brokers.attempt(
                poll.caller, broker, request, wait_s=SUSPEND_TIMEOUT_S
            )
            is_refused = reply.header.polling_full
        except ProxyError as error:  # The next pop finds the leader or reports the error.
            is_refused = error.code != pb.PROXY_TIMEOUT
            if not is_refused:
                self.pops.suspect(broker)
        if is_refused:
            await trio.sleep(FALLBACK_POLL_INTERVAL_S)


def polling_deadline(
    caller: Caller,
    request: rpc.ReceiveMessageRequest | rpc.PullMessageRequest,
    session: Session | None,
) -> float:
    """Return the time on Trio's clock at which a call stops waiting for messages.

    **Raises** ProxyError if the call's deadline is too short for the requested wait.
    """
    now, wait_s = trio.current_time(), float(LONG_POLLING_S)
    if request.HasField("long_polling_timeout"):
        requested_timeout = request.long_polling_timeout
        wait_s = min(wait_s, requested_timeout.seconds + requested_timeout.nanos / 1e9)
        if max(0, caller.deadline - now) < min(wait_s, SHORTENED_WAIT_S_MIN):
            supports_code = caller.metadata.get("x-mq-client-version", "") >= "5.0.3"
            raise ProxyError(
                pb.ILLEGAL_POLLING_TIME if supports_code else pb.BAD_REQUEST,
                "The deadline time remaining is not enough for polling,"
                " please check network condition",
            )
    else:
        # Old clients set the deadline to the polling time plus their request timeout. As in
        # Apache's proxy, half of the request timeout is reserved for the response.
        remaining_s = caller.deadline - now
        wait_s = min(wait_s, remaining_s - min(_request_timeout_s(session), remaining_s) / 2)
    return max(now, min(now + wait_s, caller.deadline - RESPONSE_MARGIN_S))


def _request_timeout_s(session: Session | None) -> float:
    if session is None or not session.settings.HasField("request_timeout"):
        return REQUEST_TIMEOUT_S
    timeout = session.settings.request_timeout
    return timeout.seconds + timeout.nanos / 1e9
