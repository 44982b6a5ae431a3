"""Serves a receive from any of its broker groups, and lets it wait until one has messages.

Invariants:
- Brokers hold only notifications, which take nothing, so a cancelled wait costs no delivery.
- Receives that want the same messages wait in one line. A line has at most one notification in
  each broker group, however many receives join and leave it.

See also: docs/decisions/receives-wait-by-notifications.md.
"""

import math
from collections.abc import Collection
from contextlib import suppress
from typing import Final, NamedTuple

import trio
from attrs import define, field

from dledger_py.client.transport.retry import CALL_TIMEOUT_S
from dledger_py.proxy.brokers import RESERVE_S
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.client_settings import LONG_POLLING_S
from dledger_py.proxy.consume.assignments import readable_queues
from dledger_py.proxy.consume.polls import Poll, Receive, ReceivedBatch
from dledger_py.proxy.consume.pops import PopSender
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.sessions import Session
from dledger_py.proxy.statuses import ProxyError
from dledger_py.remoting.commands.pop import Notification

HOLD_S: Final = 3.0  # of one request: a member that has gone silent is noticed only after it
ROUND_S_MIN: Final = 0.05  # notifications ignore filters, so a pop may find nothing after each
REFUSED_PAUSE_S: Final = 0.25  # between pops while the broker holds no notification
ROUTE_S: Final = 2.0  # between the checks of a line for broker groups that were added or removed
ANSWER_S: Final = 0.5  # is left of the deadline after the wait
REQUEST_TIMEOUT_S: Final = 3.0  # the clients' default, assumed for one whose settings are unknown
SHORTENED_S_MIN: Final = 5.0  # a deadline may cut the wait that a client asks for down to this


class _LineKey(NamedTuple):
    consumer_group: str
    topic: str
    expression: str
    assigned_broker: str | None
    queue_id: int


@define(eq=False)
class _Line:
    """Waiting receives that want the same messages."""

    brokers: Collection[str] = ()
    receives: dict[Receive, None] = field(factory=dict)
    """In the order of their arrival."""
    watched: set[str] = field(factory=set)
    """The broker groups that have a task in `ReceivePolls._watch`."""

    def next_for(self, broker: str) -> Receive | None:
        """The first receive that can pop in this broker group immediately, or else the first."""
        fallback = None
        for receive in self.receives:
            if not receive.is_closed:
                if not (receive.is_busy or broker in receive.errors):
                    return receive
                fallback = fallback or receive
        return fallback


@define(eq=False)
class ReceivePolls:
    """A `sessions.Watcher`."""

    proxy: ProxyContext
    pops: PopSender
    _lines: dict[_LineKey, _Line] = field(factory=dict, init=False)
    _waits: dict[tuple[str, str], set[trio.CancelScope]] = field(factory=dict, init=False)
    """By client."""

    async def take(self, poll: Poll) -> ReceivedBatch | None:
        """Messages of one broker group, or None when the time is over. **Raises** ProxyError."""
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
                self.pops.give_back(poll, receive.batch)
            waits.remove(scope)
            if not waits:
                del self._waits[poll.caller.key]

    def heard(self, caller: Caller) -> None:
        """Waits do not depend on heartbeats."""

    def disconnected(self, caller: Caller) -> None:
        """Nor on the Telemetry stream."""

    def terminated(self, caller: Caller) -> None:
        """End the client's waits: it would drop their messages."""
        for scope in self._waits.get(caller.key, ()):
            scope.cancel()

    async def _serve(self, receive: Receive) -> None:
        """Pop in each broker group once, and then wherever the line is notified of messages."""
        await self.pops.start(receive)
        line = None
        try:
            while not receive.batch:
                await trio.lowlevel.checkpoint_if_cancelled()
                ends_at = receive.ends_at()
                if trio.current_time() >= ends_at:
                    return receive.check_errors()
                if receive.due:
                    await self.pops.send_next(receive)
                else:
                    line = line or self._join(receive)
                    await receive.wait_changed(ends_at)
        finally:
            if line:
                del line.receives[receive]

    def _join(self, receive: Receive) -> _Line:
        poll = receive.poll
        key = _LineKey(
            consumer_group=poll.consumer_group,
            topic=poll.topic,
            expression=poll.subscription.sub_string,
            assigned_broker=next(iter(poll.brokers)) if poll.is_assigned else None,
            queue_id=poll.queue_id,
        )
        line = self._lines.get(key)
        if line is None:
            line = self._lines[key] = _Line()
            self.proxy.nursery.start_soon(self._maintain, key, line)
        line.receives[receive] = None
        self._watch_all(line, poll.brokers)
        return line

    async def _maintain(self, key: _LineKey, line: _Line) -> None:
        """Keep a line's broker groups current, and remove the line when it is unused."""
        while line.receives or line.watched:
            await trio.sleep(ROUTE_S)
            if line.receives and key.assigned_broker is None:
                with suppress(ProxyError):  # the pops report a topic that is deleted or closed
                    topic = await self.proxy.metadata.topic(key.topic)
                    self._watch_all(line, readable_queues(topic))
        del self._lines[key]

    def _watch_all(self, line: _Line, brokers: Collection[str]) -> None:
        line.brokers = brokers
        for broker in brokers:
            if broker not in line.watched:
                line.watched.add(broker)
                self.proxy.nursery.start_soon(self._watch, line, broker)

    async def _watch(self, line: _Line, broker: str) -> None:
        """Let one receive of the line pop after each notification from this broker group."""
        while broker in line.brokers and (receive := line.next_for(broker)):
            started = trio.current_time()
            await self._wait_notified(receive.poll, broker)
            if receive := line.next_for(broker):
                await receive.schedule(broker).wait()
                if not receive.is_closed:
                    await trio.sleep_until(started + ROUND_S_MIN)
        line.watched.remove(broker)

    async def _wait_notified(self, poll: Poll, broker: str) -> None:
        try:
            config = await self.proxy.metadata.group(poll.consumer_group, broker)
            request = Notification(
                consumer_group=poll.consumer_group,
                topic=poll.topic,
                queue_id=poll.queue_for(config),
                poll_time=round(1000 * HOLD_S),
                order=config.consume_message_orderly,
            )
            reply = await self.proxy.brokers.attempt(poll.caller, broker, request, wait_s=HOLD_S)
            is_refused = reply.header.polling_full
        except ProxyError as error:  # the next pop finds the leader, or reports the reason
            is_refused = error.code != pb.PROXY_TIMEOUT
            if not is_refused:
                self.pops.suspect(broker)
        if is_refused:
            await trio.sleep(REFUSED_PAUSE_S)


def polling_end(
    caller: Caller,
    request: rpc.ReceiveMessageRequest | rpc.PullMessageRequest,
    session: Session | None,
) -> float:
    """Until when a call waits for messages. **Raises** ProxyError."""
    now, wait_s = trio.current_time(), float(LONG_POLLING_S)
    if request.HasField("long_polling_timeout"):
        asked = request.long_polling_timeout
        wait_s = min(wait_s, asked.seconds + asked.nanos / 1e9)
        if max(0, caller.deadline - now) < min(wait_s, SHORTENED_S_MIN):
            knows_code = caller.metadata.get("x-mq-client-version", "") >= "5.0.3"
            raise ProxyError(
                pb.ILLEGAL_POLLING_TIME if knows_code else pb.BAD_REQUEST,
                "The deadline time remaining is not enough for polling,"
                " please check network condition",
            )
    else:
        # Old clients add their request timeout to the wait and send the sum as the deadline. As in
        # Apache's proxy, half of that timeout is left for the response.
        left_s = caller.deadline - now
        wait_s = min(wait_s, left_s - min(_request_timeout_s(session), left_s) / 2)
    return max(now, min(now + wait_s, caller.deadline - ANSWER_S))


def _request_timeout_s(session: Session | None) -> float:
    if session is None or not session.settings.HasField("request_timeout"):
        return REQUEST_TIMEOUT_S
    timeout = session.settings.request_timeout
    return timeout.seconds + timeout.nanos / 1e9


def hold_ms(until: float) -> int:
    """How long a broker may hold the next request of a call that waits."""
    return max(0, math.ceil(1000 * min(HOLD_S, until - trio.current_time())))


def is_out_of_time(caller: Caller, until: float) -> bool:
    """Whether a call that waits has no time for another attempt."""
    return trio.current_time() >= min(caller.deadline - RESERVE_S, until + CALL_TIMEOUT_S)
