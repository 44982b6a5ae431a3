"""Holds pops until there may be a message for them, in any queue of the topic or in the group's
retries.

Each pop waits in two places (`consume.long_polls`), and leaves both when either ends its wait. An
arriving message wakes only as many pops as get something: the first one takes it, and the next
finds nothing.

Invariant: a pop takes no message after its consumer has left the group or unsubscribed from the
topic, even if the connection stays open.
"""

from collections.abc import Callable, Collection
from typing import Final

from attrs import define, field

from dledger_py.broker.consume.long_polls import ANY_QUEUE, HOLD_MS_MAX, HeldPull, LongPolls
from dledger_py.broker.environment import Environment
from dledger_py.broker.state import names
from dledger_py.remoting.commands.pop import Notification, PopMessage
from dledger_py.remoting.router import Connection, RequestContext

_WATCHED: Final = "held pops watch"
_DEPARTURES: Final = "departures from groups"
"""Attribute of a connection. By group: the number of its last departure, and the topics it kept."""


@define(eq=False, kw_only=True)
class HeldPops:
    """Long polls of pops and of `Notification` requests."""

    environment: Environment
    polls: LongPolls = field(factory=LongPolls)
    ending: bool = field(default=False, init=False)
    """Whether the member stops, and all held pops have to be answered."""
    arrivals: int = field(default=0, init=False)
    """How often messages arrived while pops were held."""
    departures: int = field(default=0, init=False)
    """How often a consumer left a group or changed its subscriptions."""

    @property
    def busy(self) -> bool:
        """Whether any request is held."""
        return self.polls.busy

    @property
    def waiting(self) -> int:
        """How many requests are held. Each waits in two places."""
        return self.polls.statistics().held // 2

    def wait_ms(self, poll_ms: int) -> int:
        """How long a request may be held. The time counts from its arrival, not from its
        `bornTime`, because the client's clock may be wrong."""
        return max(0, min(poll_ms, HOLD_MS_MAX))

    def left(self, connection: Connection, group: str, kept_topics: Collection[str] = ()) -> None:
        """A consumer has left its group, or all topics but these: end its other requests."""
        self.departures += 1
        connection.attributes.setdefault(_DEPARTURES, {})[group] = (self.departures, kept_topics)
        self.polls.end_of_group(connection.id, group, kept_topics)

    def has_left(self, connection: Connection, request: PopMessage, since: int) -> bool:
        """Whether the consumer of a pop has left since `departures` had this value."""
        if since == self.departures:
            return False
        departure = connection.attributes.get(_DEPARTURES, {}).get(request.consumer_group)
        return departure is not None and departure[0] > since and request.topic not in departure[1]

    def hold(
        self,
        request: PopMessage | Notification,
        context: RequestContext,
        deadline_ms: int,
        has_match: Callable[[], bool],
        resume: Callable[[], None],
    ) -> list[HeldPull]:
        """Wait for messages of the topic, for the group's retries of it, and for queues
        in order that become free. Returns what `release` needs."""
        connection = context.connection
        if _WATCHED not in connection.attributes:
            connection.attributes[_WATCHED] = True
            connection.on_close(lambda: self.polls.drop(connection.id))
        group, topic, queue_id = request.consumer_group, request.topic, request.queue_id
        places = [(topic, queue_id), (_second_place(group, topic), ANY_QUEUE)]
        held = [
            HeldPull(
                topic=place,
                queue_id=number,
                deadline_ms=deadline_ms,
                tag_codes=None,
                owner=connection.id,
                resume=resume,
                has_match=has_match,
                group=group,
                subscribed_topic=topic,
            )
            for place, number in places
        ]
        for pull in held:
            self.polls.hold(pull)
        return held

    def release(self, held: list[HeldPull]) -> None:
        """End the wait in all places."""
        for pull in held:
            self.polls.release(pull)
        held.clear()

    def end_all(self) -> None:
        """Answer all held requests, as the member stops."""
        self.ending = True
        self.polls.end_all()
        self.ending = False

    def arrived(self, topic: str, queue_id: int) -> None:
        """Messages were added to a queue: let the pops that wait for them take some. Has an effect
        only while `busy`."""
        self.arrivals += 1
        self.polls.wake(topic, queue_id, ())
        self.polls.wake(topic, ANY_QUEUE, ())
        if names.is_retry_topic(topic) and (owner := names.split_pop_retry_topic(topic)):
            self.polls.wake(_second_place(*owner), ANY_QUEUE, ())

    def freed(self, group: str, topic: str) -> None:
        """A queue that is consumed in order may be free, or will be sooner."""
        if self.polls.busy:
            self.polls.wake(_second_place(group, names.popped_topic(group, topic)), ANY_QUEUE, ())


def _second_place(group: str, topic: str) -> str:
    """Where a pop waits for retries under either name, and for queues that become free.

    Other groups may wait under the same name. That only makes their pops search in vain.
    """
    return names.legacy_pop_retry_topic_name(group, topic)
