"""Sends a Celery worker's reports in the background, so that its loop does not wait for a broker.

Celery expects a publish to return immediately, as it does with AMQP. While its loop waits, it
starts no task and reads no result, and it then applies time limits to tasks that have finished.

Invariants:

* One batch is in flight at a time, so the messages of a topic keep their order.
* Each topic has its own outbox, so a backlog of events does not delay or displace a reply.
"""

import logging
import os
import time
from collections import deque
from threading import Condition, Thread
from typing import Final

from dledger_py.client import ClientError, Outgoing
from dledger_py.client.deadlines import as_lock_timeout
from dledger_py.client.declared_topics import BROADCAST_PROPERTIES
from dledger_py.client.sync import Client
from dledger_py.integrations.kombu import formats
from dledger_py.integrations.kombu.temporary_queues import QUEUE_ID, RETRY_PAUSE_S

logger = logging.getLogger(__name__)

WAITING_BYTES_MAX: Final = 16 * 1024 * 1024
"""Beyond this size, which is about 20,000 events, the oldest messages are discarded."""

BATCH_BYTES_MAX: Final = 256 * 1024
"""This is far below the brokers' limit on a batch. A larger message is sent alone."""


class Outbox:
    """The messages that wait to be sent to an exchange's topic. Any thread may use it."""

    def __init__(self, client: Client, topic: str) -> None:
        self._client = client
        self._topic = topic
        self._waiting: deque[tuple[str, bytes]] = deque()
        self._waiting_bytes = 0
        self._added_count = self._finished_count = 0
        self._has_sender = False
        self._is_failing = False
        self._has_overflowed = False
        self._changed = Condition()  # It is reentrant, and Celery publishes in signal handlers.

    def add(self, tag: str, body: bytes) -> None:
        """Send a message later."""
        with self._changed:
            self._waiting.append((tag, body))
            self._waiting_bytes += len(body)
            self._added_count += 1
            while self._waiting_bytes > WAITING_BYTES_MAX:
                self._waiting_bytes -= len(self._waiting.popleft()[1])
                if not self._has_overflowed:
                    logger.warning("discarding the oldest unsent messages for %r", self._topic)
                self._has_overflowed = True
            if not self._has_sender:
                Thread(target=self._send_all, name="dledger outbox", daemon=True).start()
                self._has_sender = True

    def flush(self, timeout_s: float) -> None:
        """Wait until the messages that were added so far have been sent, unless sending fails."""
        with self._changed:
            count = self._added_count
            self._changed.wait_for(
                lambda: self._is_failing or self._finished_count >= count,
                as_lock_timeout(timeout_s),
            )

    def _send_all(self) -> None:
        while batch := self._next_batch():
            while not self._send(batch):
                time.sleep(RETRY_PAUSE_S)

    def _next_batch(self) -> list[Outgoing]:
        batch: list[Outgoing] = []
        size = 0
        with self._changed:
            self._finished_count = self._added_count - len(self._waiting)
            self._changed.notify_all()
            while self._waiting and (
                not batch or size + len(self._waiting[0][1]) <= BATCH_BYTES_MAX
            ):
                tag, body = self._waiting.popleft()
                batch.append(Outgoing(body=body, tag=tag, properties=BROADCAST_PROPERTIES))
                size += len(body)
            self._waiting_bytes -= size
            if not batch:
                self._has_sender = self._has_overflowed = False
        return batch

    def _send(self, batch: list[Outgoing]) -> bool:
        """Send or discard a batch, or return False if it should be sent again."""
        try:
            self._client.send_batch(self._topic, batch, queue=QUEUE_ID)
        except (ClientError, ValueError) as error:  # A message may be too large.
            is_temporary = isinstance(error, ClientError) and error.retryable
            if not self._is_failing:
                action = "retry" if is_temporary else "discard the messages"
                logger.warning("cannot send to %r and will %s: %s", self._topic, action, error)
            with self._changed:
                self._is_failing = True
                self._changed.notify_all()
            return not is_temporary
        self._is_failing = False
        return True


_main_processes: dict[int, tuple[str, bool]] = {}
"""By process id, a worker's event exchange and whether it uses the event loop."""


def record_worker(event_exchange: str, uses_event_loop: bool) -> None:
    """Record that this is the main process of a Celery worker."""
    _main_processes[os.getpid()] = (event_exchange, uses_event_loop)


def is_report(exchange: str, message: formats.Payload) -> bool:
    """Check whether a worker's main process is publishing an event, a control reply or a result.

    A task must wait for its own result, so results count only where the main process runs no tasks.
    """
    if (worker := _main_processes.get(os.getpid())) is None:
        return False
    event_exchange, uses_event_loop = worker
    if not exchange:
        return uses_event_loop and formats.is_result(message)
    is_reply = exchange.startswith("reply.") and exchange.endswith(".pidbox")
    return is_reply or exchange == event_exchange
