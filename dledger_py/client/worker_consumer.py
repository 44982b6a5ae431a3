"""The pop consumer of `dledger_py.worker`. It is not part of the public API."""

import math
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from typing import Final, Literal

import anyio
from attrs import asdict, evolve

from dledger_py.client.arguments import checked_group
from dledger_py.client.client import Client
from dledger_py.client.consume.queue_reader import find_offset
from dledger_py.client.errors import ClientError
from dledger_py.client.failures import FailureReport
from dledger_py.client.messages import Message, Received
from dledger_py.client.pop.consumer import RELEASE_DELAY_S, PopConsumer
from dledger_py.client.pop.handles import PoppedMessage
from dledger_py.client.pop.leases import HOLD_S_MAX as HOLD_S_MAX
from dledger_py.client.pop.options import PopOptions, pop_options
from dledger_py.client.pop.postponements import postpone_popped, release_postponed
from dledger_py.client.pop.suspects import deaths_of
from dledger_py.client.produce.queue_choice import by_key
from dledger_py.client.subscriptions import Selection, Subscription, parse_subscriptions
from dledger_py.client.transport.tasks import Starter, open_tasks
from dledger_py.remoting.commands.job_owners import JobOwner as JobOwner
from dledger_py.remoting.commands.pop import ALONE_DEATHS, SUSPECT_DEATHS
from dledger_py.remoting.wire.properties import (
    FIRST_POP_TIME,
    IDEMPOTENCY_KEY,
    RESEND_KEYS,
    TIMER_DEQUEUE_MS,
    TIMER_OUT_MS,
)

ROUTE_TIMEOUT_S: Final = 0.5
"""How long silent name servers delay a tick. This is less than the shortest interval of a job."""

SLOT_SHARE_INTERVAL_S: Final = 1.0
"""How long a message waits for its handler before it is offered to the group's other workers.

This is longer than for a prefetched message, because a worker that pops for one of its handlers may
have no free slot for this one.
"""


class WorkerConsumer(PopConsumer):
    """A `PopConsumer` with the additional operations that a worker needs."""

    def __init__(
        self,
        client: Client,
        tasks: Starter,
        group: str,
        subscriptions: Mapping[str, Subscription],
        options: PopOptions,
        hold_s: float,
    ) -> None:
        super().__init__(
            client._services,
            tasks,
            checked_group(group),
            subscriptions,
            now_s=client._now_s,
            metrics=client._metrics,
            hold_s=hold_s,
            **asdict(options),
        )
        self.amend: Callable[[Message, FailureReport], FailureReport] | None = None
        """Adds the settings of the message's handler to the report of a failure."""
        self.on_released: Callable[[Message], None] | None = None
        """Is called when a message that was delivered to the worker is released."""
        self._slot_waits: dict[PoppedMessage, anyio.CancelScope] = {}
        self._slot_sharer = evolve(
            self._sharer,
            interval_s=SLOT_SHARE_INTERVAL_S,
            waiting=lambda: list(self._slot_waits),
            release=self._release_waiting,
        )

    def _release(
        self, message: Received, after_s: float = RELEASE_DELAY_S, reason: str | None = None
    ) -> None:
        popped = self._in_progress.get(id(message))
        if self.on_released and popped and not popped.has_other_tag:
            self.on_released(popped.message)
        super()._release(message, after_s, reason)

    def _fail(self, message: Received, report: FailureReport) -> None:
        popped = self._in_progress.get(id(message))
        if self.amend and popped and not popped.has_other_tag:
            report = self.amend(popped.message, report)
        super()._fail(message, report)

    async def acquire_or_release(self, message: Message, slots: anyio.Semaphore) -> bool:
        """Acquire a slot for *message*, or return False if it was released to an idle worker."""
        try:
            slots.acquire_nowait()
        except anyio.WouldBlock:
            return await self._wait_for_slot(self._in_progress[id(message)], slots)
        return True

    async def _wait_for_slot(self, popped: PoppedMessage, slots: anyio.Semaphore) -> bool:
        with anyio.CancelScope() as wait:
            self._slot_waits[popped] = wait
            self._slot_sharer.watch()
            try:
                await slots.acquire()
            finally:
                self._slot_waits.pop(popped, None)
            if not wait.cancel_called:
                return True
            slots.release()  # The slot became free just as the message was released.
        return False

    def _release_waiting(self, messages: Sequence[PoppedMessage]) -> None:
        for popped in messages:
            self._slot_waits.pop(popped).cancel()
            self._release(popped.message, after_s=0.0)


@asynccontextmanager
async def open_worker_consumer(
    client: Client,
    group: str,
    subscriptions: Mapping[str, Selection],
    *,
    concurrency: int,
    from_: Literal["first", "last"],
    invisible_s: float,
    ordered: bool | None,
    hold_s: float,
    fair: bool = False,
    own_retries: Mapping[str, str] | None = None,
    job_owner: JobOwner | None = None,
) -> AsyncIterator[WorkerConsumer]:
    """Run a consumer whose leases survive a freeze of *hold_s*. See `Client.pop_consumer`."""
    options = pop_options(
        concurrency=concurrency,
        invisible_s=invisible_s,
        from_=from_,
        ordered=ordered,
        order_by="message_group" if ordered else "queue",
        fair=fair,
    )
    described = {
        topic: evolve(subscription, own_retries=(own_retries or {}).get(topic), job_owner=job_owner)
        for topic, subscription in parse_subscriptions(subscriptions).items()
    }
    async with open_tasks() as tasks:
        consumer = WorkerConsumer(client, tasks, group, described, options, hold_s)
        client._services.membership.on_job_refused[group] = consumer._abort
        async with consumer._popping(tasks):
            if consumer._failure is not None:
                raise consumer._failure
            yield consumer


def report_failure(message: Message, report: FailureReport) -> None:
    """Like `Message.nack`, for a popped message and a report that needs no amendment."""
    assert isinstance(message._source, PopConsumer)
    message._settle("reject" if report.attempts_max == 0 else "nack")
    PopConsumer._fail(message._source, message, report)


def acknowledge_unsettled(message: Message) -> None:
    """Like `Message.ack`, without a warning if the handler has chosen another outcome."""
    message._settle("ack")
    message._checked_source()._acknowledge(message)


def was_acknowledged(message: Message) -> bool:
    """Check whether the first outcome of *message* was an acknowledgement."""
    return message._first_outcome() == "ack"


def postpone(message: Received, reason: str) -> bool:
    """Release a task that this worker does not know, so that a newer worker can receive it.

    Return False if it has waited long enough. See docs/decisions/worker-consumers.md.
    """
    consumer = message._checked_source()
    assert isinstance(consumer, PopConsumer)
    popped = consumer._in_progress.get(id(message))
    if is_postponed := popped is None or postpone_popped(consumer, popped, reason):
        message._settle("release")
    return is_postponed


def postpone_on_request(message: Message, after_s: float, reason: str) -> None:
    """Redeliver *message* after *after_s* seconds, because its handler has raised `Postpone`."""
    assert isinstance(message._source, PopConsumer)
    message._settle("release")
    release_postponed(message._source, message, after_s, reason)


def is_ordered(message: Message) -> bool:
    """Check whether the later messages of its key wait for *message*, which is being handled."""
    consumer = message._source
    assert isinstance(consumer, WorkerConsumer)
    return consumer._in_progress[id(message)].is_ordered


def proven_deaths(message: Message) -> int:
    """Return how many consumers died with *message*, or 0 if none died while it held only this."""
    deaths = deaths_of(message)
    return deaths if deaths > ALONE_DEATHS else 0


def broker_time_s(message: Message) -> float:
    """Return the current time of the broker that delivered *message*, which is being handled."""
    consumer = message._source
    assert isinstance(consumer, WorkerConsumer)
    popped = consumer._in_progress[id(message)]
    return popped.since_ms / 1000 + anyio.current_time() - popped.since


def age_s(message: Message) -> float:
    """Return for how long, at least, the brokers have had *message* since it became due."""
    first_pop = message.properties.get(FIRST_POP_TIME, "")
    since_s = message.stored_at.timestamp()  # A retry has been stored again.
    if first_pop.isascii() and first_pop.isdecimal() and len(first_pop) < 20:
        since_s = min(since_s, int(first_pop) / 1000)
    return broker_time_s(message) - since_s


async def refresh_route(client: Client, topic: str) -> None:
    """Look up the route of *topic* again. The old one stays in use if no name server responds."""
    routes = client._services.routes
    with suppress(ClientError), anyio.move_on_after(ROUTE_TIMEOUT_S):
        await routes.refresh(topic, routes.get_cached(topic), publish=True)


async def was_sent(client: Client, topic: str, group: str, *, key: str, since: datetime) -> bool:
    """Check whether a periodic job's *topic* has a message with the idempotency key *key*.

    **Raises** ClientError if the queue of the message group *group* cannot be read.
    """
    route = await client._services.routes.get(topic)
    # The route omits the readable queues of a broker group that is down.
    own_queues = [by_key(route.key_queues, group)] if route.key_queues else []
    for queue in dict.fromkeys([*own_queues, *route.read_queues]):
        offset, end = await find_offset(client._services.requester, queue, topic, since), math.inf
        while offset < end:
            pulled = await client.pull(topic, queue.queue_id, offset, broker=queue.broker)
            if any(message.properties.get(IDEMPOTENCY_KEY) == key for message in pulled.messages):
                return True
            offset, end = pulled.next_offset, pulled.max_offset
    return False


def was_run_early(message: Received) -> bool:
    """Check whether an operator has delivered a delayed *message* before its time."""
    times = message.properties
    return int(times.get(TIMER_DEQUEUE_MS, 0)) < int(times.get(TIMER_OUT_MS, 0))


def is_redelivered(message: Received) -> bool:
    """Check whether a consumer has received *message* before, even if that was not an attempt."""
    return message.delivery_attempt > 1 or FIRST_POP_TIME in message.properties


def was_resent(message: Received) -> bool:
    """Check whether *message* is a dead letter that an operator has resent."""
    return RESEND_KEYS in message.properties


def is_suspect(message: Message) -> bool:
    """Check whether the broker may withhold other messages until *message* is finished."""
    return deaths_of(message) >= SUSPECT_DEATHS
