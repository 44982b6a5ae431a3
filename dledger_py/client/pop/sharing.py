"""Releases the messages that wait in this consumer while another consumer of the group is idle.

Invariants:

* A message is released only if the broker reports a waiting pop from another consumer. A consumer
  that is alone therefore keeps its messages, and their order.
* There are no timers and no requests while no message is waiting.

See also: docs/decisions/prefetch-limit.md.
"""

from collections.abc import Callable, Sequence

import anyio
from attrs import define, field

from dledger_py.client.errors import ClientError
from dledger_py.client.pop.handles import PoppedMessage
from dledger_py.client.queues import Queue
from dledger_py.client.transport import retry
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.client.transport.tasks import Starter
from dledger_py.remoting.commands.pop import ANY_QUEUE, PollingInfo

REFUSAL_PAUSE_S = 60.0
"""How long not to ask a broker again after a refusal."""


@define(eq=False, kw_only=True)
class Sharer:
    """Watches one set of waiting messages."""

    requester: QueueRequester
    tasks: Starter
    group: str
    interval_s: float
    """A message is offered once it has waited for a whole interval, and then once per interval."""
    waiting: Callable[[], Sequence[PoppedMessage]]
    release: Callable[[Sequence[PoppedMessage]], None]
    count_own_pops: Callable[[Queue], int]
    _is_watching: bool = field(default=False, init=False)
    _refused_until: dict[Queue, float] = field(factory=dict, init=False)

    def watch(self) -> None:
        """Note that a message may have started to wait."""
        if not self._is_watching and (waiting := self.waiting()):
            self._is_watching = True
            self.tasks.start_soon(self._watch, waiting)

    async def _watch(self, earlier: Sequence[PoppedMessage]) -> None:
        while earlier:
            await anyio.sleep(self.interval_s)
            by_queue: dict[Queue, list[PoppedMessage]] = {}
            for popped in self._still_waiting(earlier):
                queue = popped.message.queue
                by_queue.setdefault(Queue(queue.topic, queue.broker, 0), []).append(popped)
            async with anyio.create_task_group() as offers:
                for queue, messages in by_queue.items():
                    offers.start_soon(self._offer, queue, messages)
            earlier = self.waiting()
        self._is_watching = False

    def _still_waiting(self, messages: Sequence[PoppedMessage]) -> list[PoppedMessage]:
        waiting = set(self.waiting())
        return [popped for popped in messages if popped in waiting]

    async def _offer(self, queue: Queue, messages: Sequence[PoppedMessage]) -> None:
        if await self._has_idle_consumer(queue) and (messages := self._still_waiting(messages)):
            self.release(messages)

    async def _has_idle_consumer(self, queue: Queue) -> bool:
        is_refused = anyio.current_time() < self._refused_until.get(queue, 0)
        if is_refused or self.requester.is_apache(queue):  # Apache also counts abandoned pops.
            return False
        request = PollingInfo(consumer_group=self.group, topic=queue.topic, queue_id=ANY_QUEUE)
        own_pops = self.count_own_pops(queue)
        try:
            reply = await self.requester.request_once(queue, request, retry.ATTEMPT_TIMEOUT_S)
        except ClientError as error:
            if not retry.is_transient(error):
                self._refused_until[queue] = anyio.current_time() + REFUSAL_PAUSE_S
            return False
        return reply.header.polling_num > max(own_pops, self.count_own_pops(queue))
