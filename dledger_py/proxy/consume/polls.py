"""The state of one ReceiveMessage call (a *receive*), from its first pop to its response.

See also: `pops` sends the pop requests, and `long_polls` decides when to send them.
"""

from collections import deque
from collections.abc import Collection
from typing import Final

import trio
from attrs import define, field, frozen

from dledger_py.client.transport.retry import CALL_TIMEOUT_S
from dledger_py.proxy.brokers import DEADLINE_MARGIN_S
from dledger_py.proxy.callers import Caller
from dledger_py.proxy.consume.deliveries import Delivery
from dledger_py.proxy.consume.receipts import Pop
from dledger_py.proxy.lite_groups import check_parent, lite_parent
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import ProxyError
from dledger_py.remoting.commands.groups import GroupConfig
from dledger_py.remoting.commands.heartbeats import SubscriptionData
from dledger_py.remoting.commands.lite import PopLiteMessage
from dledger_py.remoting.commands.pop import ANY_QUEUE, FROM_LAST, Notification, PopMessage
from dledger_py.remoting.wire.codes import ResponseCode

ATTEMPT_ID_CHARS_MAX: Final = 256  # the brokers' limit


@frozen(kw_only=True)
class Poll:
    """The parameters of one receive call."""

    caller: Caller
    consumer_group: str
    topic: str
    topic_exists: bool
    subscription: SubscriptionData
    brokers: Collection[str]
    """The broker groups that may serve the call, according to the route when the call started."""
    is_assigned: bool
    """Whether the call comes from a push consumer and is limited to one broker group."""
    queue_id: int
    """The assigned queue, which applies only to an ordered consumer group."""
    batch_size: int
    invisible_ms: int
    attempt_id: str
    """Identifies an ordered pop. After a lost response, a retry with this id gets the same
    messages.
    """
    is_lite: bool
    """Whether the call receives messages from the lite topics that its client subscribes to."""
    is_renewed: bool
    """Whether the proxy keeps the messages invisible until the client acknowledges them."""
    until: float

    def request_for(self, config: GroupConfig) -> Pop:
        """Build the pop request. `config` must come from the broker group that will receive it.

        **Raises** ProxyError if the attempt id is too long, or if a lite group names a topic other
        than its parent.
        """
        is_fifo = config.consume_message_orderly
        if (is_fifo or self.is_lite) and len(self.attempt_id) > ATTEMPT_ID_CHARS_MAX:
            raise ProxyError(
                pb.BAD_REQUEST, f"the attempt id exceeds {ATTEMPT_ID_CHARS_MAX} characters"
            )
        if lite_parent(config):
            check_parent(config, self.topic)
        if self.is_lite:
            return PopLiteMessage(
                client_id=self.caller.client_id,
                consumer_group=self.consumer_group,
                topic=self.topic,
                max_msg_num=self.batch_size,
                invisible_time=self.invisible_ms,
                poll_time=0,
                attempt_id=self.attempt_id,
                one_queue=True,  # A failing message must not delay other lite topics in its batch.
            )
        return PopMessage(
            consumer_group=self.consumer_group,
            topic=self.topic,
            queue_id=self._queue_for(config),
            max_msg_nums=self.batch_size,
            invisible_time=self.invisible_ms,
            poll_time=0,
            init_mode=FROM_LAST,
            exp_type=self.subscription.expression_type,
            exp=self.subscription.sub_string,
            order=is_fifo,
            attempt_id=self.attempt_id if is_fifo else None,
            # An ordered consumer may stop at its first failure. Pop from a single queue, so that
            # messages in other queues do not use up a delivery attempt without being processed.
            one_queue=is_fifo or None,
        )

    def notification_for(self, config: GroupConfig, wait_s: float) -> Notification:
        """Build the request that waits until the pop from `request_for` would find messages."""
        return Notification(
            consumer_group=self.consumer_group,
            topic=self.topic,
            queue_id=self._queue_for(config),
            poll_time=round(1000 * wait_s),
            order=config.consume_message_orderly,
            lite_client_id=self.lite_client_id,
        )

    @property
    def lite_client_id(self) -> str | None:
        return self.caller.client_id if self.is_lite else None

    def _queue_for(self, config: GroupConfig) -> int:
        return self.queue_id if config.consume_message_orderly else ANY_QUEUE


@frozen
class ReceivedBatch:
    """The messages from one pop, and the consumer group settings that applied to it."""

    deliveries: list[Delivery]
    config: GroupConfig


@define(eq=False)
class Receive:
    """A receive call in progress. Its collections are keyed by broker group name."""

    poll: Poll
    batch: ReceivedBatch | None = None
    is_closed: bool = False
    """Whether the call has obtained a batch, ended or been cancelled. A closed call accepts no
    further messages.
    """
    is_busy: bool = False
    """Whether the call is waiting for a pop response before it sends the next pop."""
    scheduled_brokers: deque[str] = field(factory=deque)
    """The broker groups whose pops have been scheduled but not started."""
    unfinished_pops: dict[str, trio.Event] = field(factory=dict)
    """The pops that are scheduled, in flight or being retried, each with a completion event."""
    in_flight: set[str] = field(factory=set)
    """The unfinished pops that have been sent and have not failed."""
    errors: dict[str, ProxyError] = field(factory=dict)
    """The error from each broker group whose latest attempt failed."""
    _has_response: bool = False
    _changed: trio.lowlevel.ParkingLot = field(factory=trio.lowlevel.ParkingLot)

    def schedule(self, broker: str) -> trio.Event:
        """Schedule a pop, and return an event that is set when the pop or the receive ends."""
        if broker not in self.unfinished_pops:
            self.unfinished_pops[broker] = trio.Event()
            self.scheduled_brokers.append(broker)
            self._changed.unpark()
        return self.unfinished_pops[broker]

    def record_failure(self, broker: str, error: ProxyError) -> None:
        self.errors[broker] = error
        self.in_flight.discard(broker)
        self._changed.unpark()

    def accept(self, broker: str, batch: ReceivedBatch) -> bool:
        """Record a broker group's response, which may be empty.

        Return False if the response arrived too late.
        """
        if self.is_closed:
            return False
        self._has_response = True
        self.errors.pop(broker, None)
        if batch.deliveries:
            self.batch = batch
            self.close()
        return True

    def finish(self, broker: str) -> None:
        """Record that the pop from this broker group has ended and will not be retried."""
        self.in_flight.discard(broker)
        self.unfinished_pops.pop(broker).set()
        self._changed.unpark()

    def close(self) -> None:
        self.is_closed = True
        for event in self.unfinished_pops.values():
            event.set()

    async def wait_changed(self, deadline: float) -> None:
        """Wait for a change or the deadline. Only the receive's own task may call this."""
        with trio.move_on_at(deadline):
            await self._changed.park()

    def ends_at(self) -> float:
        """Return the time at which the call will time out, unless its state changes first."""
        poll = self.poll
        if self._is_refused():
            return trio.current_time()
        if self._has_response and not (self.scheduled_brokers or self.in_flight):
            return poll.until
        # After polling ends, give unfinished pops half of the time that remains before the client's
        # deadline. If no broker group has responded yet, wait almost until the deadline, because
        # giving up would make the receive fail.
        ends_at = (poll.until + poll.caller.deadline) / 2
        if not self._has_response:
            ends_at = max(ends_at, poll.caller.deadline - DEADLINE_MARGIN_S)
        return min(ends_at, poll.until + CALL_TIMEOUT_S)

    def check_errors(self) -> None:
        """Check whether a call that found no messages must report an error.

        An unavailable or unreadable broker group is reported only if no other group has responded.
        Other errors are always reported, because the client would otherwise miss messages without
        noticing.

        **Raises** ProxyError if there is an error to report.
        """
        errors = sorted(self.errors.values(), key=_is_tolerable)
        is_served = self._has_response and not self._is_refused()
        if errors and not (is_served and _is_tolerable(errors[0])):
            raise errors[0]
        if not self._has_response:
            names = ", ".join(self.poll.brokers)
            raise ProxyError(pb.PROXY_TIMEOUT, f"no broker group responded in time ({names})")

    def _is_refused(self) -> bool:
        """Check whether every broker group has rejected the receive."""
        errors = self.errors
        return bool(errors) and not self.unfinished_pops and errors.keys() >= set(self.poll.brokers)


def _is_tolerable(error: ProxyError) -> bool:
    """Check whether the error means that the broker group or the topic is unavailable."""
    is_unreadable = (
        error.broker_code == ResponseCode.NO_PERMISSION and error.code != pb.UNAUTHORIZED
    )
    return is_unreadable or error.code in (pb.PROXY_TIMEOUT, pb.TOPIC_NOT_FOUND)
