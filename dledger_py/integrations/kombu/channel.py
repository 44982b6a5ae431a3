"""The Kombu channel, which routes each operation to a work queue or a temporary queue.

See also: `publisher` for the routing of messages.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from itertools import count
from threading import Event
from typing import TYPE_CHECKING, Any, Final

from amqp.protocol import queue_declare_ok_t
from attrs import define
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.utils.uuid import uuid

from dledger_py.client import ClientError, Message, NoRoute
from dledger_py.client.declared_topics import current_queues
from dledger_py.client.worker_consumer import is_redelivered, was_resent
from dledger_py.integrations.kombu import arguments as shared
from dledger_py.integrations.kombu import dead_letters, formats, work_queues
from dledger_py.integrations.kombu.bindings import StoredBinding
from dledger_py.integrations.kombu.formats import Payload
from dledger_py.integrations.kombu.process_state import ProcessState, process_state
from dledger_py.integrations.kombu.publisher import (
    PRIORITY_MAX,
    Declaration,
    Publisher,
    is_internal_exchange,
)
from dledger_py.integrations.kombu.settings import Settings
from dledger_py.integrations.kombu.temporary_queues import Binding, TemporaryQueue
from dledger_py.integrations.kombu.work_queues import WorkConsumer

if TYPE_CHECKING:
    from dledger_py.integrations.kombu.celery_worker import PoolSlots

logger = logging.getLogger(__name__)

TEMPORARY_NOTE: Final = "The dledger transport may be able to do this later."
"""The note on an error that was caused by an outage. `failed_publishes` looks for it."""

GET_WAIT_S: Final = 1.0
"""How long `basic_get` waits for a work queue, because a pop cannot report that it is empty."""

_UNSUPPORTED_ARGUMENTS: Final = {
    "x-max-length": "set x-message-ttl to drop stale messages",
    "x-max-length-bytes": "set x-message-ttl to drop stale messages",
    "x-single-active-consumer": "run only one consumer",
    "x-delivery-limit": "set the consumer group's retryMaxTimes",
}
"""RabbitMQ's arguments that decide what becomes of a message, and what to do instead."""

_delivery_numbers: Final = count(1)


@contextmanager
def noting_outages() -> Iterator[None]:
    """Add the note to a temporary error. Each step of Kombu's `publish` needs this."""
    try:
        yield
    except ClientError as error:
        if error.retryable:
            error.add_note(TEMPORARY_NOTE)
        raise


@define(eq=False, kw_only=True)
class _Subscription:
    """One call of `basic_consume`."""

    queue: str
    source: WorkConsumer | TemporaryQueue
    no_ack: bool
    callback: Callable[[Any], object]


def _check_supported(queue: str, arguments: Mapping[str, Any]) -> None:
    for argument, remedy in _UNSUPPORTED_ARGUMENTS.items():
        if arguments.get(argument) is not None and arguments[argument] is not False:
            raise ValueError(
                f"the argument {argument} of queue {queue!r} is not supported; remove it, and "
                f"{remedy} instead"
            )


def _default_binding(name: str) -> StoredBinding:
    """Return the binding which says that a queue is not of the kind that its name suggests."""
    queue = name if formats.is_generated_name(name) else None
    return StoredBinding(exchange="", exchange_type="direct", key=name, queue=queue)


class Channel(virtual.Channel):
    """A channel. Messages may be settled from any thread."""

    do_restore = False  # The broker keeps unacknowledged messages.

    def __init__(self, connection: Any, **options: Any) -> None:
        super().__init__(connection, **options)
        self._settings: Settings = connection.settings
        self._declarations: dict[str, Declaration] = connection.declarations
        self._arrived: Event = connection.arrived
        self._pid = os.getpid()
        self.pool_slots: PoolSlots | None = None
        """A Celery worker sets this on the channel from which it receives tasks."""
        self.is_pool_busy = False
        self._publisher = Publisher(self, self._settings, self._declarations)
        self._subscriptions: dict[str, _Subscription] = {}
        self._getters: dict[str, WorkConsumer] = {}
        self._work_consumers: list[WorkConsumer] = []
        self._popped: dict[str, tuple[WorkConsumer, Message, str]] = {}
        self._pulled: dict[str, tuple[TemporaryQueue, Payload, str]] = {}

    @property
    def _process(self) -> ProcessState:
        return process_state(self._settings)

    def _topic(self, queue: str) -> str:
        return formats.queue_topic(self._settings.namespace, queue)

    # --- declaring -------------------------------------------------------------------------------

    def prepare_queue_arguments(self, arguments: Mapping[str, Any], **options: Any) -> Any:
        """Convert options such as `max_priority` to queue arguments."""
        return to_rabbitmq_queue_arguments(arguments, **options)

    @noting_outages()
    def exchange_declare(self, exchange: str | None = None, *others: Any, **options: Any) -> None:
        """Declare an exchange."""
        super().exchange_declare(exchange, *others, **options)
        alternate = (options.get("arguments") or {}).get("alternate-exchange")
        if exchange and alternate is not None and not options.get("passive"):
            shared.share_alternate(self._process.bindings, exchange, alternate)

    @noting_outages()
    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        """Declare a queue. Only a passive declaration counts its messages."""
        name = queue or f"amq.gen-{uuid()}"
        if passive:
            return super().queue_declare(name, passive=True)
        arguments = options.get("arguments") or {}
        auto_delete, expires_ms = bool(options.get("auto_delete")), arguments.get("x-expires")
        is_generated = formats.is_generated_name(name)
        is_internal = name.endswith(".pidbox") or name.startswith("celeryev.")
        is_temporary = options.get("exclusive") or (auto_delete and is_generated) or is_internal
        rule = shared.parse_rule(name, arguments)
        ttl_ms = None
        if not is_internal:  # Celery's TTL for events is so short that it would need exact clocks.
            ttl_ms = rule.ttl_ms if rule else shared.parse_ttl(name, arguments)
            _check_supported(name, arguments)
        if is_temporary:
            temporary = self._process.declare(name, expires_ms and expires_ms / 1000)
            temporary.dead_letter_rule = rule or temporary.dead_letter_rule
            temporary.ttl_ms = temporary.ttl_ms if ttl_ms is None else ttl_ms
            if is_generated:
                temporary.bind(self._binding("", name))
            elif not is_internal:
                self._bind_to_default_exchange(temporary, name)
        else:
            declaration = Declaration(
                auto_delete=auto_delete,
                max_priority=arguments.get("x-max-priority"),
                dead_letter_rule=rule,
                ttl_ms=ttl_ms,
            )
            self._declare_work_queue(name, declaration)
        return queue_declare_ok_t(name, 0, 0)

    def _bind_to_default_exchange(self, temporary: TemporaryQueue, name: str) -> None:
        try:
            temporary.bind(self._binding("", name))
        except ClientError as error:  # A queue that uses only other exchanges needs no such topic.
            logger.warning("other processes cannot send to queue %r by its name: %s", name, error)
        self._process.bindings.bind(_default_binding(name))

    def _declare_work_queue(self, queue: str, declaration: Declaration) -> None:
        max_priority, rule = declaration.max_priority, declaration.dead_letter_rule
        is_valid = isinstance(max_priority, int) and 0 <= max_priority <= PRIORITY_MAX
        if max_priority is not None and not is_valid:
            raise ValueError(
                f"the maximum priority of queue {queue!r} must be an integer from 0 to"
                f" {PRIORITY_MAX}, got {max_priority!r}"
            )
        if formats.is_generated_name(queue):
            self._process.bindings.bind(_default_binding(queue))
        elif queue not in self._declarations:  # An exclusive queue may have had this name.
            self._unbind_from_default_exchange(queue)
        self._declarations[queue] = declaration
        shared.share_queue(
            self._process.bindings,
            queue,
            rule,
            max_priority=max_priority,
            ttl_ms=declaration.ttl_ms,
        )
        if not declaration.auto_delete:  # Otherwise it may become temporary, and needs no topic.
            self._publisher.prepare_topic(queue)

    def _unbind_from_default_exchange(self, name: str) -> None:
        if (stored := self._process.bindings.default_binding(name)) is not None:
            self._process.bindings.unbind(lambda binding: binding == stored)

    @noting_outages()
    def queue_bind(
        self,
        queue: str,
        exchange: str | None = None,
        routing_key: str = "",
        arguments: Any = None,
        **options: Any,
    ) -> None:
        """Bind a queue. An auto-delete queue that is bound to a fanout becomes temporary."""
        exchange = exchange or "amq.direct"
        binding = self._binding(exchange, routing_key)
        declaration = self._declarations.get(queue)
        if binding.exchange_type == "fanout" and declaration and declaration.auto_delete:
            del self._declarations[queue]
            converted = self._process.declare(queue, None)
            converted.dead_letter_rule = declaration.dead_letter_rule
            converted.ttl_ms = declaration.ttl_ms
        if (temporary := self._process.temporary_queue(queue)) is not None:
            temporary.bind(binding)
            stored = StoredBinding(exchange=exchange, exchange_type=binding.exchange_type)
        else:
            super().queue_bind(queue, exchange, routing_key, arguments, **options)
            stored = self._stored_binding(queue, exchange, routing_key)
        if not is_internal_exchange(exchange):
            self._process.bindings.bind(stored)

    def queue_unbind(
        self,
        queue: str,
        exchange: str | None = None,
        routing_key: str = "",
        arguments: Any = None,
        **options: Any,
    ) -> None:
        """Remove a binding."""
        exchange = exchange or "amq.direct"
        if (temporary := self._process.temporary_queue(queue)) is not None:
            temporary.unbind(self._binding(exchange, routing_key))
        else:
            super().queue_unbind(queue, exchange, routing_key, arguments, **options)
            removed = self._stored_binding(queue, exchange, routing_key)
            self._process.bindings.unbind(lambda binding: binding == removed)

    def exchange_delete(self, exchange: str, if_unused: bool = False, nowait: bool = False) -> None:
        """Remove an exchange's bindings. Its queues and their messages are kept."""
        if if_unused and self._process.bindings.current(exchange):
            return
        self._process.bindings.unbind(lambda binding: shared.belongs_to(binding, exchange))
        for queue, bound_exchange, key in list(self.state.bindings):
            if bound_exchange == exchange:
                self.state.binding_delete(queue, exchange, key)
        self.state.exchanges.pop(exchange, None)

    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **options: Any
    ) -> None:
        """Delete a temporary queue, or unbind and purge a work queue. Its topic is kept."""
        if if_empty and self._size(queue):
            return
        if self._process.temporary_queue(queue) is not None:
            self._process.delete(queue)
            if not formats.is_generated_name(queue):
                self._unbind_from_default_exchange(queue)
        elif not if_unused:  # Other processes may be using the queue.
            self._process.bindings.unbind(lambda binding: binding.queue == queue)
            for exchange, key, arguments in list(self.state.queue_bindings(queue)):
                super().queue_unbind(queue, exchange, key, arguments)
            self.connection.client.declared_entities.clear()  # A new declaration binds it again.
            self._purge(queue)

    def after_reply_message_received(self, queue: str) -> None:
        """Delete the reply queue of a control command."""
        self._process.delete(queue)

    def _binding(self, exchange: str, routing_key: str | None) -> Binding:
        return Binding(
            topic=formats.exchange_topic(self._settings.namespace, exchange),
            exchange_type=self.typeof(exchange).type,
            key=routing_key or "",
        )

    def _stored_binding(self, queue: str, exchange: str, routing_key: str | None) -> StoredBinding:
        return StoredBinding(
            exchange=exchange,
            exchange_type=self.typeof(exchange).type,
            key=routing_key or "",
            queue=queue,
            max_priority=self._publisher.max_priority(queue),
        )

    def _has_queue(self, queue: str, **_options: Any) -> bool:
        if queue in self._declarations or self._process.temporary_queue(queue) is not None:
            return True
        try:
            return bool(current_queues(self._process.client, self._topic(queue)))
        except NoRoute:
            return False

    def _size(self, queue: str) -> int:
        if (temporary := self._process.temporary_queue(queue)) is not None:
            return temporary.fetch()
        return work_queues.backlog(self._process.client, self._topic(queue))

    def _purge(self, queue: str) -> int:
        if (temporary := self._process.temporary_queue(queue)) is not None:
            return temporary.purge()
        return work_queues.purge(self._settings, self._process.client, self._topic(queue))

    # --- publishing ------------------------------------------------------------------------------

    @noting_outages()
    def basic_publish(
        self, message: Payload, exchange: str | None, routing_key: str | None, **options: Any
    ) -> None:
        """Store a message durably, except that a worker's reports are sent in the background.

        **Raises** ChannelError if a task matches no queue, and ValueError if another message is
        `mandatory`.
        """
        if options.get("mandatory") and not formats.is_task(message):
            raise ValueError(
                "mandatory=True is supported only for tasks; remove it, and give the exchange an "
                "alternate-exchange to keep the messages that match no queue"
            )
        self._publisher.publish(message, exchange or "", routing_key or "")

    # --- consuming -------------------------------------------------------------------------------

    def basic_consume(
        self,
        queue: str,
        no_ack: bool,
        callback: Callable[[Any], object],
        consumer_tag: str,
        **_options: Any,
    ) -> None:
        """Start receiving in the background. `drain_events` calls *callback*."""
        self.connection.recover_from_fork()
        self.basic_cancel(consumer_tag)
        is_known = queue in self._declarations or self._process.temporary_queue(queue)
        if formats.is_generated_name(queue) and not is_known:
            # `rpc://` does not declare its queue here, and does not acknowledge its results.
            is_reply = no_ack and self._process.bindings.default_binding(queue) is None
            self.queue_declare(queue, auto_delete=is_reply)
        temporary = self._process.temporary_queue(queue)
        if temporary is not None:
            temporary.listen(self._arrived)
        self._process.bindings.keep_stored()
        self._subscriptions[consumer_tag] = _Subscription(
            queue=queue,
            source=temporary or self._getters.pop(queue, None) or self._open_consumer(queue),
            no_ack=no_ack,
            callback=callback,
        )

    def basic_cancel(self, consumer_tag: str) -> None:
        """Stop receiving. Messages that were already delivered can still be settled."""
        subscription = self._subscriptions.pop(consumer_tag, None)
        if subscription is None or self._pid != os.getpid():
            return
        if isinstance(subscription.source, TemporaryQueue):
            subscription.source.stop_listening(self._arrived)
        else:
            subscription.source.stop()
            self._close_finished_consumers()

    def basic_get(self, queue: str, no_ack: bool = False, **_options: Any) -> Any:
        """Return the next message of a queue, or None."""
        self.connection.recover_from_fork()
        if (temporary := self._process.temporary_queue(queue)) is not None:
            if (message := self._take(queue, temporary, no_ack)) is None and temporary.fetch():
                message = self._take(queue, temporary, no_ack)
            return message
        if queue not in self._getters:
            self._getters[queue] = self._open_consumer(queue)
        consumer = self._getters[queue]
        return self.connection.wait_for(lambda: self._take(queue, consumer, no_ack), GET_WAIT_S)

    def deliver_one(self) -> bool:
        """Pass one message to its callback, and return whether there was one."""
        self._close_finished_consumers()
        self.is_pool_busy = self.pool_slots is not None and not self.pool_slots.has_free_slot()
        if self.is_pool_busy:
            return False
        for tag, subscription in list(self._subscriptions.items()):
            if not subscription.no_ack and not self.qos.can_consume():
                continue
            message = self._take(subscription.queue, subscription.source, subscription.no_ack)
            if message is not None:
                if self._subscriptions.pop(tag, None):  # The other queues go first next time.
                    self._subscriptions[tag] = subscription
                for consumer in self._work_consumers:
                    consumer.pause()
                subscription.callback(message)
                return True
        return False

    def recover_from_fork(self, arrived: Event) -> None:
        """Leave everything to the parent process, but continue to read `rpc://` results."""
        inherited, self._subscriptions = self._subscriptions, {}
        self._pid, self._arrived, self.pool_slots = os.getpid(), arrived, None
        self._getters, self._work_consumers, self._popped, self._pulled = {}, [], {}, {}
        for tag, old in inherited.items():
            if isinstance(old.source, TemporaryQueue) and formats.is_generated_name(old.queue):
                self.basic_consume(old.queue, old.no_ack, old.callback, tag)

    def _open_consumer(self, queue: str) -> WorkConsumer:
        topic = self._publisher.prepare_topic(queue)
        consumer = WorkConsumer(self._settings, topic, self.qos.prefetch_count, self._arrived)
        self._work_consumers.append(consumer)
        return consumer

    def _close_finished_consumers(self) -> None:
        for consumer in [consumer for consumer in self._work_consumers if consumer.is_finished]:
            self._work_consumers.remove(consumer)
            consumer.close()

    def _take(self, queue: str, source: WorkConsumer | TemporaryQueue, no_ack: bool) -> Any:
        """Return the next message of *source* as a Kombu message, or None."""
        if isinstance(source, TemporaryQueue):
            while (payload := source.take()) is not None:
                if formats.is_expired(payload) or formats.is_stale(payload):
                    self._drop_pulled(queue, payload, dead_letters.EXPIRED)
                elif (message := self._as_message(payload)) is not None:
                    self._pulled[message.delivery_tag] = (source, payload, queue)
                    return self._record_delivery(message, no_ack)
            return None
        while (taken := source.take(self.qos.prefetch_count)) is not None:
            popped, payload = taken
            is_stale = formats.is_stale(payload) and not was_resent(popped)
            if is_stale or formats.is_expired(payload) or dead_letters.is_due(payload):
                self._expire(queue, source, popped, payload)
                continue
            self._publisher.recall(dead_letters.recall_handles(payload))
            payload["properties"]["delivery_info"]["redelivered"] = is_redelivered(popped)
            if (message := self._as_message(payload)) is not None:
                self._popped[message.delivery_tag] = (source, popped, queue)
                return self._record_delivery(message, no_ack)
            source.reject(popped, "the body of the Kombu message has an invalid encoding")
        return None

    def _as_message(self, payload: Payload) -> Any:
        # A message can be delivered twice, so the tag that its publisher chose is not unique.
        payload["properties"]["delivery_tag"] = str(next(_delivery_numbers))
        try:
            return self.Message(payload, channel=self)
        except AttributeError, TypeError, ValueError:
            return None

    def _record_delivery(self, message: Any, no_ack: bool) -> Any:
        self.qos.append(message, message.delivery_tag)
        if no_ack:
            self.basic_ack(message.delivery_tag)
        return message

    # --- settling --------------------------------------------------------------------------------

    def is_popped(self, delivery_tag: str) -> bool:
        """Check whether a delivery came from a work queue and is still unsettled."""
        return delivery_tag in self._popped

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        """Acknowledge a message, and with *multiple* also all earlier ones."""
        tags = [delivery_tag]
        for unsettled in (list(self._popped), list(self._pulled)) if multiple else ():
            if delivery_tag in unsettled:
                tags = unsettled[: unsettled.index(delivery_tag) + 1]
        for tag in tags:
            if (popped := self._popped.pop(tag, None)) is not None:
                popped[0].ack(popped[1])
            self._end_delivery(tag)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """Return a message to its queue, or make it a dead letter."""
        if (popped := self._popped.pop(delivery_tag, None)) is not None:
            if requeue:
                popped[0].requeue(popped[1])
            else:
                self._reject(*popped, "the Celery worker or Kombu consumer rejected it")
        elif (pulled := self._pulled.get(delivery_tag)) is not None:
            if requeue:
                pulled[0].put_back(pulled[1])
            else:
                self._drop_pulled(pulled[2], pulled[1], dead_letters.REJECTED)
        self._end_delivery(delivery_tag)

    def settle_unknown_task(self, delivery_tag: str) -> bool:
        """Return a task for another worker, or return False if Celery should report its failure."""
        if (popped := self._popped.pop(delivery_tag, None)) is None:
            return False  # A broadcast is meant for this worker.
        self._end_delivery(delivery_tag)
        reason = "the Celery worker has not registered the task"
        if not (is_postponed := popped[0].postpone(popped[1], reason)):
            self._reject(*popped, reason)
        return is_postponed

    def _reject(self, consumer: WorkConsumer, message: Message, queue: str, reason: str) -> None:
        self._process.arguments.refresh(queue)
        if (exchange := self._publisher.dead_letter_exchange(queue)) is not None:
            exchange.settle(consumer, message, dead_letters.REJECTED)
        else:
            consumer.reject(message, reason)

    def _expire(
        self, queue: str, consumer: WorkConsumer, message: Message, payload: Payload
    ) -> None:
        if dead_letters.has_copy(message, payload):
            consumer.ack(message)
            return
        is_current = self._process.arguments.refresh(queue)
        if (exchange := self._publisher.dead_letter_exchange(queue)) is not None:
            exchange.settle(consumer, message, dead_letters.EXPIRED)
        elif not is_current or dead_letters.has_expiry(payload):
            consumer.reject(message, "it has expired, and its dead-letter exchange is unknown")
        else:
            consumer.ack(message)

    def _drop_pulled(self, queue: str, payload: Payload, reason: str) -> None:
        """Pass a temporary queue's message to its dead-letter exchange, if it has one."""
        if (exchange := self._publisher.dead_letter_exchange(queue)) is not None:
            exchange.publish_or_warn(payload, reason)

    def basic_recover(self, requeue: bool = False) -> None:
        """Deliver all unsettled messages again."""
        for tag in [*self._popped, *reversed(self._pulled)]:
            self.basic_reject(tag, requeue=True)

    def _end_delivery(self, tag: str) -> None:
        self._pulled.pop(tag, None)
        self.qos.ack(tag)
        self._arrived.set()  # The prefetch limit may allow another delivery.

    def close(self) -> None:
        """Return unsettled messages. In a forked child, they are left to the parent."""
        consumers, self._work_consumers = self._work_consumers, []
        for tag in list(self._subscriptions):
            self.basic_cancel(tag)
        if self._pid == os.getpid():
            for consumer in consumers:
                consumer.close()
            while self._pulled:
                queue, payload, _ = self._pulled.popitem()[1]
                queue.put_back(payload)
        if self._publisher.has_recalled:
            self._process.recalls.flush(self._settings.timeout_s)
        if self._publisher.has_reported:
            self._process.flush()
        self._popped.clear()
        super().close()
