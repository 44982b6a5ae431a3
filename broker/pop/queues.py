"""Checks pops, and lists the queues that they search."""

import math
import random
from collections.abc import Iterator
from itertools import chain, islice
from typing import Final

import structlog
from attrs import define, field

from dledger_py.broker.clients.group_creation import ensure_group
from dledger_py.broker.consume.long_polls import ANY_QUEUE
from dledger_py.broker.consume.retry_filters import own_retries
from dledger_py.broker.consume_checks import (
    MessageFilter,
    check_readable,
    consuming_group,
    filter_of,
)
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import (
    InvalidParameter,
)
from dledger_py.broker.pop.invisible_time import check_invisible_time
from dledger_py.broker.pop.selection import PopSelection, QueueQuery
from dledger_py.broker.produce.message_types import is_fifo
from dledger_py.broker.state import names
from dledger_py.broker.state.names import DERIVED_TOPIC_LENGTH_MAX
from dledger_py.remoting.commands.pop import (
    FROM_FIRST,
    Notification,
    Origin,
    PeekMessage,
    PopMessage,
)

log = structlog.get_logger()

MESSAGES_MAX: Final = 32
"""Of one pop, as in RocketMQ."""


COUNTED_MAX: Final = 4_096
"""Queues whose remaining messages are counted for an answer: a few ms. Topics have up to 65,536."""

ATTEMPT_ID_MAX: Final = 256
"""Characters; the id is stored with the queue."""

RETRIES_FIRST: Final = 5
"""One pop in so many searches the retry topic first, so that neither topic starves the other."""

WARNED_MAX: Final = 10_000
"""Pairs of a group and a topic that are remembered as warned. Beyond that, warnings may repeat."""


@define(eq=False)
class PopQueues:
    """Knows which queues a group may pop."""

    broker: BrokerContext
    selection: PopSelection
    _warned: set[tuple[str, str]] = field(factory=set, init=False)

    def admit(self, request: PopMessage) -> MessageFilter:
        """Check the request in RocketMQ's order. Returns its filter. **Raises** the refusal."""
        check_invisible_time(request.invisible_time)
        if len(request.attempt_id or "") > ATTEMPT_ID_MAX:
            raise InvalidParameter(f"an attemptId of more than {ATTEMPT_ID_MAX} characters")
        self.check(request, request.max_msg_nums)
        if not request.order:
            self._warn_if_fifo(request.consumer_group, request.topic)
        self.broker.filter_warnings.check(
            request.consumer_group, request.topic, request.exp_type, request.exp
        )
        return filter_of(request.exp_type, request.exp)

    def _warn_if_fifo(self, group: str, topic: str) -> None:
        """Report once that a group pops a FIFO topic without order."""
        if not is_fifo(self.broker.state.topics.get(topic)) or (group, topic) in self._warned:
            return
        if len(self._warned) >= WARNED_MAX:
            self._warned.clear()
        self._warned.add((group, topic))
        log.warning(
            "group.order_ignored",
            group=group,
            topic=topic,
            advice="this group ignores the order of a FIFO topic, so messages of one message group"
            " may be handled at the same time. For gRPC consumers, run `dledger admin"
            f" updateSubGroup -g {group} -o true` and restart them; in Python, pass ordered=True",
        )

    def check(
        self, request: PopMessage | PeekMessage | Notification, max_msg_nums: int = 1
    ) -> None:
        """**Raises** the refusal, if topic, queue or group cannot be popped."""
        if max_msg_nums > MESSAGES_MAX:
            raise InvalidParameter(
                f"{max_msg_nums} messages are asked for, at most {MESSAGES_MAX} are given"
            )
        queue_id = None if request.queue_id == ANY_QUEUE else request.queue_id
        check_readable(self.broker.state, request.topic, queue_id, verb="popping")
        group = consuming_group(self.broker.state, request.consumer_group)
        retry_topic = names.pop_retry_topic_name(request.consumer_group, request.topic)
        if not names.is_retry_topic(request.topic) and len(retry_topic) > DERIVED_TOPIC_LENGTH_MAX:
            # Only a dead-letter topic may have such a long name.
            raise InvalidParameter(f"{retry_topic!r:.60}…: no topic for retries can have this name")
        if group is None:
            ensure_group(self.broker, request.consumer_group)

    def knows(self, request: PopMessage) -> bool:
        """Whether this member knows the topic and the group."""
        state = self.broker.state
        return request.topic in state.topics and request.consumer_group in state.groups

    def queries(
        self, request: PopMessage | PeekMessage | Notification, message_filter: MessageFilter
    ) -> Iterator[QueueQuery]:
        """The queues to search, in this order."""
        group, topic = request.consumer_group, request.topic
        ordered = not isinstance(request, PeekMessage) and request.order
        attempt_id = "" if isinstance(request, PeekMessage) else request.attempt_id or ""
        origin, retries = Origin.TOPIC, []
        if names.is_retry_topic(topic):
            origin = Origin.RETRY_V2 if names.split_pop_retry_topic(topic) else Origin.RETRY
            message_filter = own_retries(self.broker.state, group, topic) or message_filter
        else:
            retries = self._retry_queries(group, topic, attempt_id, ordered=ordered)
        place = random.randrange(RETRIES_FIRST) if retries else -1
        if place == 0:
            yield from retries
        one = request.queue_id >= 0
        for queue_id in (request.queue_id,) if one else self._unfinished(group, topic):
            yield QueueQuery(
                key=(group, topic, queue_id),
                origin=origin,
                message_filter=message_filter,
                init_mode=request.init_mode if isinstance(request, PopMessage) else FROM_FIRST,
                ordered=ordered,
                attempt_id=attempt_id,
            )
        if place > 0:
            yield from retries

    def _retry_queries(
        self, group: str, topic: str, attempt_id: str, *, ordered: bool
    ) -> list[QueueQuery]:
        """The queues with retries. A group that pops in order has some if dead letters were sent
        again, or if it popped without order before."""
        state = self.broker.state
        name, legacy_name = names.pop_retry_topic_names(group, topic)
        return [
            QueueQuery(
                key=(group, stored_in, queue_id),
                origin=origin,
                message_filter=own_retries(state, group, stored_in),
                init_mode=FROM_FIRST,
                ordered=ordered,
                attempt_id=attempt_id,
            )
            for stored_in, origin in ((legacy_name, Origin.RETRY), (name, Origin.RETRY_V2))
            if stored_in in state.topics
            for queue_id in self._unfinished(group, stored_in)
        ]

    def available(self, request: PopMessage | Notification) -> bool:
        """Whether a pop might find a message, whatever its filter is."""
        return any(self.selection.available(each) for each in self.queries(request, None))

    def blocked_until_ms(self, request: Notification) -> float:
        """When the first queue that is consumed in order becomes free by itself; infinite if none
        is blocked."""
        queries = self.queries(request, None) if request.order else ()
        queues = (self.broker.state.pops.get(query.key) for query in queries)
        return min(
            (queue.order.blocked_until_ms() for queue in queues if queue and queue.order.held),
            default=math.inf,
        )

    def count_left(self, request: PopMessage | PeekMessage, message_filter: MessageFilter) -> int:
        """How many messages the group was not given yet, in the first `COUNTED_MAX` queues."""
        queues = islice(self.queries(request, message_filter), COUNTED_MAX)
        return sum(self.selection.count_left(each) for each in queues)

    def _unfinished(self, group: str, topic: str) -> Iterator[int]:
        """The queues in which the group has not reached the end, starting with a random one.

        A group with messages in flight counts as standing at the first of them.
        """
        broker = self.broker
        config = broker.state.topics.get(topic)
        if config is None:
            return
        queues, offsets = (
            broker.queues.of_topic(topic),
            broker.state.offsets.of_topic(group, topic),
        )
        unfinished = [
            number for number, queue in queues.items() if offsets.get(number) != queue.next_offset
        ]
        if not offsets.keys() <= queues.keys():  # a place in a queue that never had a message
            unfinished += offsets.keys() - queues.keys()
        first = random.randrange(len(unfinished)) if unfinished else 0
        for queue_id in chain(islice(unfinished, first, None), islice(unfinished, first)):
            if queue_id < config.read_queues:
                yield queue_id
