"""The pop consumer of the Kombu transport, whose thread takes messages without the event loop.

Waking the event loop for each message would cost as much as all of Celery's work for a task. The
loop therefore *offers* its prefetched messages in a queue, from which the thread *claims* them, and
the loop *collects* the claims and acknowledgements when it next runs. This is not a public API.

Invariants:

* An offered message remains prefetched, so it is renewed, shared and returned like any other. The
  loop withdraws its offers before it removes a prefetched message, so none has two owners.
* The claimed and the offered messages are the first ready ones, in that order.
* Only a fresh message is claimed. The loop delivers any other, because it may need a renewal.
* The threads share no lock, because Celery settles messages in signal handlers.

See also: docs/decisions/prefetch-limit.md.
"""

from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from functools import partial
from itertools import takewhile
from typing import Final

import anyio
from attrs import asdict

from dledger_py.client import sync
from dledger_py.client.arguments import checked_group, checked_integer
from dledger_py.client.messages import Message
from dledger_py.client.pop.consumer import PopConsumer
from dledger_py.client.pop.handles import PoppedMessage
from dledger_py.client.pop.options import PopOptions, pop_options
from dledger_py.client.pop.splits import POP_BATCH_SIZE
from dledger_py.client.subscriptions import parse_subscriptions
from dledger_py.client.transport.tasks import Starter, open_tasks

COLLECT_S_MAX: Final = 0.02
"""How long the acknowledgement of a quick task may wait for others before the loop collects it."""


class ThreadConsumer(PopConsumer):
    """An unordered consumer for a thread that has an event loop of its own, or none.

    *on_ready* is called in the event loop when a `take` that has returned None may succeed.
    """

    def __init__(
        self,
        client: sync.Client,
        tasks: Starter,
        group: str,
        topic: str,
        options: PopOptions,
        *,
        acks_late: bool,
        on_ready: Callable[[], None],
    ) -> None:
        super().__init__(
            client._client._services,
            tasks,
            checked_group(group),
            parse_subscriptions({topic: "*"}),
            now_s=client._client._now_s,
            **asdict(options),
        )
        self._thread, self._tasks, self._on_ready = client._thread, tasks, on_ready
        self._acks_late = self._outcomes.acknowledger.may_hold = acks_late
        self._offers: deque[PoppedMessage] = deque()
        self._offered_count = 0
        """The number of offers, including those whose claims have not been collected."""
        self._acknowledged: deque[Message] = deque()
        self._is_wanted = self._has_timer = False

    # --- in another thread -----------------------------------------------------------------------

    def take(self) -> Message | None:
        """Return the next message, or else return None and ask for one.

        **Raises** ClientError if the consumer has failed.
        """
        self._thread.check()
        self._is_wanted = True  # This precedes the checks, and `_notify` does the opposite.
        message = self._claim()
        if message is None and (self._failure or (self._has_unclaimed() and self._is_ready())):
            message = self.call(self.receive_nowait)
        if message is not None:
            self._is_wanted = False
        elif self._prefetch.is_limited:
            self._thread.call_soon(self._notify)  # The consumer pops only on demand.
        return message

    def pause(self) -> None:
        """Stop asking for a message until the next `take`."""
        self._is_wanted = False

    def acknowledge(self, message: Message) -> None:
        """Acknowledge *message*. While quick tasks are far from the next pop, the loop sleeps."""
        self._thread.check()
        self._acknowledged.append(message)
        if not self._acks_late or len(self._offers) <= self._concurrency:
            self._thread.call_soon(self._collect)
        elif not self._has_timer:
            self._has_timer = True
            self._thread.call_soon(partial(self._tasks.start_soon, self._collect_later))

    def call[**P, T](self, function: Callable[P, T], *arguments: P.args, **options: P.kwargs) -> T:
        """Call a plain method of this consumer or of one of its messages in the event loop."""

        def collect_and_call() -> T:
            self._collect()
            return function(*arguments, **options)

        result: T = self._thread.call(collect_and_call)
        return result

    def stop_soon(self) -> None:
        """Like `stop`. This does not block, so it is safe in a signal handler."""
        self._thread.call_soon(self.stop)

    def _claim(self) -> Message | None:
        with suppress(IndexError):  # There is no offer, or the loop has just withdrawn it.
            if self._failure is None and self._is_fresh(self._offers[0]):
                return self._offers.popleft().message
        return None

    def _has_unclaimed(self) -> bool:
        return self._prefetch.ready_count > self._offered_count - len(self._offers)

    # --- in the event loop -----------------------------------------------------------------------

    def set_concurrency(self, concurrency: int) -> None:
        """Change the limit on unsettled messages. The prefetch window keeps its initial limit."""
        self._concurrency = checked_integer("concurrency", concurrency, 1)
        self._notify()

    def stop(self) -> None:
        self._stopping = True
        self._withdraw()
        self._collect()
        super().stop()

    def _notify(self) -> None:
        self._record_claims()
        super()._notify()
        if not self._is_ready():
            return
        if not self._stopping:
            for popped in takewhile(self._is_fresh, self._prefetch.ready(self._offered_count)):
                self._offered_count += 1
                self._offers.append(popped)
        if self._is_wanted:
            self._is_wanted = False
            self._on_ready()

    def _is_fresh(self, popped: PoppedMessage) -> bool:
        return self._prefetch.is_fresh(popped, self._now(), self._advanced_to_ms())

    def _collect(self) -> None:
        count = len(self._acknowledged)  # A later acknowledgement may belong to a later claim.
        self._record_claims()
        for _ in range(count):
            self._acknowledged.popleft().ack()

    def _record_claims(self) -> None:
        while self._offered_count > len(self._offers):
            self._offered_count -= 1
            self._start_delivery(self._prefetch.take_first(self._now()))

    async def _collect_later(self) -> None:
        await anyio.sleep(COLLECT_S_MAX)
        self._has_timer = False
        self._collect()

    def _withdraw(self) -> None:
        """Withdraw the offers until the next `_notify`, and record the claims."""
        with suppress(IndexError):
            while self._offers.pop():
                self._offered_count -= 1
        self._record_claims()

    def _next_message(self) -> Message | None:
        self._withdraw()
        return super()._next_message()

    def _shareable(self) -> Sequence[PoppedMessage]:
        self._record_claims()
        return super()._shareable()

    def _surrender(self, ready: Sequence[PoppedMessage]) -> None:
        self._withdraw()
        super()._surrender([popped for popped in ready if popped in self._prefetch])
        self._notify()

    def _check_prefetched(self) -> None:
        self._withdraw()
        super()._check_prefetched()
        self._notify()

    def _count_receivers(self) -> int:
        return int(self._is_wanted)

    def _ahead_max(self) -> int:
        """Let quick tasks fill a whole pop, unless a crash could then repeat early ones."""
        return max(self._concurrency, POP_BATCH_SIZE if self._acks_late else 0)


def open_thread_consumer(
    client: sync.Client,
    group: str,
    topic: str,
    *,
    concurrency: int,
    invisible_s: float,
    acks_late: bool,
    on_ready: Callable[[], None],
) -> AbstractContextManager[ThreadConsumer]:
    """Return a context manager that runs a consumer for tasks of any duration."""
    options = pop_options(concurrency=concurrency, invisible_s=invisible_s, ordered=False)

    @asynccontextmanager
    async def open_in_loop() -> AsyncIterator[ThreadConsumer]:
        async with open_tasks() as tasks:
            consumer = ThreadConsumer(
                client, tasks, group, topic, options, acks_late=acks_late, on_ready=on_ready
            )
            async with consumer._popping(tasks):
                if consumer._failure is not None:
                    raise consumer._failure
                yield consumer

    return client._thread.open(open_in_loop())
