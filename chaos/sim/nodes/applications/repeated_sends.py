"""Producers that repeat sends with idempotency keys, and a consumer that counts the copies."""

from contextlib import suppress
from itertools import count
from random import Random

import trio
from attrs import define, field

from chaos.sim.nodes.applications.context import RETRY_DELAY_S, Context
from chaos.sim.nodes.applications.model import PREFIX
from chaos.sim.nodes.host import Machine
from chaos.sim.nodes.mix import Feature
from chaos.sim.nodes.scheduling import TASKS
from dledger_py.client import Client, ClientError

TOPIC = f"{PREFIX}Once"
KEY_INTERVAL_S = 1.5
REPEAT_AFTER_S = (0.0, 0.0, 1.0, 5.0, 15.0)
"""A repetition may race with the first send, or follow it after a fault."""


@define(eq=False, kw_only=True)
class RepeatedSends:
    """Sends each key three times. Receipts and deliveries must all name the same message."""

    context: Context
    machine: Machine
    random: Random
    _message_ids: dict[str, set[str]] = field(factory=dict)

    def finding(self) -> str | None:
        """Describe a key that was stored twice. A key may be lost together with its message."""
        for key, message_ids in self._message_ids.items():
            if len(message_ids) > 1 and not self.context.mix.may_lose_writes:
                return f"stored twice: the idempotency key {key} names {sorted(message_ids)}"
        return None

    async def run(self) -> None:
        """Run until cancelled."""
        process = self.machine.boot()
        TASKS.set(process.tasks)
        numbers = count()
        while True:
            with suppress(ClientError):
                async with self.context.connect(process) as client:
                    await self._create_topic(client)
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(self._consume, client)
                        while self.context.is_producing:
                            key = f"key{next(numbers)}"
                            for delay_s in (0.0, *self.random.sample(REPEAT_AFTER_S, 2)):
                                nursery.start_soon(self._send, client, key, delay_s)
                            await trio.sleep(self.random.expovariate(1 / KEY_INTERVAL_S))
            await trio.sleep(RETRY_DELAY_S)

    async def _create_topic(self, client: Client) -> None:
        """Wait until the topic spans all broker groups. Until then, its keys may still move."""
        await client.send(TOPIC, b"first")
        while Feature.TWO_GROUPS in self.context.mix and not self.context.is_listed(TOPIC):  # noqa: ASYNC110 - no event
            await trio.sleep(RETRY_DELAY_S)

    async def _send(self, client: Client, key: str, delay_s: float) -> None:
        await trio.sleep(delay_s)
        with suppress(ClientError):
            receipt = await client.send(TOPIC, key, idempotency_key=key)
            if key in self._message_ids:
                self.context.exercised.add(Feature.IDEMPOTENCY)
            self._message_ids.setdefault(key, set()).add(receipt.message_id)

    async def _consume(self, client: Client) -> None:
        while True:
            with suppress(ClientError):
                async with client.consumer(f"{TOPIC}-reader", TOPIC, from_="first") as consumer:
                    async for message in consumer:
                        if message.body != b"first":
                            key = message.body.decode()
                            self._message_ids.setdefault(key, set()).add(message.message_id)
                        message.ack()
            await trio.sleep(RETRY_DELAY_S)
