"""Suspends pops until a message arrives in the topic or the group's retry topic.

Each pop waits on two keys (see `consume.long_polls`), one for its topic and one for its retries.
When either key wakes the pop, both waits end. A new message completes only the pop that leases it.
The other pops keep waiting.

A consumer that has returned a message *yields*: its pops wait briefly before they take a retry.
A pop on the leader would otherwise always win against one on a follower or behind a proxy, which
needs a round trip, and the message would never reach a consumer that can handle it.

Invariant: A pop never leases a message after its consumer has left the consumer group or
unsubscribed from the topic, even if the connection stays open.
"""

from collections.abc import Callable, Collection
from typing import Final
from zlib import crc32

import trio
from attrs import define, field

from dledger_py.broker.consume.long_polls import ANY_QUEUE, HOLD_MS_MAX, HeldPull, LongPolls
from dledger_py.broker.environment import Environment
from dledger_py.broker.owners import BROKER, Turns
from dledger_py.broker.pop.lite_requests import lite_client_id
from dledger_py.broker.state import names
from dledger_py.limits import ReachedLimits
from dledger_py.remoting.commands.lite import QUEUE_NAME_PREFIX
from dledger_py.remoting.commands.pop import ChangeInvisibleTime, Notification, PopMessage
from dledger_py.remoting.router import Connection, RequestContext

EMPTY_SEARCHES_MAX: Final = 10_000
"""The maximum number of remembered empty searches.

The cache is cleared when it is full. Each suspended pop then repeats its search.
"""

YIELD_MS_RANGE: Final = (100, 200)
"""How long a pop yields. The time is random, so that each consumer has a chance if all yield."""

RELEASE_MEMORY_MS: Final = 1_000
"""How long a consumer continues to yield after a message that it has released is due."""

POSTPONEMENT_MEMORY_MS: Final = 3_600_000
"""The same for a release with a reason, which means that the consumer cannot handle the message.

With a short time, several such consumers could pass the message among themselves forever.
"""

YIELDING_GROUPS_MAX: Final = 1_000
"""The number of consumer groups for which one connection can yield."""

_YIELDS_KEY: Final = "yields until"
"""The key of the connection attribute that says until when it yields in each consumer group."""

_CLOSE_CALLBACK_KEY: Final = "held pops watch"
_DEPARTURES_KEY: Final = "departures from groups"
"""The key of the connection attribute that lists the consumer groups the client has left.

For each group, the attribute stores the value of `HeldPops.departures` when the client left, and
the topics that the client still subscribes to.
"""


@define(eq=False, kw_only=True)
class HeldPops:
    """Tracks the long polls of pop and `Notification` requests."""

    environment: Environment
    limits: ReachedLimits
    polls: LongPolls = field(factory=LongPolls)
    ending: bool = field(default=False, init=False)
    """Whether the member is shutting down and must respond to all suspended pops."""
    arrivals: int = field(default=0, init=False)
    """The number of times that messages have arrived while pops were suspended."""
    unblocks: int = field(default=0, init=False)
    """The number of times that an ordered queue or a lite topic may have become available."""
    departures: int = field(default=0, init=False)
    """The number of times that a consumer has left a group or changed its subscriptions."""
    _empty_searches: dict[tuple[str, str, int], int] = field(factory=dict, init=False)
    """The value of `arrivals` when a search last found nothing, by group, topic and queue id."""
    _paused: Turns[Callable[[], None]] = field(factory=Turns, init=False)
    _wakeups: trio.lowlevel.ParkingLot = field(factory=trio.lowlevel.ParkingLot, init=False)

    @property
    def waiting(self) -> int:
        """The number of suspended requests. Each request waits on two keys."""
        return self.polls.held_count // 2

    def wait_ms(self, poll_ms: int) -> int:
        """Return how long a request may be suspended.

        The time is measured from the request's arrival, not from its `bornTime`, because the
        client's clock may be wrong.
        """
        return max(0, min(poll_ms, HOLD_MS_MAX))

    def left(self, connection: Connection, group: str, kept_topics: Collection[str] = ()) -> None:
        """Complete a departing consumer's suspended requests, except those on `kept_topics`."""
        self.departures += 1
        connection.attributes.setdefault(_DEPARTURES_KEY, {})[group] = (
            self.departures,
            kept_topics,
        )
        self.polls.resume_for_group(connection.id, group, kept_topics)

    def has_left(self, connection: Connection, request: PopMessage, since: int) -> bool:
        """Check whether the consumer has left. `since` is an earlier value of `departures`."""
        if since == self.departures:
            return False
        departure = connection.attributes.get(_DEPARTURES_KEY, {}).get(request.consumer_group)
        return departure is not None and departure[0] > since and request.topic not in departure[1]

    def record_release(self, connection: Connection, request: ChangeInvisibleTime) -> None:
        """Make the pops of the consumer that has released a message yield to other consumers."""
        ends_ms, group = connection.attributes.setdefault(_YIELDS_KEY, {}), request.consumer_group
        memory_ms = POSTPONEMENT_MEMORY_MS if request.reason else RELEASE_MEMORY_MS
        end_ms = self.environment.monotonic_ms() + request.invisible_time + memory_ms
        if group in ends_ms or len(ends_ms) < YIELDING_GROUPS_MAX:
            ends_ms[group] = max(end_ms, ends_ms.get(group, 0))

    def yield_ms(self, connection: Connection, group: str) -> int:
        """Return how long a consumer's pop must leave a redelivered message to other consumers."""
        end_ms = connection.attributes.get(_YIELDS_KEY, {}).get(group)
        if end_ms is None or end_ms <= self.environment.monotonic_ms():
            return 0
        return self.environment.host.random.randint(*YIELD_MS_RANGE)

    def admits(self, owner: str) -> bool:
        """Check whether an owner may suspend another request, and record it if not."""
        if self.polls.has_room(owner, 2):
            return True
        self.limits.record("held_pops", owner)
        return False

    def hold(
        self,
        request: PopMessage | Notification,
        context: RequestContext,
        owner: str,
        deadline_ms: int,
        has_match: Callable[[], bool],
        resume: Callable[[], None],
        expect_message: Callable[[int], None] | None = None,
    ) -> list[HeldPull]:
        """Suspend a request until a message or retry arrives, or an ordered queue is unblocked.

        Return the list to pass to `release`.
        """
        connection = context.connection
        if _CLOSE_CALLBACK_KEY not in connection.attributes:
            connection.attributes[_CLOSE_CALLBACK_KEY] = True
            connection.on_close(lambda: self.polls.drop(connection.id))
        group, topic, queue_id = request.consumer_group, request.topic, request.queue_id
        wait_keys = [(topic, queue_id), (_retry_wait_key(group, topic), ANY_QUEUE)]
        if (client_id := lite_client_id(request)) is not None:
            wait_keys = [_lite_wait_key(group, client_id), _lite_wait_key(group, None)]
        held_pulls = [
            HeldPull(
                topic=wait_topic,
                queue_id=wait_queue_id,
                deadline_ms=deadline_ms,
                tag_codes=None,
                owner=connection.id,
                resume=resume,
                charged_to=owner,
                has_match=has_match,
                group=group,
                subscribed_topic=topic,
            )
            for wait_topic, wait_queue_id in wait_keys
        ]
        if isinstance(request, PopMessage):
            messages, retries = held_pulls
            messages.expect_message = expect_message
            retries.has_match = lambda: not self._yields(connection, retries) and has_match()
        for pull in held_pulls:
            self.polls.hold(pull)
        return held_pulls

    def _yields(self, connection: Connection, pull: HeldPull) -> bool:
        """Check whether a pop must leave a new retry to others. If so, it searches soon."""
        if delay_ms := self.yield_ms(connection, pull.group):
            self.polls.add_deadline(pull, self.environment.monotonic_ms() + delay_ms)
        return delay_ms > 0

    def release(self, held_pulls: list[HeldPull]) -> None:
        """Stop waiting on all keys."""
        for pull in held_pulls:
            self.polls.release(pull)
        held_pulls.clear()

    def record_empty_search(self, request: PopMessage) -> None:
        """Remember that an unfiltered search found no messages."""
        if len(self._empty_searches) >= EMPTY_SEARCHES_MAX:
            self._empty_searches.clear()
        group_queue = (request.consumer_group, request.topic, request.queue_id)
        self._empty_searches[group_queue] = self.arrivals

    def is_known_empty(self, request: PopMessage) -> bool:
        """Check whether an equivalent search has found nothing since messages last arrived.

        When many pops are waiting and one message arrives, only two have to search: the first
        leases the message, and the second finds nothing.
        """
        group_queue = (request.consumer_group, request.topic, request.queue_id)
        return self._empty_searches.get(group_queue) == self.arrivals

    def call_soon(self, resume: Callable[[], None], owner: str = BROKER) -> None:
        """Resume a paused search after the event loop has served other requests."""
        self._paused.append(owner, resume)
        self._wakeups.unpark()

    def resume_one(self) -> bool:
        """Resume a paused search of the next owner. Return False if there is none."""
        if not self._paused:
            return False
        self._paused.popleft()()
        return True

    async def run_paused(self, flush: Callable[[], None]) -> None:
        """Resume one paused search per event-loop iteration, until cancelled."""
        while True:
            await trio.lowlevel.checkpoint()
            if self.resume_one():
                flush()
            else:
                await self._wakeups.park()

    def end_all(self) -> None:
        """Respond to all suspended requests because the member is shutting down."""
        self.ending = True
        self.polls.end_all()
        self.ending = False

    def arrived(self, topic: str, queue_id: int) -> None:
        """Wake the pops waiting on this queue, which has received new messages.

        This has no effect unless `busy` is true.
        """
        self.arrivals += 1
        self.polls.wake(topic, queue_id, ())
        self.polls.wake(topic, ANY_QUEUE, ())
        if names.is_retry_topic(topic) and (owner := names.split_pop_retry_topic(topic)):
            self.polls.wake(_retry_wait_key(*owner), ANY_QUEUE, ())

    def wake_unblocked(self, group: str, topic: str, queue_id: int) -> None:
        """Wake the pops that search an ordered queue, which may be unblocked earlier than expected.

        A gRPC consumer waits on each queue separately, and every acknowledgement calls this method.
        The pops for other queues must therefore not be disturbed.
        """
        self.unblocks += 1
        polls = self.polls
        if not polls.busy:
            return
        polls.wake(topic, queue_id, (), group)
        polls.wake(topic, ANY_QUEUE, (), group)
        if names.is_retry_topic(topic):  # Every pop on the original topic searches its retries.
            polls.wake(_retry_wait_key(group, names.popped_topic(group, topic)), ANY_QUEUE, ())

    def wake_lite(self, group: str, client_id: str | None = None) -> None:
        """Wake the pops that wait for the lite topics of one client, or of a whole group."""
        self.unblocks += 1
        self.polls.wake(*_lite_wait_key(group, client_id), ())


def _lite_wait_key(group: str, client_id: str | None) -> tuple[str, int]:
    """Return the key for a client's lite topics, or the key that all clients of a group share.

    Clients share a limited number of keys, because `LongPolls` remembers every key. A collision
    only causes an unnecessary search.
    """
    number = ANY_QUEUE if client_id is None else crc32(client_id.encode(errors="replace")) % 16_384
    return QUEUE_NAME_PREFIX + group, number


def _retry_wait_key(group: str, topic: str) -> str:
    """Return the key that wakes a pop when a retry arrives or a retry queue is unblocked.

    The key covers both the current and the legacy name of the retry topic. Another consumer group
    may have the same key. This is harmless, and only causes an unnecessary search.
    """
    return names.legacy_pop_retry_topic_name(group, topic)
