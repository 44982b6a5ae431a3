"""Routes a channel's messages through exchanges, and stores them.

A publisher stores a message in each work queue that has a matching binding. If temporary queues may
want the message, it also stores it in the exchange's topic, where they find it.

The default exchange has no bindings to match. A UUID names a temporary queue, and any other name a
work queue, unless the queue's declaration has stored a binding that says otherwise.

An exchange passes a message on to its alternate unless a work queue matches, because a publisher
cannot know whether a temporary queue will receive it.

Invariant: A task is stored in a work queue, is broadcast through a fanout exchange, or is refused.
"""

import logging
import warnings
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from functools import lru_cache
from typing import Any, Final

from attrs import frozen
from kombu.exceptions import ChannelError
from kombu.transport.virtual import UndeliverableWarning
from kombu.utils.uuid import uuid

from dledger_py.client import ClientError, Refused
from dledger_py.client.deadlines import one_timeout
from dledger_py.integrations.kombu import arguments as shared
from dledger_py.integrations.kombu import (
    celery_internals,
    formats,
    outbox,
    temporary_queues,
    work_queues,
)
from dledger_py.integrations.kombu.arguments import DeadLetterRule
from dledger_py.integrations.kombu.dead_letters import DeadLetterExchange, Forwarded
from dledger_py.integrations.kombu.formats import Payload
from dledger_py.integrations.kombu.process_state import ProcessState, process_state
from dledger_py.integrations.kombu.settings import Settings

logger = logging.getLogger(__name__)

PRIORITY_MAX: Final = 255
"""The highest priority, as in AMQP."""

_WARNINGS_MAX: Final = 1024


@frozen(kw_only=True)
class Declaration:
    """The properties with which a connection has declared a work queue."""

    auto_delete: bool
    max_priority: int | None
    dead_letter_rule: DeadLetterRule | None
    ttl_ms: int | None


@frozen(kw_only=True)
class _Target:
    """A queue that receives a message or, without a queue, the topic of an exchange."""

    exchange: str
    queue: str | None = None
    max_priority: int | None = None


class Publisher:
    """Publishes the messages and the dead letters of one channel."""

    def __init__(
        self, channel: Any, settings: Settings, declarations: Mapping[str, Declaration]
    ) -> None:
        self._channel = channel
        self._settings = settings
        self._declarations = declarations
        self.has_reported = False
        """Whether a report has been added to an outbox."""
        self.has_recalled = False
        """Whether a recall has been started in the background."""

    @property
    def _process(self) -> ProcessState:
        return process_state(self._settings)

    def publish(self, message: Payload, exchange: str, routing_key: str) -> None:
        """Store a new message in each of its targets."""
        is_task = formats.is_task(message)
        if not is_task:  # A worker must receive an expired task, in order to report it as revoked.
            formats.start_expiry(message)
        is_report = not is_task and outbox.is_report(exchange, message)
        with one_timeout(self._process.client):
            if is_internal_exchange(exchange):
                queues = [None, *self._locally_bound(exchange, routing_key)]
                targets = [_Target(exchange=exchange, queue=q) for q in dict.fromkeys(queues)]
            elif exchange and is_report:
                bindings = self._process.bindings.last_read(exchange)
                queues = [None, *(b.queue for b in bindings if b.matches(routing_key))]
                targets = [_Target(exchange=exchange, queue=q) for q in dict.fromkeys(queues)]
            else:
                targets = self._route_or_refuse(exchange, routing_key, message, is_task)
            self._prepare_for_storage(message, exchange, routing_key)
            for target in targets:
                if is_report and target.queue is None:
                    self.has_reported = True
                    topic = formats.exchange_topic(self._settings.namespace, exchange)
                    tag = formats.routing_tag(routing_key)
                    self._process.outbox(topic).add(tag, formats.encode(message))
                else:
                    self._store(target, message)

    def forward(self, letter: Payload, due: datetime | None, skipped: list[str]) -> Forwarded:
        """Route a dead letter according to its `delivery_info`, except to the *skipped* queues."""
        info, is_stored, handles = letter["properties"]["delivery_info"], False, []
        is_task = "task" in letter["headers"]
        with one_timeout(self._process.client):
            for target in self._route(info["exchange"], info["routing_key"], letter, is_task):
                if target.queue in skipped:
                    continue
                try:
                    handles += self._store(target, letter, due)
                except ChannelError, ClientError, ValueError:
                    if due is not None:  # No message will carry the handles of the earlier copies.
                        self.recall(handles)
                    raise
                is_stored |= bool(target.queue and not self._process.temporary_queue(target.queue))
        return Forwarded(is_stored=is_stored, recall_handles=handles)

    def recall(self, handles: list[str]) -> None:
        """Recall delayed copies in the background."""
        if handles:
            self.has_recalled = True
            self._process.recalls.add(handles)

    def _prepare_for_storage(self, message: Payload, exchange: str, routing_key: str) -> None:
        """Encode the body, and add the properties that Kombu's virtual transports store."""
        channel, properties = self._channel, message["properties"]
        message["body"], encoding = channel.encode_body(message["body"], channel.body_encoding)
        properties.update(body_encoding=encoding, delivery_tag=uuid())
        properties["delivery_info"].update(exchange=exchange, routing_key=routing_key)

    def _locally_bound(self, exchange: str, key: str) -> Iterable[str]:
        """Return the matching queues that this connection has bound, or its `deadletter_queue`."""
        channel, queues = self._channel, []
        with suppress(KeyError):  # The connection has not declared the exchange.
            table = channel.get_table(exchange)
            queues = channel.typeof(exchange).lookup(table, exchange, key, None)
        if queues or channel.deadletter_queue is None:
            return queues
        problem = f"no queue is bound to exchange {exchange!r} with routing key {key!r}"
        warnings.warn(problem, UndeliverableWarning, stacklevel=1)
        return [channel.deadletter_queue]

    def _is_sent_to_exchange_topic(self, name: str, message: Payload, is_task: bool) -> bool:
        """Check whether the default exchange must pass a message on to a temporary queue."""
        is_generated, is_declared = formats.is_generated_name(name), name in self._declarations
        if not is_declared and self._process.temporary_queue(name) is not None:
            return is_generated
        if is_declared or is_task:
            self._process.arguments.refresh(name)
            return False
        if is_generated and formats.is_result(message):
            return True  # A worker's results never wait for the bindings.
        binding = self._process.bindings.default_binding(name)  # It also reads the arguments.
        return is_generated if binding is None else binding.queue is None

    def _route_or_refuse(
        self, exchange: str, key: str, message: Payload, is_task: bool
    ) -> list[_Target]:
        """Return the targets of a new message, including temporary queues that may be unknown."""
        table = self._process.bindings
        if exchange and self._channel.typeof(exchange).type == "fanout":
            is_used = table.cached(exchange) or shared.alternate_of(table, exchange) is not None
            targets = self._route(exchange, key, message, is_task) if is_used else []
            return list(dict.fromkeys([*targets, _Target(exchange=exchange)]))
        if targets := self._route(exchange, key, message, is_task):
            return targets
        if is_task and celery_internals.is_broadcast(exchange):
            return [_Target(exchange=exchange)]
        if self._channel.deadletter_queue is not None:
            queues = dict.fromkeys(self._locally_bound(exchange, key))
            return [_Target(exchange=exchange, queue=queue) for queue in queues]
        if is_task:
            raise ChannelError(
                f"no queue is bound to exchange {exchange!r} with routing key {key!r}, so the task"
                " would be lost. Check the routing key, and start a worker that has the queue in"
                f" its task_queues{table.problem}"
            )
        if (alternate := shared.alternate_of(table, exchange)) is not None:
            if table.problem:
                raise ChannelError(
                    f"no queue is known for routing key {key!r} in exchange {exchange!r} or its"
                    f" alternate {alternate!r}, so the message would be lost{table.problem}"
                )
            _warn_of_unroutable(exchange)
        return [_Target(exchange=exchange)]

    def _route(self, exchange: str, key: str, message: Payload, is_task: bool) -> list[_Target]:
        """Return the matching targets of an exchange, and if necessary of its alternates."""
        table, visited = self._process.bindings, set()
        targets: list[_Target] = []
        while exchange:
            visited.add(exchange)
            for look_up in (table.cached, table.current):
                matches = {
                    b.queue: _Target(
                        exchange=exchange,
                        queue=b.queue,
                        max_priority=b.max_priority if b.queue else None,
                    )
                    for b in look_up(exchange)
                    if b.matches(key) and (b.queue or not is_task or b.exchange_type == "fanout")
                }
                if matches:
                    break
            targets += matches.values()
            alternate = None if any(matches) else shared.alternate_of(table, exchange)
            if alternate is None or alternate in visited:
                return targets
            exchange = alternate
        if self._is_sent_to_exchange_topic(key, message, is_task):
            return [*targets, _Target(exchange="")]
        return [*targets, _Target(exchange="", queue=key, max_priority=self.max_priority(key))]

    def _store(self, target: _Target, message: Payload, due: datetime | None = None) -> list[str]:
        """Send a message to one target, and return the recall handles of all that is delayed."""
        process, queue = self._process, target.queue
        temporary = None if queue is None else process.temporary_queue(queue)
        if temporary is not None and due is None:
            temporary.add(formats.decode(formats.encode(message)))
            return []
        handles: list[str] = []
        if queue is None or temporary is not None:
            topic = formats.exchange_topic(self._settings.namespace, target.exchange)
            receipt = temporary_queues.publish(process.client, topic, message, due)
        else:
            topic, priority = self.prepare_topic(queue), self._priority(queue, target, message)
            if (exchange := self.dead_letter_exchange(queue)) is not None:
                message, handles = exchange.schedule(message, due)
            if (exchange is None or exchange.rule.ttl_ms is None) and (ttl_ms := self._ttl(queue)):
                arrival = work_queues.arrival_time(message, due)
                message = formats.with_queue_ttl(message, ttl_ms, arrival)
            try:
                receipt = work_queues.publish(process.client, topic, message, priority, due)
            except Refused, ValueError:  # After any other error, the message may need its copy.
                self.recall(handles)
                raise
        return [*handles, receipt.recall_handle] if receipt.recall_handle else handles

    def _priority(self, queue: str, target: _Target, message: Payload) -> int | None:
        level = max(0, min(int(message["properties"].get("priority") or 0), PRIORITY_MAX))
        if target.max_priority:
            return min(level, target.max_priority)
        # Kombu's default is 0, which would put all messages of an ordinary topic in one queue.
        return level if level or shared.has_priorities(self._process.bindings, queue) else None

    def _ttl(self, queue: str) -> int | None:
        declaration = self._declarations.get(queue)
        ttl_ms = declaration.ttl_ms if declaration else None
        return ttl_ms or shared.ttl_of(self._process.bindings, queue)

    def dead_letter_exchange(self, queue: str) -> DeadLetterExchange | None:
        """Return a queue's dead-letter exchange, without waiting for the bindings."""
        declared = self._process.temporary_queue(queue) or self._declarations.get(queue)
        rule = declared.dead_letter_rule if declared else None
        rule = rule or shared.rule_of(self._process.bindings, queue)
        return DeadLetterExchange(router=self, queue=queue, rule=rule) if rule else None

    def max_priority(self, queue: str) -> int | None:
        """Return the maximum priority with which this connection has declared a queue."""
        declaration = self._declarations.get(queue)
        return declaration.max_priority if declaration else None

    def prepare_topic(self, queue: str) -> str:
        """Return a work queue's topic, after giving it the priorities that were declared."""
        topic = formats.queue_topic(self._settings.namespace, queue)
        levels = (self.max_priority(queue) or 0) + 1
        if levels > self._process.priority_levels.get(topic, 1):
            work_queues.declare_priorities(self._process.client, topic, levels)
            self._process.priority_levels[topic] = levels
        return topic


def is_internal_exchange(exchange: str) -> bool:
    """Check whether an exchange serves Celery's control or event queues, which are temporary."""
    return exchange.endswith(".pidbox") or exchange == "celeryev"


@lru_cache(maxsize=_WARNINGS_MAX)
def _warn_of_unroutable(exchange: str) -> None:
    logger.warning(
        "discarding messages that neither exchange %r nor its alternate routes", exchange
    )
