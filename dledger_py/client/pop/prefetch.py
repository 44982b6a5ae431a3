"""Keeps prefetched messages invisible until the application receives them.

Invariants:

* A message is delivered with nearly all of its invisible time left. If more than `FRESH_FRACTION`
  of that time has passed, the message is first *renewed*, which restarts its invisible time. A
  renewal does not count as a delivery attempt.
* Renewals indicate that too many messages were prefetched. Each renewed message halves the prefetch
  window, which can shrink to zero. The window grows by one for each message that is delivered
  promptly.
* The window is only an upper limit. See `Prefetch.demand` for the cases that prefetch less.
* While the waiting messages reach `bytes_max`, messages are popped only for waiting receivers.
* The time in transit counts as part of the invisible time. After a message has expired in transit,
  every pop asks for that much more.
* If the application does not ask for a message within the invisible time, the waiting
  messages are released to other consumers (see `overdue`). In ordered mode, if a delivered
  message loses its lease, the later messages of its queue are released too.
* An expired message is never delivered, because another consumer may have received it. If the
  broker may have held the lease while this process was frozen, a renewal decides.
"""

import math
from collections import deque
from collections.abc import Callable, Container, Sequence
from itertools import islice

import anyio
from attrs import define, field

from dledger_py.client.consume.pull_budget import size_of
from dledger_py.client.errors import ClientError
from dledger_py.client.logs import escaping_logger
from dledger_py.client.messages import Message
from dledger_py.client.pop.handles import OrderKey, PoppedMessage
from dledger_py.client.pop.order import PopOrder
from dledger_py.client.produce.message_properties import DELAY_PROPERTIES
from dledger_py.client.queues import Queue
from dledger_py.client.transport import retry
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.client.transport.tasks import Starter
from dledger_py.remoting.commands.attribute_names import MESSAGE_TYPE
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.pop import Outcome
from dledger_py.remoting.commands.topics import GetTopic, TopicConfig
from dledger_py.remoting.wire.properties import REAL_TOPIC
from dledger_py.remoting.wire.schema import Malformed

logger = escaping_logger(__name__)

FRESH_FRACTION = 0.05
"""The maximum fraction of the invisible time that may elapse before delivery.

Fast handlers stay below this limit, so their messages need no renewals.
"""

RENEW_FRACTION = 1 / 3
"""The fraction of the invisible time after which a waiting message is renewed.

The remaining time is enough for a leader election.
"""

CHECK_FRACTION = 0.1
"""How often waiting messages are checked, as a fraction of the invisible time."""

HORIZON_S = 0.25
"""How much work a consumer prefetches beyond its free slots, judging by its recent deliveries.

A keyed consumer refills its buffer when it is half empty, which leaves enough time for a pop and
lets each pop return several messages. Prefetching more would withhold work from idle consumers.
"""

SLOW_LINK_BYTES_PER_S = 125_000
"""The slowest transfer that the consumer allows for, which is 1 Mbit/s."""


def longest_transit_s(response_bytes: int, waited_s: float) -> float:
    """Return how long a response may have been in transit. A pop may also wait in the broker."""
    return min(waited_s, response_bytes / SLOW_LINK_BYTES_PER_S)


@define(eq=False, kw_only=True)
class Prefetch:
    """The messages that a consumer has popped but not yet delivered."""

    requester: QueueRequester
    tasks: Starter
    group: str
    invisible_s: float
    waiting_max: int
    bytes_max: int
    order: PopOrder[PoppedMessage] | None
    keyed: bool
    fair: bool = False
    on_renewed: Callable[[], None]
    renewing: int = field(default=0, init=False)
    """The number of renewals in flight."""
    backlogs: dict[Queue, int] = field(factory=dict, init=False)
    """How many messages the last pop has left in each topic and broker group."""
    _window: int = field(init=False)
    """The number of messages that may be prefetched."""
    _ready: deque[PoppedMessage] = field(factory=deque, init=False)
    _waiting: dict[PoppedMessage, int] = field(factory=dict, init=False)
    """The sizes of all undelivered messages, including those that ordered mode is holding back."""
    _may_be_full: bool = field(default=False, init=False)
    _expired_transit_s: float = field(default=0.0, init=False)
    """The longest time in transit of a message that had expired before its first renewal."""
    _delivered_by_key: dict[OrderKey, PoppedMessage] = field(factory=dict, init=False)
    _renewed_for_delivery: PoppedMessage | None = field(default=None, init=False)
    """The most recent message that had to be renewed just before delivery."""
    _progress_at: float = field(default=0.0, init=False)
    """The last time that a message was either delivered or added to an empty buffer."""
    _delivered_at: float = field(default=0.0, init=False)
    _recent_deliveries: deque[float] = field(factory=deque, init=False)
    """The times of the deliveries within `HORIZON_S`."""
    _received_topics: set[str] = field(factory=set, init=False)
    _classified_topics: set[str] = field(factory=set, init=False)
    _has_priorities: bool = field(default=False, init=False)
    """Whether a later message may be more urgent, because of its priority or its key's turn."""

    def __attrs_post_init__(self) -> None:
        self._window = self.waiting_max

    def __len__(self) -> int:
        return len(self._waiting)

    def __contains__(self, popped: PoppedMessage) -> bool:
        return popped in self._waiting

    @property
    def ready_count(self) -> int:
        """The number of messages that are ready for delivery."""
        return len(self._ready)

    @property
    def is_limited(self) -> bool:
        """Whether messages are popped on demand, so that a new receiver may require a pop."""
        is_reduced = self._window < self.waiting_max or self._may_be_full
        return is_reduced or self.keyed or self._has_priorities

    @property
    def lease_ms(self) -> int:
        """The invisible time that a pop asks for."""
        return round((self.invisible_s + self._expired_transit_s) * 1000)

    def demand(self, topic: str, receivers: int) -> int:
        """Return how many messages to pop from *topic*, given the number of waiting *receivers*."""
        unserved = max(0, receivers - len(self._ready))
        if self._has_priorities:  # A prefetched message would delay a more urgent one.
            return unserved
        self._may_be_full = self._may_be_full and sum(self._waiting.values()) >= self.bytes_max
        if topic not in self._received_topics and (self.order is None or self.keyed):
            # The first message shows whether the topic has priorities. This pop does not wait for a
            # receiver, because it also sets the position at which a new consumer group starts.
            return max(1, unserved)
        if self._ready and self._ready[0].transit_s > self.invisible_s * FRESH_FRACTION:
            return 0  # The response to that message's renewal would wait behind this pop's.
        if self._may_be_full:
            return unserved
        if self.keyed:  # Messages that wait for their predecessor cannot keep a handler busy.
            recent = self._count_recent_deliveries(anyio.current_time())
            window = min(self._window, max(0, recent - 1))
            spare = len(self._ready) - receivers
            return window - spare if 2 * spare <= window else 0
        return unserved + max(0, self._window - len(self._waiting))

    def count_ahead(self, queue: Queue, slots: int, now: float) -> int:
        """Return how many more messages busy *slots* will soon need, or 0 if they are slow."""
        if self.is_limited or self.order is not None:
            return 0
        backlog = self.backlogs.get(queue, 0)  # A long poll must not hoard a later burst.
        return max(0, min(self._count_recent_deliveries(now) - slots, backlog))

    def _count_recent_deliveries(self, now: float) -> int:
        oldest = now - HORIZON_S
        while self._recent_deliveries and self._recent_deliveries[0] < oldest:
            self._recent_deliveries.popleft()
        return len(self._recent_deliveries)

    def keep_order_per_key(self) -> None:
        """Prepare for the messages of a FIFO topic. Those of other topics remain unordered."""
        self.order, self.keyed = PopOrder(), True

    def add(self, key: OrderKey, popped: Sequence[PoppedMessage]) -> None:
        """Add the messages with the same *key* that one pop returned."""
        self._received_topics.add(key.queue.topic)
        if not self._waiting:
            self._progress_at = anyio.current_time()
        if self.order is None or not popped[0].is_ordered:
            self._has_priorities |= popped[0].message.priority is not None
            self._has_priorities |= self.fair and any(item.message.group for item in popped)
            self._ready.extend(popped)
        else:
            if key in self.order:  # The earlier messages became visible, so this pop replaces them.
                self._waiting = {
                    old: size for old, size in self._waiting.items() if old.order_key != key
                }
                self._ready = deque(old for old in self._ready if old.order_key != key)
                self._delivered_by_key.pop(key, None)
            self._ready.append(self.order.put(key, popped))
        for added in popped:
            self._waiting[added] = size_of(added.message)
        self._may_be_full = True  # `demand` adds up the sizes, once for all the keys of a pop.

    async def detect_priorities(self, queue: Queue, popped: Sequence[PoppedMessage]) -> None:
        """Ask for the topic's type if its first message was delayed, and so has no priority."""
        if queue.topic not in self._classified_topics and popped and not popped[0].is_ordered:
            self._classified_topics.add(queue.topic)
            if _was_delayed(popped[0].message) and await _is_priority_topic(self.requester, queue):
                self._has_priorities = True

    def take(self, now: float, advanced_to_ms: int) -> PoppedMessage | None:
        """Return the next message to deliver, or None if there is none or it is being renewed.

        *advanced_to_ms* is the time to which an embedded cluster's clock was last advanced, or 0.
        """
        while self._ready and not (popped := self._ready[0]).is_renewing:
            age_s = _age_s(popped, now, advanced_to_ms)
            lease_ms = (self.invisible_s + popped.hold_s) * 1000
            if popped.expires_at <= now or advanced_to_ms - popped.since_ms >= lease_ms:
                del self._waiting[self._ready.popleft()]
                self.remove_successors(popped)  # The messages after it also become visible.
                continue
            # Allow more time after a renewal. Otherwise, slow renewals would repeat forever.
            fraction = RENEW_FRACTION if popped is self._renewed_for_delivery else FRESH_FRACTION
            if age_s > self.invisible_s * fraction and self._renew(
                FRESH_FRACTION, advanced_to_ms, popped
            ):
                return None
            return self.take_first(now)
        return None

    def is_fresh(self, popped: PoppedMessage, now: float, advanced_to_ms: int) -> bool:
        """Check whether *popped* may be delivered without a renewal. Any thread may call this."""
        is_recent = _age_s(popped, now, advanced_to_ms) <= self.invisible_s * FRESH_FRACTION
        return is_recent and now < popped.until and not popped.is_renewing

    def take_first(self, now: float) -> PoppedMessage:
        """Remove and return the first ready message, which is being delivered."""
        del self._waiting[popped := self._ready.popleft()]
        if popped.renewals:
            self._window //= 2
        elif now - self._delivered_at < self.invisible_s * FRESH_FRACTION:
            self._window = min(self.waiting_max, self._window + 1)
        self._delivered_at = self._progress_at = now
        self._recent_deliveries.append(now)
        self._count_recent_deliveries(now)
        if popped.is_ordered:
            self._delivered_by_key[popped.order_key] = popped
        return popped

    def done(self, popped: PoppedMessage) -> None:
        """Complete *popped*. In ordered mode, this makes the queue's next message ready."""
        if self.order is not None:
            self._forget_delivered(popped)
            next_message = self.order.done(popped.order_key, popped)
            if next_message is not None:
                self._ready.append(next_message)

    def remove_successors(self, popped: PoppedMessage) -> list[PoppedMessage]:
        """Remove and return the messages queued behind *popped*, which was not handled."""
        if self.order is None:
            return []
        self._forget_delivered(popped)
        successors = self.order.drop(popped.order_key, popped)
        for waiting in successors:
            del self._waiting[waiting]
        return successors

    def _forget_delivered(self, popped: PoppedMessage) -> None:
        if self._delivered_by_key.get(popped.order_key) is popped:
            del self._delivered_by_key[popped.order_key]

    def remove_other_tags(self) -> list[PoppedMessage]:
        """Remove and return the ready messages that are for other consumers.

        An ordered message stays until it is ready, because it would lose its place in the order.
        """
        removed = [popped for popped in self._ready if popped.has_other_tag]
        for popped in removed:
            self._ready.remove(popped)
            del self._waiting[popped]
        return removed

    def remove_all(self) -> tuple[list[PoppedMessage], list[PoppedMessage]]:
        """Remove all messages, and return the ready ones and the queued ones separately."""
        ready = list(self._ready)
        self._ready.clear()
        queue_heads = (*ready, *self._delivered_by_key.values())
        successors = [waiting for first in queue_heads for waiting in self.remove_successors(first)]
        self._waiting.clear()
        return ready, successors

    def ready(self, start: int = 0) -> list[PoppedMessage]:
        """Return the messages that wait only for the application, except for the first *start*."""
        return list(islice(self._ready, start, None))

    def surrender(self, ready: Sequence[PoppedMessage]) -> list[PoppedMessage]:
        """Remove and return these *ready* messages and their successors, and stop prefetching."""
        self._window = 0
        removed = []
        for popped in ready:
            del self._waiting[popped]
            removed += [popped, *self.remove_successors(popped)]
        self._ready = deque(popped for popped in self._ready if popped in self._waiting)
        return removed

    def remove_lite_topics(self, names: Container[str]) -> list[PoppedMessage]:
        """Remove and return the undelivered messages of these lite topics."""
        removed = [popped for popped in self._waiting if popped.order_key.lite_topic in names]
        for first in (*self._ready, *self._delivered_by_key.values()):
            if first.order_key.lite_topic in names:
                self.remove_successors(first)
                self._waiting.pop(first, None)
        self._ready = deque(popped for popped in self._ready if popped in self._waiting)
        return removed

    def overdue(self) -> list[PoppedMessage]:
        """Remove and return the messages that have waited too long for the application."""
        now = anyio.current_time()
        if self._waiting and now - self._progress_at > self.invisible_s:
            self._window = 0
            ready, successors = self.remove_all()
            return ready + successors
        late_messages = [
            delivered
            for delivered in self._delivered_by_key.values()
            if delivered.expires_at <= now
        ]
        return [
            waiting for delivered in late_messages for waiting in self.remove_successors(delivered)
        ]

    def keep_invisible(self) -> None:
        """Renew the messages that have waited too long.

        Call this periodically, at the interval that `CHECK_FRACTION` specifies.
        """
        self._renew(RENEW_FRACTION, 0)

    def _renew(
        self, fraction: float, advanced_to_ms: int, next_message: PoppedMessage | None = None
    ) -> bool:
        """Renew all messages that have used more than *fraction* of their invisible time.

        Renewals that are sent together can share a log entry. Return whether *next_message* is
        being renewed.
        """
        now = anyio.current_time()
        for popped in self._waiting:
            if (
                popped.is_renewable
                and not popped.is_renewing
                and now < popped.expires_at
                and _age_s(popped, now, advanced_to_ms) > self.invisible_s * fraction
            ):
                popped.is_renewing = True
                self.renewing += 1
                self.tasks.start_soon(self._renew_one, popped, advanced_to_ms)
        if next_message is None:
            return False
        self._renewed_for_delivery = next_message
        return next_message.is_renewing

    async def _renew_one(self, popped: PoppedMessage, advanced_to_ms: int) -> None:
        try:
            await popped.report(self.requester, self.group, Outcome.RENEW, self.invisible_s)
            popped.since_ms = max(popped.since_ms, advanced_to_ms)
        except ClientError as error:
            popped.is_renewable, popped.hold_s = False, 0.0
            if popped.until == -math.inf:
                self._expired_transit_s = max(self._expired_transit_s, popped.transit_s)
            logger.warning(
                "consumer group %s could not renew the invisible time of prefetched message %s, "
                "so it may be redelivered: %s",
                self.group,
                popped.message.message_id,
                error,
            )
        finally:
            popped.renewals += 1
            popped.is_renewing = False
            self.renewing -= 1
            self.on_renewed()


def _age_s(popped: PoppedMessage, now: float, advanced_to_ms: int) -> float:
    """Return how many seconds of its invisible time a message has used."""
    return max(now - popped.since + popped.transit_s, (advanced_to_ms - popped.since_ms) / 1000)


def _was_delayed(message: Message) -> bool:
    """Check whether *message* has a property that its producer or the broker sets for a delay."""
    return any(name in message.properties for name in (*DELAY_PROPERTIES, REAL_TOPIC))


async def _is_priority_topic(requester: QueueRequester, queue: Queue) -> bool:
    """Check whether the topic of *queue* is known to have the type `PRIORITY`.

    A consumer works without this setting, so a refusal is not an error.
    """
    if requester.is_apache(queue):
        return False
    try:
        request = GetTopic(topic=queue.topic)
        reply = await requester.request(queue, request, retry.ATTEMPT_TIMEOUT_S)
        return decode_body(TopicConfig, reply.body).attributes.get(MESSAGE_TYPE) == "PRIORITY"
    except ClientError, Malformed:
        return False
