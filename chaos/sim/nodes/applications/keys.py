"""The producers of the topics that show whether two broker groups behave as one cluster."""

from contextlib import suppress
from itertools import count
from random import Random

import trio
from attrs import define, field

from chaos.checkers.delivery_events import Published
from chaos.sim.nodes.applications.context import RETRY_DELAY_S, Context
from chaos.sim.nodes.applications.model import AUTOMATIC_TOPIC, LITE_NAMES, Topic
from chaos.sim.nodes.applications.proxy import Proxy
from chaos.sim.nodes.host import Machine
from chaos.sim.nodes.scheduling import TASKS
from dledger_py.client import Client, ClientError, NoQueue, SendRefused

GRPC_KEYS = ("grpc0", "grpc1", "grpc2")
"""The proxy has its own hash function, so it needs its own keys."""
SEND_INTERVAL_S = 3.0
SESSIONS_S = (3.0, 10.0, 40.0)
AUTOMATIC_AFTER_S = (0.0, 25.0)


@define(eq=False, kw_only=True)
class KeyProducers:
    """Sends each key from its own task, in a process that is replaced now and then."""

    context: Context
    topics: list[Topic]
    machine: Machine
    proxy: Proxy | None
    random: Random
    _numbers: count[int] = field(factory=count)

    async def run(self) -> None:
        """Send until the producers are stopped."""
        automatic_at_s = trio.current_time() + self.random.uniform(*AUTOMATIC_AFTER_S)
        while self.context.is_producing:
            process = self.machine.boot()
            TASKS.set(process.tasks)
            try:
                async with self.context.connect(process) as client:
                    await self._run_session(client, automatic_at_s)
            except ClientError:
                await trio.sleep(RETRY_DELAY_S)
            finally:
                process.die()

    async def _run_session(self, client: Client, automatic_at_s: float) -> None:
        end_s = trio.current_time() + self.random.choice(SESSIONS_S)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_to_automatic_topic, client, automatic_at_s)
            for topic in self.topics:
                for key in (*LITE_NAMES, *(GRPC_KEYS if self.proxy else ())):
                    nursery.start_soon(self._produce, client, topic, key)
            while self.context.is_producing and trio.current_time() < end_s:  # noqa: ASYNC110 - a flag without an event
                await trio.sleep(RETRY_DELAY_S)
            nursery.cancel_scope.cancel()

    async def _send_to_automatic_topic(self, client: Client, first_at_s: float) -> None:
        """Create a topic with a send, at a time when a broker group may be away."""
        await trio.sleep_until(first_at_s)
        while True:
            with suppress(ClientError):
                await client.send(AUTOMATIC_TOPIC, b"automatic")
            await trio.sleep(SEND_INTERVAL_S)

    async def _produce(self, client: Client, topic: Topic, key: str) -> None:
        while True:
            await trio.sleep(self.random.expovariate(1 / SEND_INTERVAL_S))
            await self._send(client, topic, key)

    async def _send(self, client: Client, topic: Topic, key: str) -> None:
        value, began_s = f"{topic.name}-{next(self._numbers):05d}", trio.current_time()
        body, receipt = f"{value}.".encode(), None
        is_stored: bool | None = None
        try:
            if self.proxy is not None and key in GRPC_KEYS:
                is_stored = await self.proxy.send(topic.name, value, body, key) or None
            else:
                receipt, is_stored = await client.send(topic.name, body, group=key), True
        except SendRefused, NoQueue:
            is_stored = False
        except ClientError as error:
            self.context.event_log.add("app", f"{value} may have been stored: {error}")
        finally:  # The session may end during the send.
            self.context.record(
                Published(
                    topic=topic.name,
                    value=value,
                    key=key,
                    broker=receipt.broker if receipt else "",
                    queue_id=receipt.queue_id if receipt else None,
                    began_s=began_s,
                    ended_s=trio.current_time(),
                    is_stored=is_stored,
                    keeps_order=True,
                    keeps_queue=topic.keeps_queues,
                    is_marked=topic.is_marked,
                )
            )
