"""Implements task queues, each of which is a topic that one consumer group pops from.

Invariants:

* A received message stays invisible until it is settled, however long that takes. Renewals run in
  the client's thread, so they do not depend on Celery's main loop. While a task holds the GIL, the
  broker renews the leases.
* The transport has no buffer. A message stays in the pop consumer, which can return it to the
  broker for an idle worker, until the channel can deliver it.
* A consumer that closes returns its unsettled messages without counting an attempt.
"""

from contextlib import ExitStack, suppress
from datetime import datetime
from threading import Event
from typing import Final

from kombu.exceptions import ChannelError

from dledger_py.client import (
    AccessDenied,
    ClientClosed,
    Message,
    NoRoute,
    Receipt,
    UnsupportedCompression,
    job_requests,
)
from dledger_py.client.declared_topics import current_queues, keep_priority_topic, optional_priority
from dledger_py.client.gaps import count_backlog
from dledger_py.client.sync import Client
from dledger_py.client.thread_consumer import open_thread_consumer
from dledger_py.client.worker_consumer import postpone, was_run_early
from dledger_py.integrations.kombu import formats
from dledger_py.integrations.kombu.formats import Payload
from dledger_py.integrations.kombu.settings import Settings

REQUEUE_DELAY_S: Final = 1.0
"""The delay when a message is requeued again. It keeps a failing task from using up its retries."""

DEFAULT_PREFETCH: Final = 64
"""The number of messages to prefetch per queue if the application sets no limit."""

UNSETTLED_MAX: Final = 65_535
"""The number of unsettled messages per queue in that case. This is AMQP's largest limit."""

PURGE_CONCURRENCY: Final = 256
PURGE_IDLE_S: Final = 2.0
"""A purge ends if no message arrives for this long, because workers have the remaining ones."""


def publish(
    client: Client, topic: str, payload: Payload, priority: int | None, due: datetime | None
) -> Receipt:
    """Store a message, which waits in the broker until its `arrival_time`.

    Only a dead letter that is sent in advance is given a *due* time. Its key protects it from a
    purge, because nothing would replace it when its message expires.
    """
    keys = [] if due is None else [job_requests.FUTURE_DEAD_LETTER_KEY]
    headers, due, queue_id = payload["headers"], arrival_time(payload, due), None
    if due is not None and priority is not None:
        # A delayed message cannot have a priority, but it gets the level of its queue.
        with suppress(NoRoute):
            queue_id = min(priority, max((q.queue_id for q in client.queues(topic)), default=0))
        priority = None
    is_task = "task" in headers and "id" in headers
    return client.send(
        topic,
        formats.encode(payload),
        tag=formats.as_tag(str(headers["task"])) if is_task else None,
        keys=[formats.as_tag(str(headers["id"])), *keys] if is_task else keys,
        delay=due,
        properties=optional_priority(priority),  # As in RabbitMQ, any queue accepts a priority.
        queue=queue_id,
    )


def arrival_time(payload: Payload, due: datetime | None) -> datetime | None:
    """Return the later of *due* and a task's `eta`."""
    eta = formats.due_time(payload)
    return max(due, eta) if due and eta else due or eta


def declare_priorities(client: Client, topic: str, levels: int) -> None:
    """Create a priority topic, or convert a topic. **Raises** ChannelError if that is denied."""
    try:
        client.ensure_topic(topic, queues=levels, message_type="PRIORITY")
    except AccessDenied as error:
        raise ChannelError(
            f"cannot give topic {topic!r} {levels} priority levels: {error}. Allow Get and Create"
            f" on the topic, or run: dledger admin updateTopic -t '{topic}'"
            f" --priority-levels {levels}"
        ) from error
    keep_priority_topic(client, topic, range(levels))


def backlog(client: Client, topic: str) -> int:
    """Count the messages from the first unacknowledged one onwards, including retries."""
    group, count = formats.worker_group(topic), 0
    for name in (topic, f"%RETRY%{group}+{topic}"):
        try:
            queues = current_queues(client, name)
        except NoRoute:
            continue
        count += count_backlog(client, group, queues)
    return count


def purge(settings: Settings, client: Client, topic: str) -> int:
    """Drop the waiting messages, and return their number.

    Without the permission or the feature level for a purge in the broker, they are acknowledged.
    """
    with suppress(NoRoute):
        if (count := job_requests.purge(client, formats.worker_group(topic), topic)) is not None:
            return count
    size = backlog(client, topic)
    return size and _acknowledge(settings, topic, size)


def _acknowledge(settings: Settings, topic: str, count_max: int) -> int:
    count, client = 0, settings.new_client()
    with ExitStack() as stack:
        stack.callback(client.close)
        consumer = client.pop_consumer(
            formats.worker_group(topic), topic, concurrency=min(count_max, PURGE_CONCURRENCY)
        )
        messages = stack.enter_context(consumer)
        while count < count_max and (message := messages.receive(PURGE_IDLE_S)) is not None:
            message.ack()
            count += 1
    return count


def read_payload(message: Message) -> Payload:
    """Decode a message. A task that an operator has run early must not wait for its `eta`."""
    payload = formats.decode(message.body)
    if was_run_early(message):
        payload["headers"]["eta"] = None
    return payload


class WorkConsumer:
    """Receives the messages of one queue, and sets *arrived* when `take` may return one.

    *prefetch_count* limits the unsettled messages, unless it is 0. The consumer has its own client,
    because a client can join a consumer group only once.
    """

    acks_late = False
    """A Celery worker sets this if all its tasks are acknowledged only after they have run."""

    def __init__(self, settings: Settings, topic: str, prefetch_count: int, arrived: Event) -> None:
        self._unsettled: dict[int, Message] = {}
        self._concurrency = prefetch_count or DEFAULT_PREFETCH
        self.is_stopped = False
        with ExitStack() as stack:
            client = settings.new_client()
            stack.callback(client.close)
            consumer = open_thread_consumer(
                client,
                formats.worker_group(topic),
                topic,
                invisible_s=settings.invisible_s,
                concurrency=self._concurrency,
                acks_late=self.acks_late,
                on_ready=arrived.set,
            )
            self._messages = stack.enter_context(consumer)
            self._stack = stack.pop_all()

    @property
    def is_finished(self) -> bool:
        """Whether the consumer has stopped, and all of its messages are settled."""
        return self.is_stopped and not self._unsettled

    def take(self, prefetch_count: int) -> tuple[Message, Payload] | None:
        """Return the next message, or else return None and start watching for one.

        **Raises** ClientError if the consumer has failed.
        """
        if (concurrency := prefetch_count or UNSETTLED_MAX) != self._concurrency:
            self._concurrency = concurrency
            self._messages.call(self._messages.set_concurrency, concurrency)
        while (message := self._messages.take()) is not None:
            self._unsettled[id(message)] = message
            try:
                return message, read_payload(message)
            except (ValueError, UnsupportedCompression) as error:
                self.reject(message, str(error))
        return None

    def pause(self) -> None:
        """Stop watching until the next `take`, so that a busy worker does not ask for messages."""
        self._messages.pause()

    def ack(self, message: Message) -> None:
        """Remove a message from the queue."""
        if self._unsettled.pop(id(message), None):
            self._messages.acknowledge(message)

    def requeue(self, message: Message) -> None:
        """Deliver a message again, and count a failed attempt."""
        if self._unsettled.pop(id(message), None):
            delay_s = REQUEUE_DELAY_S if message.delivery_attempt > 1 else 0
            self._messages.call(message.nack, retry_after=delay_s)

    def reject(self, message: Message, reason: str) -> None:
        """Make a message a dead letter."""
        if self._unsettled.pop(id(message), None):
            self._messages.call(message.reject, reason)

    def release(self, message: Message) -> None:
        """Return a message without counting an attempt."""
        if self._unsettled.pop(id(message), None):
            self._messages.call(message.release)

    def postpone(self, message: Message, reason: str) -> bool:
        """Return a message with a delay, or keep it and return False if it has waited enough."""
        if is_postponed := self._messages.call(postpone, message, reason):
            self._unsettled.pop(id(message), None)
        return is_postponed

    def stop(self) -> None:
        """Stop receiving. Messages that were taken can still be settled."""
        self.is_stopped = True
        self._messages.stop_soon()

    def close(self) -> None:
        """Return all unsettled messages, wait for pending acknowledgements, and disconnect."""
        with suppress(ClientClosed), self._stack:
            self.stop()
            for message in list(self._unsettled.values()):
                self.release(message)
