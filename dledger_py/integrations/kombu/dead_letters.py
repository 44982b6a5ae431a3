"""Republishes rejected and expired messages to their queue's dead-letter exchange.

A message must expire even if its queue has no consumer, which is how RabbitMQ's users delay work.
Its publisher therefore sends the dead letter in advance, as a delayed message, and a consumer that
receives the message in time recalls that copy.

Invariants:

* A message is acknowledged only after a work queue has its dead letter. Otherwise, it is requeued,
  or goes to the consumer group's dead-letter topic. A crash can therefore only cause a duplicate.
* A copy is trusted only in the first delivery of a message that no operator has resent, because
  a consumer may have recalled it during an earlier one.

See also: docs/reference/worker.md, and https://www.rabbitmq.com/docs/dlx.
"""

import logging
import time
from datetime import UTC, datetime
from functools import lru_cache
from typing import Final, Protocol

from attrs import frozen

from dledger_py.client import ClientError, Message
from dledger_py.client.worker_consumer import is_redelivered, was_resent
from dledger_py.integrations.kombu import work_queues
from dledger_py.integrations.kombu.arguments import TTL_MS_MAX, DeadLetterRule
from dledger_py.integrations.kombu.formats import Payload
from dledger_py.integrations.kombu.work_queues import WorkConsumer

logger = logging.getLogger(__name__)

REJECTED: Final = "rejected"
EXPIRED: Final = "expired"

# These keys of a payload are not the one for `expiration`, for which earlier releases discard it.
_DUE_AT: Final = "dledger_dead_letter_at"
_HANDLES: Final = "dledger_recall_handles"
_IS_COPIED: Final = "dledger_is_copied"
_EXPIRED_IN: Final = "dledger_expired_in"
"""The queues in which a message has expired since it was last rejected. It never returns there."""

_WARNINGS_MAX: Final = 1024


@frozen(kw_only=True)
class Forwarded:
    """The result of publishing a dead letter."""

    is_stored: bool
    """Whether a work queue has it. Nobody knows whether a temporary queue still exists."""
    recall_handles: list[str]


class Router(Protocol):
    """A channel's `Publisher`, which in turn uses this module."""

    def forward(self, letter: Payload, due: datetime | None, skipped: list[str]) -> Forwarded:
        """Route a dead letter according to its `delivery_info`, except to the *skipped* queues."""


@frozen(kw_only=True)
class DeadLetterExchange:
    """The dead-letter exchange of one queue."""

    router: Router
    queue: str
    rule: DeadLetterRule

    def schedule(self, payload: Payload, arrival: datetime | None) -> tuple[Payload, list[str]]:
        """Send the delayed copy of a message that can expire, before the queue stores it.

        Return the payload to store, and the recall handles of the copy and of its own copies.
        """
        now = time.time()
        times = []
        if (expiration_ms := payload["properties"].get("expiration")) is not None:
            times.append(now + max(0, min(int(expiration_ms), TTL_MS_MAX)) / 1000)
        if self.rule.ttl_ms is not None:  # A task enters its queue when its `eta` arrives.
            start = work_queues.arrival_time(payload, arrival)
            times.append((start.timestamp() if start else now) + self.rule.ttl_ms / 1000)
        if not times:
            return payload, []
        payload = payload | {_DUE_AT: min(times)}
        try:
            copy = self.publish(payload, EXPIRED, datetime.fromtimestamp(min(times), UTC))
        except ClientError as error:
            if error.retryable:
                raise
            _warn_of_missing_copy(self.queue, str(error))
            return payload, []
        if not copy.is_stored:
            _warn_of_missing_copy(self.queue, self._no_route)
        handles = copy.recall_handles
        return payload | {_HANDLES: handles, _IS_COPIED: copy.is_stored}, handles

    def settle(self, consumer: WorkConsumer, message: Message, reason: str) -> None:
        """Move a popped message to the exchange."""
        try:
            # The application may have changed the payload that it received.
            is_stored = self.publish(work_queues.read_payload(message), reason).is_stored
            problem = self._no_route
        except (ClientError, ValueError) as error:  # The headers may make it too large.
            if isinstance(error, ClientError) and error.retryable:
                logger.warning(
                    "requeueing a message that was %s in queue %r: %s", reason, self.queue, error
                )
                consumer.requeue(message)
                return
            is_stored, problem = False, str(error)
        if is_stored:
            consumer.ack(message)
        else:
            logger.warning(
                "a message that was %s in queue %r goes to %%DLQ%%: %s", reason, self.queue, problem
            )
            consumer.reject(message, f"the message was {reason}, and {problem}")

    def publish_or_warn(self, payload: Payload, reason: str) -> None:
        """Move a message of a temporary queue, which has no other place to keep it."""
        try:
            problem = None if self.publish(payload, reason).is_stored else self._no_route
        except (ClientError, ValueError) as error:
            problem = str(error)
        if problem is not None:
            logger.warning(
                "a message that was %s in queue %r may be lost: %s", reason, self.queue, problem
            )

    def publish(self, payload: Payload, reason: str, due: datetime | None = None) -> Forwarded:
        """Publish the dead letter for a message, with RabbitMQ's changes."""
        properties = dict(payload["properties"])
        source, key = properties["delivery_info"], self.rule.routing_key
        properties["delivery_info"] = {
            "exchange": self.rule.exchange,
            "routing_key": source["routing_key"] if key is None else key,
        }
        death = {
            "queue": self.queue,
            "reason": reason,
            "count": 0,
            "time": due or datetime.now(UTC),
            "exchange": source.get("exchange", ""),
            "routing-keys": [source["routing_key"]],
        }
        if (expiration := properties.pop("expiration", None)) is not None:
            death["original-expiration"] = expiration
        expired_in = [*_texts(payload, _EXPIRED_IN), self.queue] if reason == EXPIRED else []
        letter = {name: value for name, value in payload.items() if not name.startswith("dledger_")}
        letter |= {
            "properties": properties,
            "headers": _with_death(payload["headers"], death),
            _EXPIRED_IN: expired_in,
        }
        return self.router.forward(letter, due, expired_in)

    @property
    def _no_route(self) -> str:
        return f"exchange {self.rule.exchange!r} routes it to no work queue, or only in a cycle"


def has_expiry(payload: Payload) -> bool:
    """Check whether the publisher knew of a dead-letter exchange for when the message expires."""
    return _DUE_AT in payload


def is_due(payload: Payload) -> bool:
    """Check whether the expiry time that `schedule` recorded has passed."""
    due_at = payload.get(_DUE_AT)
    return isinstance(due_at, float) and due_at < time.time()


def has_copy(message: Message, payload: Payload) -> bool:
    """Check whether the dead letter of an expired message is certain to arrive without help."""
    is_first = not is_redelivered(message) and not was_resent(message)
    return is_first and payload.get(_IS_COPIED) is True


def recall_handles(payload: Payload) -> list[str]:
    """Return the handles of a message's delayed copies, to recall if it is received in time."""
    return _texts(payload, _HANDLES)


def _with_death(headers: Payload, death: Payload) -> Payload:
    """Record a death in the headers. `x-death` has one entry for each queue and reason."""
    history = headers.get("x-death")
    others = []
    for entry in history if isinstance(history, list) else ():
        is_same = isinstance(entry, dict) and all(
            entry.get(name) == death[name] for name in ("queue", "reason")
        )
        if is_same and isinstance(entry.get("count"), int):
            death = death | entry
        else:
            others.append(entry)
    names = ("queue", "reason", "exchange")
    return {
        **{f"x-first-death-{name}": death[name] for name in names},
        **headers,
        **{f"x-last-death-{name}": death[name] for name in names},
        "x-death": [death | {"count": death["count"] + 1}, *others],
    }


def _texts(payload: Payload, name: str) -> list[str]:
    values = payload.get(name)
    return [value for value in values if isinstance(value, str)] if isinstance(values, list) else []


@lru_cache(maxsize=_WARNINGS_MAX)
def _warn_of_missing_copy(queue: str, problem: str) -> None:
    logger.warning(
        "a message that expires in queue %r waits there for a consumer: %s", queue, problem
    )
