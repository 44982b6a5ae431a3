"""The state of one receive, from its first pop to its response.

See also: `pops` sends its pops, and `long_polls` decides when.
"""

from collections import deque
from collections.abc import Collection
from typing import Final

import trio
from attrs import define, field, frozen

from dledger_py.client.transport.retry import CALL_TIMEOUT_S
from dledger_py.proxy.brokers import RESERVE_S
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.consume.receipts import Delivery
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import ProxyError
from dledger_py.remoting.commands.groups import GroupConfig
from dledger_py.remoting.commands.heartbeats import SubscriptionData
from dledger_py.remoting.commands.pop import ANY_QUEUE, FROM_LAST, PopMessage
from dledger_py.remoting.wire.codes import ResponseCode

ATTEMPT_ID_CHARS_MAX: Final = 256  # as brokers allow


@frozen(kw_only=True)
class Poll:
    """What one receive waits for."""

    caller: Caller
    consumer_group: str
    topic: str
    topic_exists: bool
    subscription: SubscriptionData
    brokers: Collection[str]
    """The broker groups that may serve it, by the route at its start."""
    is_assigned: bool
    """Whether it is a push consumer's receive for one broker group."""
    queue_id: int
    """The assigned queue. It applies only to a consumer group that consumes in order."""
    batch_size: int
    invisible_ms: int
    attempt_id: str
    """In order, a repeated pop with the same id gets the messages of a lost response."""
    until: float

    def queue_for(self, config: GroupConfig) -> int:
        """The queue to pop in a broker group that has these settings for the consumer group."""
        return self.queue_id if config.consume_message_orderly else ANY_QUEUE

    def request_for(self, config: GroupConfig) -> PopMessage:
        """The pop for a broker group that has these settings. **Raises** ProxyError."""
        is_fifo = config.consume_message_orderly
        if is_fifo and len(self.attempt_id) > ATTEMPT_ID_CHARS_MAX:
            raise ProxyError(
                pb.BAD_REQUEST, f"attempt id exceeds {ATTEMPT_ID_CHARS_MAX} characters"
            )
        return PopMessage(
            consumer_group=self.consumer_group,
            topic=self.topic,
            queue_id=self.queue_for(config),
            max_msg_nums=self.batch_size,
            invisible_time=self.invisible_ms,
            poll_time=0,
            init_mode=FROM_LAST,
            exp_type=self.subscription.expression_type,
            exp=self.subscription.sub_string,
            order=is_fifo,
            attempt_id=self.attempt_id if is_fifo else None,
            # A consumer may stop at the first failure, and only that message may be charged.
            one_queue=is_fifo or None,
        )


@frozen
class ReceivedBatch:
    """The messages of one pop, and the consumer group's settings in their broker group."""

    deliveries: list[Delivery]
    config: GroupConfig


@define(eq=False)
class Receive:
    """A poll in progress. Its collections hold the names of broker groups."""

    poll: Poll
    batch: ReceivedBatch | None = None
    is_closed: bool = False
    """Whether it has a batch, has ended or was cancelled. It accepts no messages then."""
    is_busy: bool = False
    """Whether it waits for the response to a pop before it sends the next one."""
    due: deque[str] = field(factory=deque)
    """Where it has yet to pop."""
    unfinished: dict[str, trio.Event] = field(factory=dict)
    """Pops that are due, in flight or being repeated. The event is set when one ends."""
    in_flight: set[str] = field(factory=set)
    """Unfinished pops that were sent and have not failed yet."""
    errors: dict[str, ProxyError] = field(factory=dict)
    """Where the latest attempt has failed."""
    _has_response: bool = False
    _changed: trio.lowlevel.ParkingLot = field(factory=trio.lowlevel.ParkingLot)

    def schedule(self, broker: str) -> trio.Event:
        """Request a pop in this broker group. The event is set when it or the receive ends."""
        if broker not in self.unfinished:
            self.unfinished[broker] = trio.Event()
            self.due.append(broker)
            self._changed.unpark()
        return self.unfinished[broker]

    def record_failure(self, broker: str, error: ProxyError) -> None:
        self.errors[broker] = error
        self.in_flight.discard(broker)
        self._changed.unpark()

    def accept(self, broker: str, batch: ReceivedBatch) -> bool:
        """Record a broker group's response, which may be empty. Returns False if it is too late."""
        if self.is_closed:
            return False
        self._has_response = True
        self.errors.pop(broker, None)
        if batch.deliveries:
            self.batch = batch
            self.close()
        return True

    def finish(self, broker: str) -> None:
        """Record that the pop in this broker group has ended and will not be repeated."""
        self.in_flight.discard(broker)
        self.unfinished.pop(broker).set()
        self._changed.unpark()

    def close(self) -> None:
        self.is_closed = True
        for event in self.unfinished.values():
            event.set()

    async def wait_changed(self, deadline: float) -> None:
        """Only the receive's own task may call this."""
        with trio.move_on_at(deadline):
            await self._changed.park()

    def ends_at(self) -> float:
        """When it ends without messages, unless something changes."""
        poll = self.poll
        if self._is_refused():
            return trio.current_time()
        if self._has_response and not (self.due or self.in_flight):
            return poll.until
        # Unfinished pops get half of the time between the end of polling and the client's deadline,
        # or nearly all of it if the receive would otherwise fail.
        ends_at = (poll.until + poll.caller.deadline) / 2
        if not self._has_response:
            ends_at = max(ends_at, poll.caller.deadline - RESERVE_S)
        return min(ends_at, poll.until + CALL_TIMEOUT_S)

    def check_errors(self) -> None:
        """**Raises** the ProxyError that the client must see, given that no message was found.

        A broker group that is unavailable or closed is reported only if no other has responded.
        Other refusals are always reported, because they would leave messages unconsumed unnoticed.
        """
        errors = sorted(self.errors.values(), key=_is_tolerable)
        is_served = self._has_response and not self._is_refused()
        if errors and not (is_served and _is_tolerable(errors[0])):
            raise errors[0]
        if not self._has_response:
            names = ", ".join(self.poll.brokers)
            raise ProxyError(pb.PROXY_TIMEOUT, f"no broker group has responded in time ({names})")

    def _is_refused(self) -> bool:
        """Whether every broker group has refused it."""
        errors = self.errors
        return bool(errors) and not self.unfinished and errors.keys() >= set(self.poll.brokers)


def _is_tolerable(error: ProxyError) -> bool:
    """Whether the broker group is unavailable, or an operator has withdrawn the topic from it."""
    is_closed = error.broker_code == ResponseCode.NO_PERMISSION and error.code != pb.UNAUTHORIZED
    return is_closed or error.code in (pb.PROXY_TIMEOUT, pb.TOPIC_NOT_FOUND)
