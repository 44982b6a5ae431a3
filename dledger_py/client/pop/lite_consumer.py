"""The `LiteConsumer`, which pops messages from the lite topics that it subscribes to.

    async with mq.lite_consumer("gateway", "Sessions") as messages:
        await messages.subscribe("session-17")
        async for message in messages:
            async with message.ack_on_success():
                ...

A lite consumer is a keyed `PopConsumer` with a different pop request and a set of subscriptions.

Invariant: Once a subscription has ended, no further message of that lite topic is delivered. A
message that the application already has can still be acknowledged.

See also: `lite_subscriptions`.
"""

from collections.abc import AsyncIterator, Callable, Container, Sequence
from contextlib import asynccontextmanager

import anyio
from attrs import asdict

from dledger_py.client.deadlines import within
from dledger_py.client.errors import ClientError, ConsumerFailed, Indefinite
from dledger_py.client.pop.consumer import CLOSE_TIMEOUT_S, PopConsumer
from dledger_py.client.pop.handles import PoppedMessage, parse_lite_messages
from dledger_py.client.pop.lite_subscriptions import (
    LiteFrom,
    LiteSubscriptions,
    checked_names,
    lite_refusal,
)
from dledger_py.client.pop.options import PopOptions
from dledger_py.client.pop.sequence import SequenceFields
from dledger_py.client.queues import Queue
from dledger_py.client.services import Services
from dledger_py.client.subscriptions import Subscription
from dledger_py.client.telemetry.metrics import ClientMetrics
from dledger_py.client.transport.connection import Reply
from dledger_py.client.transport.tasks import Starter, open_tasks
from dledger_py.remoting.commands.lite import PopLiteMessage
from dledger_py.remoting.commands.pop import PopReply
from dledger_py.remoting.wire.schema import Request


class LiteConsumer(PopConsumer):
    """An async iterator over the messages of lite topics, created by `Client.lite_consumer`.

    Any number of tasks may iterate over it and change its subscriptions.

    :meta private-constructor:
    """

    def __init__(
        self,
        services: Services,
        tasks: Starter,
        group: str,
        parent: str,
        options: PopOptions,
        *,
        now_s: Callable[[], float],
        metrics: ClientMetrics | None = None,
    ) -> None:
        subscriptions = {parent: Subscription(topic=parent, expression="*", tags=frozenset())}
        super().__init__(
            services, tasks, group, subscriptions, now_s=now_s, metrics=metrics, **asdict(options)
        )
        self._lite_topics = LiteSubscriptions(
            services=services, group=group, parent=parent, release=self._release_lite_topics
        )
        self._is_unsubscribed = False

    @property
    def subscriptions(self) -> frozenset[str]:
        """The names of the lite topics that this consumer currently subscribes to.

        In an exclusive consumer group, a name disappears when another client subscribes to it.
        """
        return frozenset(self._lite_topics.names)

    async def subscribe(self, name: str, *more_names: str, from_: LiteFrom = None) -> None:
        """Subscribe to one or more lite topics, which need not exist yet.

        By default, the consumer group continues after its last acknowledged message, or starts at
        the first stored message. *from_* moves the whole group to the `"first"` message, or past
        the `"last"` one. That is refused for a lite topic that this consumer already subscribes to.

        **Raises** ConsumerFailed if the group is not bound to the parent topic, NoRoute if the
        parent does not exist, and ResponseError with code 2018 if a subscription quota is exceeded.
        After any error, the consumer's subscriptions are unchanged.
        """
        with within(self._services.timeout_s, "subscribe()"):
            await self._lite_topics.add(checked_names((name, *more_names)), from_)

    async def unsubscribe(self, name: str, *more_names: str) -> None:
        """Stop receiving from these lite topics, and return their undelivered messages.

        Names without a subscription are ignored.

        **Raises** ClientError if a broker group did not confirm the change. Delivery stops anyway,
        and the consumer repeats the change in the background.
        """
        with within(self._services.timeout_s, "unsubscribe()"):
            await self._lite_topics.remove(checked_names((name, *more_names)))

    async def _close(self) -> None:
        """Unsubscribe from all lite topics, return undelivered messages, and leave the group."""
        self.stop()
        try:
            with anyio.CancelScope(shield=True):
                with anyio.move_on_after(CLOSE_TIMEOUT_S / 2):
                    await self._outcomes.wait_reported()
                # A wildcard group cannot unsubscribe.
                was_subscribed = bool(self._lite_topics.names)
                self._is_unsubscribed = await self._lite_topics.close() and was_subscribed
        finally:
            await super()._close()

    def _may_pop_again(self) -> bool:
        return not self._is_unsubscribed and super()._may_pop_again()

    def _shareable(self) -> Sequence[PoppedMessage]:
        return ()  # An idle consumer may not subscribe to the same lite topics.

    def _release_lite_topics(self, names: Container[str]) -> None:
        self._outcomes.release(self._prefetch.remove_lite_topics(names))

    def _start_polling(self, queue: Queue, subscription: Subscription) -> None:
        self._lite_topics.request_refresh()  # The broker group may be new.
        super()._start_polling(queue, subscription)

    def _request(
        self, subscription: Subscription, count: int, identity: SequenceFields, born_ms: int
    ) -> Request[PopReply]:
        return PopLiteMessage(
            client_id=self._services.membership.client_id,
            consumer_group=self.group,
            topic=subscription.topic,
            max_msg_num=count,
            invisible_time=self._prefetch.lease_ms,
            poll_time=int(self._poll_s * 1000),
            born_time=born_ms,
            hold_time=int(self._hold_s * 1000),
            **identity,
        )

    def _parse(self, queue: Queue, reply: Reply[PopReply]) -> list[PoppedMessage]:
        return parse_lite_messages(queue, reply, self)

    def _accept(self, subscription: Subscription, popped_messages: Sequence[PoppedMessage]) -> None:
        wanted_messages = []
        for popped in popped_messages:
            if self._lite_topics.was_dropped(popped.order_key.lite_topic):
                self._outcomes.release([popped])
            else:
                wanted_messages.append(popped)
        super()._accept(subscription, wanted_messages)

    def _fatal_error(self, subscription: Subscription, error: ClientError) -> ConsumerFailed | None:
        if isinstance(error, Indefinite):  # An eviction may have been lost with the connection.
            self._lite_topics.request_refresh()
        refusal = lite_refusal(self.group, subscription.topic, error)
        return refusal or super()._fatal_error(subscription, error)


@asynccontextmanager
async def open_lite_consumer(
    services: Services,
    group: str,
    parent: str,
    names: Sequence[str],
    options: PopOptions,
    *,
    now_s: Callable[[], float],
    metrics: ClientMetrics | None = None,
) -> AsyncIterator[LiteConsumer]:
    """Run a lite consumer in *group* for the duration of the block."""
    async with open_tasks() as tasks:
        consumer = LiteConsumer(
            services, tasks, group, parent, options, now_s=now_s, metrics=metrics
        )
        lite_topics = consumer._lite_topics
        async with consumer._in_group(lite_topics.evict):
            with within(services.timeout_s, "lite_consumer()"):
                if names:
                    await lite_topics.add(names, None)
                # This checks the group's binding, and removes the subscriptions of an earlier
                # process with the same client id.
                await lite_topics.refresh()
            tasks.start_soon(lite_topics.run, name=f"{group} lite subscriptions")
            tasks.start_soon(consumer._run, name=f"{group} pops")
            yield consumer
