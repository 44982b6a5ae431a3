"""Sends pop requests for receive calls, without letting a slow broker group delay the others.

Invariants:
- A call pops from one broker group at a time, unless that group is slow to respond.
- No pop is sent for a closed call, but a pop that has been sent is always awaited. If the call
  closes in the meantime, the popped messages are released without using up a delivery attempt.
"""

import random
from collections import defaultdict
from collections.abc import Collection
from typing import Final

import trio
from attrs import define, evolve, field

from dledger_py.proxy.consume.deliveries import Delivery, parse_deliveries
from dledger_py.proxy.consume.polls import Poll, Receive, ReceivedBatch
from dledger_py.proxy.consume.receipts import Pop
from dledger_py.proxy.consume.renewals import Renewals
from dledger_py.proxy.context import ProxyContext
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import ProxyError
from dledger_py.remoting.commands.groups import GroupConfig
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Malformed

HEDGE_DELAY_S_MIN: Final = 0.2  # This is much longer than a commit, so pops rarely overlap.
HEDGE_DELAY_S_MAX: Final = 1.0  # A broker group with slower pops is treated as unavailable.

_POP_RESPONSE_CODES: Final = (
    ResponseCode.SUCCESS,
    ResponseCode.POLLING_TIMEOUT,
    ResponseCode.POLLING_FULL,
)


@define
class _Health:
    """The recent responsiveness of one broker group."""

    hedge_delay_s: float = HEDGE_DELAY_S_MIN
    """How long a call waits for a pop before trying the next broker group.

    The delay adapts to the duration of recent pops. With a fixed delay, the proxy would never
    deliver messages from a broker group with a slow disk, because the other groups would always
    respond first.
    """
    is_suspect: bool = False
    """Whether a request has failed or taken too long since the broker group last responded."""
    pops: int = 0
    """The number of pops that are in flight or being retried."""


@define(eq=False)
class PopSender:
    """Sends the pop requests for all receive calls in a proxy."""

    proxy: ProxyContext
    renewals: Renewals
    _health: defaultdict[str, _Health] = field(factory=lambda: defaultdict(_Health), init=False)

    async def start(self, receive: Receive) -> None:
        """Schedule a pop from each broker group for a new receive call.

        The order is random, so that all backlogs shrink evenly. A broker group that seems
        unavailable gets only one pop at a time, as a probe for its recovery. In the common case of
        a single broker group, this method makes the first attempt itself to avoid starting a task.
        """
        brokers = list(receive.poll.brokers)
        if len(brokers) == 1 and await self._pop(receive, brokers[0]):
            return
        for broker in _shuffled(brokers, receive.poll.attempt_id):
            if not (self._is_avoided(broker, brokers) and self._health[broker].pops):
                receive.schedule(broker)

    def suspect(self, broker: str) -> None:
        """Mark a broker group as suspect. Calls do not wait for it again until a pop succeeds."""
        self._health[broker].is_suspect = True

    async def send_next(self, receive: Receive) -> None:
        """Start the next scheduled pop, and wait until it completes, fails or becomes overdue."""
        broker = receive.scheduled_brokers.popleft()
        health = self._health[broker]
        health.pops += 1
        receive.in_flight.add(broker)
        self.proxy.nursery.start_soon(self._pop_with_retries, receive, broker)
        if self._is_avoided(broker, receive.poll.brokers):
            return
        overdue_at = trio.current_time() + health.hedge_delay_s
        receive.is_busy = True
        while broker in receive.in_flight and not receive.is_closed:
            if trio.current_time() >= overdue_at:
                health.is_suspect = True
                break
            await receive.wait_changed(overdue_at)
        receive.is_busy = False

    def release(self, poll: Poll, batch: ReceivedBatch) -> None:
        """Release messages that will not be delivered to the client."""
        receipts = [delivery.receipt for delivery in batch.deliveries]
        self.renewals.release(poll.caller, receipts)

    def _is_avoided(self, broker: str, brokers: Collection[str]) -> bool:
        """Check whether this broker group is suspect and `brokers` has a healthy alternative."""
        health = self._health
        return health[broker].is_suspect and not all(health[name].is_suspect for name in brokers)

    async def _pop_with_retries(self, receive: Receive, broker: str) -> None:
        """Retry the pop until the broker group responds or the receive closes."""
        failures = 0
        while not (receive.is_closed or await self._pop(receive, broker)):
            failures += 1
            await self.proxy.brokers.pause(failures)
        self._health[broker].pops -= 1
        receive.finish(broker)

    async def _pop(self, receive: Receive, broker: str) -> bool:
        """Attempt one pop and record its outcome. Return False if the pop should be retried."""
        poll, health = receive.poll, self._health[broker]
        try:
            config = await self._prepare_group(poll, broker)
            await trio.lowlevel.checkpoint_if_cancelled()
            if receive.is_closed:
                return True
            if config is None:  # The topic does not exist yet.
                receive.accept(
                    broker, ReceivedBatch([], GroupConfig(group_name=poll.consumer_group))
                )
                return True
            request = self._sized_for_order(poll, config).request_for(config)
            with trio.CancelScope(shield=True):
                batch = ReceivedBatch(await self._attempt(poll, broker, request), config)
        except ProxyError as error:
            receive.record_failure(broker, error)
            health.is_suspect = error.code == pb.PROXY_TIMEOUT
            return not health.is_suspect
        health.is_suspect = False
        if not receive.accept(broker, batch):
            self.release(poll, batch)
        return True

    async def _prepare_group(self, poll: Poll, broker: str) -> GroupConfig | None:
        """Return the group's settings, and allow for a filter that the client has not declared."""
        proxy, group = self.proxy, poll.consumer_group
        session = proxy.sessions.get(poll.caller)
        topics = session.subscribed_topics if session else set()
        config = await proxy.metadata.group_for_pop(group, broker, topics | {poll.topic})
        now_ms = proxy.brokers.clocks.now_ms()
        proxy.sessions.add_subscription(poll.caller, group, poll.subscription, now_ms)
        return config

    def _sized_for_order(self, poll: Poll, config: GroupConfig) -> Poll:
        """Limit an ordered pop to one message if its consumer started as an unordered one."""
        if config.consume_message_orderly:
            session = self.proxy.sessions.get(poll.caller)
            if session is not None and session.is_concurrent:
                return evolve(poll, batch_size=1)
        return poll

    async def _attempt(self, poll: Poll, broker: str, request: Pop) -> list[Delivery]:
        """Send one pop request and return its messages.

        **Raises** ProxyError if the request fails.
        """
        started_at = trio.current_time()
        try:
            reply = await self.proxy.brokers.attempt(
                poll.caller.as_consumer(), broker, request, accept=_POP_RESPONSE_CODES
            )
            if reply.code == ResponseCode.POLLING_FULL:
                raise ProxyError(pb.TOO_MANY_REQUESTS, "polling full")
            deliveries = parse_deliveries(broker, request, reply, is_renewed=poll.is_renewed)
        except (Malformed, ValueError) as error:
            reason = f"malformed pop response from {broker}: {error}"
            raise ProxyError(pb.INTERNAL_SERVER_ERROR, reason) from error
        except ProxyError as error:
            if error.code != pb.TOPIC_NOT_FOUND or poll.topic_exists:
                raise
            return []
        if deliveries:  # An empty pop needs no commit, so its duration is not representative.
            hedge_delay_s = max(HEDGE_DELAY_S_MIN, 2 * (trio.current_time() - started_at))
            self._health[broker].hedge_delay_s = min(hedge_delay_s, HEDGE_DELAY_S_MAX)
        return deliveries


def _shuffled(brokers: Collection[str], attempt_id: str) -> list[str]:
    """Return a random order that is the same for a repeated call, which must find its messages."""
    return random.Random(attempt_id).sample(sorted(brokers), len(brokers))
