"""Long polling, which suspends a pull until a message arrives for it.

A pull that finds no new message is suspended (`HeldPull`). It is resumed when a potentially
matching message arrives or the client's timeout expires. It is also resumed if its topic changes,
its consumer leaves, or this member's role changes. In every case the pull is rerun without waiting,
so one code path builds every response. When a connection closes, its pulls are dropped.

Pops use a separate `LongPolls` instance. A pop can wait for any queue of a topic (`ANY_QUEUE`). It
can also wait on several (topic, queue id) keys at the same time, with one `HeldPull` per key. When
one `HeldPull` is resumed, the others are removed.

If one event wakes many pulls, only `RESUME_BATCH_MAX` of them run immediately. The rest are
*postponed*: the `run` task resumes them in batches, so that the event loop can serve other requests
in between. The owners of postponed pulls take turns.

Deadlines use a monotonic clock.

Source: docs/internals/protocol/consuming.md.
"""

import heapq
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Final

import trio
from attrs import define, field

from dledger_py.broker.owners import BROKER, Turns
from dledger_py.limits import Usage

HELD_MAX: Final = 100_000  # enough for 2,000 clients with 50 queues each
HOLD_MS_MAX: Final = 100_000  # Clients request 15 to 20 s. Idle connections close at 120 s.
ANY_QUEUE: Final = -1  # the queue id of a pop that accepts messages from any queue
RESUME_BATCH_MAX: Final = 64  # A batch takes a few ms, as each pull reads up to 256 KB.
# Compact the deadline heap when finished pulls outnumber waiting ones by more than this margin.
FINISHED_PULLS_MAX: Final = 1_024


@define(eq=False, kw_only=True)
class HeldPull:
    """A suspended pull. Calling `resume` reruns it.

    `tag_codes` is the pull's tag filter, or None if any tag matches. Other kinds of filter use the
    `has_match` callback, which checks the messages received since the previous call. `has_match`
    may return false positives.
    """

    topic: str
    queue_id: int
    deadline_ms: int
    tag_codes: frozenset[int] | None
    owner: int
    """The id of the connection on which the pull arrived."""
    resume: Callable[[], None]
    charged_to: str = BROKER
    """The user or consumer group whose share of `HELD_MAX` the pull uses."""
    has_match: Callable[[], bool] | None = None
    expect_message: Callable[[int], None] | None = None
    """Notifies a pop that a message is about to be stored in the queue with this id."""
    expired: bool = False
    """Whether the pull has timed out."""
    ended: bool = False
    group: str = ""
    """The consumer group that sent the pull."""
    subscribed_topic: str = ""
    """The topic named in the request, if the pull is waiting on a different topic."""


@define(eq=False)
class LongPolls:
    """Tracks the suspended pulls of this member."""

    _on_hold: Callable[[], None] = lambda: None
    """Called when a pull is suspended, so that `expire` is called in time."""
    busy: bool = field(default=False, init=False)
    """Whether any pull is suspended."""
    woken_count: int = field(default=0, init=False)
    expired_count: int = field(default=0, init=False)
    """These two count the pulls that have been resumed since startup."""
    _by_queue: dict[tuple[str, int], dict[HeldPull, None]] = field(factory=dict)
    """The pulls waiting on each queue, in order of arrival. Postponed pulls are not included."""
    _queue_ids: defaultdict[str, set[int]] = field(factory=lambda: defaultdict(set))
    """For each topic, the queues that have had suspended pulls since the topic's last update."""
    _by_deadline: list[tuple[int, int, HeldPull]] = field(factory=list)
    _by_owner: dict[int, dict[str, set[HeldPull]]] = field(factory=dict)
    """The pulls, keyed by connection id and then by consumer group."""
    _postponed: Turns[HeldPull] = field(factory=Turns)
    _wakeups: trio.lowlevel.ParkingLot = field(factory=trio.lowlevel.ParkingLot)
    _deferred_topics: set[str] | None = None
    _sequence: int = 0
    _held: Usage[str] = field(factory=Usage)

    @property
    def held_count(self) -> int:
        """The number of suspended pulls."""
        return self._held.total

    def has_room(self, charged_to: str, count: int = 1) -> bool:
        """Check whether a user or consumer group may suspend more pulls."""
        return self._held.has_room(HELD_MAX, charged_to, count)

    def waits(self, topic: str, queue_id: int) -> bool:
        """Check whether any pull is waiting on this queue."""
        return (topic, queue_id) in self._by_queue

    def count(self, group: str, topic: str, queue_id: int) -> int:
        """Return the number of pops from a consumer group that are waiting on this queue."""
        return sum(pull.group == group for pull in self.waiters(topic, queue_id))

    def waiters(self, topic: str, queue_id: int) -> Iterable[HeldPull]:
        """Return the pulls that are waiting on this queue, in order of arrival."""
        return self._by_queue.get((topic, queue_id), ())

    def hold(self, pull: HeldPull) -> None:
        """Suspend the pull until it is woken, times out or is dropped."""
        self._by_queue.setdefault((pull.topic, pull.queue_id), {})[pull] = None
        self._queue_ids[pull.topic].add(pull.queue_id)
        self._by_owner.setdefault(pull.owner, {}).setdefault(pull.group, set()).add(pull)
        self.add_deadline(pull, pull.deadline_ms)
        self._held.add(pull.charged_to)
        self.busy = True
        self._on_hold()
        if len(self._by_deadline) > 2 * self._held.total + FINISHED_PULLS_MAX:
            # On a busy queue, pulls finish long before their deadlines, so remove them from the
            # heap early.
            self._by_deadline = [entry for entry in self._by_deadline if not entry[2].ended]
            heapq.heapify(self._by_deadline)

    def add_deadline(self, pull: HeldPull, deadline_ms: int) -> None:
        """Make a suspended pull time out at `deadline_ms`, unless it has an earlier deadline."""
        self._sequence += 1
        heapq.heappush(self._by_deadline, (deadline_ms, self._sequence, pull))

    def wake(
        self, topic: str, queue_id: int, tags_codes: Iterable[int], group: str | None = None
    ) -> None:
        """Resume the pulls on this queue whose filters match the new messages' tag hashes.

        If `group` is given, the pulls of other consumer groups keep waiting. `tags_codes` is
        iterated only if a pull filters by tag.
        """
        waiters = self._by_queue.pop((topic, queue_id), None)
        if waiters is None:
            return
        codes = None
        matching_pulls = []
        for pull in waiters:
            if pull.tag_codes is not None:
                codes = frozenset(tags_codes) if codes is None else codes
                if pull.tag_codes.isdisjoint(codes):
                    continue
            if group is None or pull.group == group:
                matching_pulls.append(pull)
        for pull in matching_pulls[RESUME_BATCH_MAX:]:
            del waiters[pull]
            self._postpone(pull)
        matching_pulls = [
            pull
            for pull in matching_pulls[:RESUME_BATCH_MAX]
            if pull.has_match is None or pull.has_match()
        ]
        for pull in matching_pulls:
            del waiters[pull]
        if waiters:
            self._by_queue[topic, queue_id] = waiters
        for pull in matching_pulls:
            self._end_wait(pull)

    def wake_topics(self, topics: Collection[str]) -> None:
        """Resume the pulls on topics that have been changed or deleted."""
        if self._deferred_topics is not None:
            self._deferred_topics.update(topics)
            return
        for topic in topics:
            for queue_id in sorted(self._queue_ids.pop(topic, ())):
                self._end_waits(self._by_queue.pop((topic, queue_id), ()))

    @contextmanager
    def deferring_topics(self) -> Iterator[None]:
        """Defer `wake_topics` to the end of the block, so that pulls see only the final state."""
        topics = self._deferred_topics = set[str]()
        try:
            yield
        finally:
            self._deferred_topics = None
            self.wake_topics(sorted(topics))

    def wake_all(self) -> None:
        """Resume all suspended pulls because the member's role has changed."""
        queues, self._by_queue = self._by_queue, {}
        self._end_waits(pull for waiters in queues.values() for pull in waiters)

    def end_all(self) -> None:
        """Resume all suspended pulls immediately because the member is shutting down."""
        self.wake_all()
        while self._postponed:
            self._end_wait(self._postponed.popleft())

    async def run(self, flush: Callable[[], None]) -> None:
        """Resume postponed pulls until cancelled, calling `flush` to send their responses."""
        while True:
            while self._postponed:
                self.run_postponed()
                flush()
                await trio.lowlevel.checkpoint()
            await self._wakeups.park()

    def run_postponed(self) -> None:
        """Resume one batch of postponed pulls.

        A pull that no longer has a matching message is suspended again.
        """
        for _ in range(min(RESUME_BATCH_MAX, len(self._postponed))):
            pull = self._postponed.popleft()
            if pull.ended or pull.has_match is None or pull.has_match():
                self._end_wait(pull)
            elif not pull.ended:
                self._queue_ids[pull.topic].add(pull.queue_id)
                self._by_queue.setdefault((pull.topic, pull.queue_id), {})[pull] = None

    def release(self, pull: HeldPull) -> None:
        """Forget a pull whose request has been completed elsewhere.

        This does nothing if the pull has already finished.
        """
        if pull.ended:
            return
        self._remove_from_queue(pull)
        self._forget(pull)

    def drop(self, owner: int) -> None:
        """Forget the pulls of a connection that has closed."""
        for pull in [pull for pulls in self._by_owner.get(owner, {}).values() for pull in pulls]:
            self._remove_from_queue(pull)
            self._forget(pull)

    def resume_for_group(self, owner: int, group: str, kept_topics: Collection[str] = ()) -> None:
        """Resume a connection's pulls for a consumer group, except those on `kept_topics`.

        Call this when the consumer leaves the group or unsubscribes from topics.
        """
        pulls = [
            pull
            for pull in self._by_owner.get(owner, {}).get(group, ())
            if (pull.subscribed_topic or pull.topic) not in kept_topics
        ]
        self.resume(pulls)

    def resume(self, pulls: Collection[HeldPull]) -> None:
        """Resume these pulls regardless of their filters."""
        for pull in pulls:
            self._remove_from_queue(pull)
        self._end_waits(pulls)

    def expire(self, now_ms: int) -> None:
        """Resume the pulls that have timed out."""
        heap = self._by_deadline
        expired_pulls = []
        while heap and (heap[0][2].ended or heap[0][0] <= now_ms):
            pull = heapq.heappop(heap)[2]
            if not pull.ended:
                self._remove_from_queue(pull)
                pull.expired = True
                expired_pulls.append(pull)
        self._end_waits(expired_pulls)

    def _end_waits(self, pulls: Iterable[HeldPull]) -> None:
        """Resume the pulls regardless of their filters, postponing all but the first batch."""
        pulls = iter(pulls)
        for pull in list(islice(pulls, RESUME_BATCH_MAX)):
            self._end_wait(pull)
        for pull in pulls:
            pull.has_match = None
            self._postpone(pull)

    def _postpone(self, pull: HeldPull) -> None:
        self._postponed.append(pull.charged_to, pull)
        self._wakeups.unpark()

    def _end_wait(self, pull: HeldPull) -> None:
        if not pull.ended:  # Resuming an earlier pull may have released this one.
            self._forget(pull)
            if pull.expired:
                self.expired_count += 1
            else:
                self.woken_count += 1
            pull.resume()

    def _remove_from_queue(self, pull: HeldPull) -> None:
        """Remove the pull from its queue's waiters. This does nothing for a postponed pull."""
        key = (pull.topic, pull.queue_id)
        waiters = self._by_queue.get(key)
        if waiters is not None:
            waiters.pop(pull, None)
            if not waiters:
                del self._by_queue[key]

    def _forget(self, pull: HeldPull) -> None:
        pull.ended = True
        self._held.add(pull.charged_to, -1)
        self.busy = self._held.total > 0
        by_group = self._by_owner[pull.owner]
        by_group[pull.group].discard(pull)
        if not by_group[pull.group]:
            del by_group[pull.group]
        if not by_group:
            del self._by_owner[pull.owner]
