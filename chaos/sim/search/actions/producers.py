"""Producers, which send, delay, recall and repeat messages, and use transactions."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any, cast

import trio
from attrs import define, field, frozen

from chaos.sim.search.actions.action import Action
from chaos.sim.search.model.history import Message
from chaos.sim.search.stage import Stage
from dledger_py.client import Client, ClientError, NoNameServer, Receipt, Refused, connect

LITE_TOPIC = "Sessions"
"""The parent topic of the lite topics, which are named after the keys."""


@frozen(kw_only=True)
class Send(Action):
    """Sends messages with one key and one tag. The first send creates an unknown topic."""

    name: str
    topic: str = "Orders"
    producer: str = "p1"
    key: str = ""
    tag: str = ""
    count: int = 1
    every_s: float = 0.0
    """The pause after each send."""
    concurrently: bool = False
    delay_s: float = 0.0
    recall_after_s: float = 0.0
    repeat_after_s: float = 0.0
    """If this is set, the message is sent twice with one idempotency key."""
    transaction_s: float = 0.0
    rolls_back: bool = False

    async def perform(self, stage: Stage) -> None:
        client = await producer_named(stage, self.producer)
        async with trio.open_nursery() as nursery:
            for number in range(self.count):
                name = f"{self.name}.{number}" if self.count > 1 else self.name
                if self.concurrently:
                    nursery.start_soon(self._send, stage, client, name)
                    await trio.sleep(self.every_s + 1e-5)  # The calls start in order.
                else:
                    await self._send(stage, client, name)
                    await stage.sleep(self.every_s)

    async def _send(self, stage: Stage, client: Client, name: str) -> None:
        is_plain = self.topic == LITE_TOPIC
        message = Message(
            name=name,
            topic=self.topic,
            producer=self.producer,
            key=self.key or "k1" * is_plain,
            tag=self.tag,
            delay_s=0.0 if is_plain else self.delay_s,
            is_transaction=bool(self.transaction_s) and not is_plain,
            is_idempotent=bool(self.repeat_after_s) and not self.transaction_s,
            began_s=trio.current_time(),
        )
        if message.is_transaction:
            return await self._send_in_transaction(stage, client, message)
        receipt = await send(stage, client, message)
        if message.is_idempotent:
            await stage.sleep(self.repeat_after_s)
            receipt = await send(stage, client, message) or receipt
        if self.recall_after_s and receipt and receipt.recall_handle:
            await trio.sleep(self.recall_after_s)
            message.recall = "unknown"
            with suppress(ClientError):
                await client.recall(receipt)
                message.recall = "succeeded"
            stage.log(self.producer, f"recall of {name}: {message.recall}")

    async def _send_in_transaction(self, stage: Stage, client: Client, message: Message) -> None:
        stage.history.messages[message.name] = message
        outcome: Any = "rolled back"
        try:
            async with client.transaction(
                message.topic, message.name, **_options(message)
            ) as transaction:
                _locate(message, transaction.receipt)
                await trio.sleep(self.transaction_s)
                if self.rolls_back:
                    transaction.roll_back()
                else:
                    outcome = "unknown"
            outcome = "rolled back" if self.rolls_back else "stored"
        except ClientError as error:
            stage.log(self.producer, f"transaction of {message.name}: {error}")
        message.outcome, message.ended_s = outcome, trio.current_time()
        stage.log(self.producer, f"transaction of {message.name}: {outcome}")


async def send(
    stage: Stage, client: Client, message: Message, properties: Mapping[str, str] | None = None
) -> Receipt | None:
    """Send a message, perhaps again, and record the outcome."""
    is_first = message.name not in stage.history.messages
    stage.history.messages[message.name] = message
    was_stored, was_refused = message.outcome == "stored", is_first or message.outcome == "refused"
    options, receipt = _options(message), None
    if message.is_idempotent:
        options["idempotency_key"] = message.name
    if not was_stored:
        message.outcome = "unknown"
    try:
        receipt = await client.send(message.topic, message.name, properties=properties, **options)
        message.outcome = "stored"
        _locate(message, receipt)
        stage.log(message.producer, f"sent {message.name} to {receipt.broker}/{receipt.queue_id}")
    except ClientError as error:
        if isinstance(error, Refused) and was_refused:
            message.outcome = "refused"
        stage.log(message.producer, f"sending {message.name} failed: {error}")
    if not was_stored:
        message.ended_s = trio.current_time()
    return receipt


# Any: the keyword arguments of `Client.send`.
def _options(message: Message) -> dict[str, Any]:
    key_option = "lite_topic" if message.topic == LITE_TOPIC else "group"
    return {
        key_option: message.key or None,
        "tag": message.tag or None,
        "keys": [message.name],
        "delay": message.delay_s or None,
    }


def _locate(message: Message, receipt: Receipt) -> None:
    if not message.broker:
        message.broker, message.queue_id = receipt.broker, receipt.queue_id


@define(eq=False)
class _Producer:
    client: Client = field(init=False)
    is_connected: trio.Event = field(factory=trio.Event)


async def producer_named(stage: Stage, name: str) -> Client:
    """Return the client of a process that runs from its first use until the end."""

    async def main(producer: _Producer) -> None:
        addresses, environment = stage.cluster.name_server_addresses, program.environment
        while True:
            with suppress(NoNameServer):
                async with connect(addresses, environment=environment) as producer.client:
                    producer.is_connected.set()
                    await trio.sleep_forever()
            await trio.sleep(1)

    if name not in stage.kept:
        stage.kept[name] = producer = _Producer()
        program = stage.new_program(name)
        stage.cluster.nursery.start_soon(program.run, partial(main, producer))
    producer = cast(_Producer, stage.kept[name])
    await producer.is_connected.wait()
    return producer.client
