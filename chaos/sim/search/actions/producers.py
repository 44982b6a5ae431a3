"""Producers, which send, delay, recall and repeat messages, and use transactions."""

from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import trio
from attrs import field, frozen
from attrs.validators import in_

from chaos.sim.nodes.scale import TRIMMED_SEGMENT_BYTES
from chaos.sim.nodes.undecided import undecided
from chaos.sim.search.actions.action import Action
from chaos.sim.search.actions.verdicts import SecondVerdict
from chaos.sim.search.model.history import EPOCH_S, LITE_TOPIC, OPERATOR, Message
from chaos.sim.search.stage import Stage
from chaos.sim.search.users import PRODUCER
from dledger_py.client import Client, ClientError, NoNameServer, Outgoing, Receipt, Refused, connect
from dledger_py.remoting.wire.properties import PRIORITY

COMMAND_WAIT_S = 20.0
"""How long a transaction waits for a command."""


@frozen(kw_only=True)
class Send(Action):
    """Sends messages. The first send creates an unknown topic."""

    name: str
    topic: str = "Orders"
    producer: str = "p1"
    key: str = ""
    tag: str = ""
    """If there are several keys or tags, separated by commas, the messages use them in turn."""
    count: int = 1
    every_s: float = 0.0
    """The pause after each send."""
    concurrently: bool = False
    as_batch: bool = False
    """Whether it calls `send_batch`, if the message's options allow that."""
    timeout_s: float = 10.0
    priority: int = 0
    delay_s: float = 0.0
    names_the_time: bool = False
    """Whether the delay is given as a time instead of a duration."""
    recall_after_s: float = 0.0
    repeat_after_s: float = 0.0
    """If this is set, the message is sent twice with one idempotency key."""
    transaction_s: float = 0.0
    waits_for_command: bool = False
    """Whether the transaction then stays open until an operator sends a request."""
    rolls_back: bool = False
    second_verdict: str = field(default="", validator=in_(("", "same", "opposite")))
    second_verdict_after_s: float = 0.0

    async def perform(self, stage: Stage) -> None:
        client = await producer_named(stage, self.producer)
        async with trio.open_nursery() as nursery:
            for number in range(self.count):
                if stage.ending.is_set():
                    break
                if self.concurrently:
                    nursery.start_soon(self._send, stage, client, number)
                    await trio.sleep(self.every_s + 1e-5)  # The calls start in order.
                else:
                    await self._send(stage, client, number)
                    await stage.sleep(self.every_s)

    async def _send(self, stage: Stage, client: Client, number: int) -> None:
        name = f"{self.name}.{number}" if self.count > 1 else self.name
        keys, tags = self.key.split(","), self.tag.split(",")
        is_plain = self.topic == LITE_TOPIC
        message = Message(
            name=name,
            topic=self.topic,
            producer=self.producer,
            key=keys[number % len(keys)] or "k1" * is_plain,
            tag=tags[number % len(tags)],
            delay_s=0.0 if is_plain else self.delay_s,
            is_transaction=bool(self.transaction_s) and not is_plain,
            is_idempotent=bool(self.repeat_after_s) and not self.transaction_s,
            began_s=trio.current_time(),
        )
        options: dict[str, Any] = {"timeout_s": self.timeout_s}
        if message.is_transaction:
            return await self._send_in_transaction(stage, client, message)
        if message.delay_s and self.names_the_time:
            options["delay"] = datetime.fromtimestamp(EPOCH_S + message.due_s, UTC)
        if self.priority and not (message.key or message.delay_s):
            # Like Apache's clients, this also reaches a topic of another type.
            options["properties"] = {PRIORITY: str(self.priority)}
        as_batch = self.as_batch and not (is_plain or message.delay_s or message.is_idempotent)
        receipt = await send(stage, client, message, as_batch=as_batch, **options)
        if message.is_idempotent:
            await stage.sleep(self.repeat_after_s)
            receipt = await send(stage, client, message, **options) or receipt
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
        commits = self.rolls_back == (self.second_verdict == "opposite")
        second = SecondVerdict(
            stage=stage, message=message, commits=commits, after_s=self.second_verdict_after_s
        )
        async with trio.open_nursery() as nursery:
            try:
                async with client.transaction(
                    message.topic, message.name, **_options(message)
                ) as transaction:
                    _locate(message, transaction.receipt)
                    if self.second_verdict:
                        nursery.start_soon(second.send, transaction.receipt)
                    await trio.sleep(self.transaction_s)
                    if self.waits_for_command:
                        await stage.wait_for_request(OPERATOR, COMMAND_WAIT_S)
                    second.first_verdict.set()
                    if self.rolls_back:
                        transaction.roll_back()
                    else:
                        outcome = "unknown"
                outcome = "rolled back" if self.rolls_back else "stored"
            except ClientError as error:
                stage.log(self.producer, f"transaction of {message.name}: {error}")
            message.outcome, message.ended_s = outcome, trio.current_time()
        second.correct_outcome()
        stage.log(self.producer, f"transaction of {message.name}: {message.outcome}")


@frozen(kw_only=True)
class Flood(Action):
    """Fills each broker group's log with another topic, so that older messages leave the log."""

    async def perform(self, stage: Stage) -> None:
        client, body = await producer_named(stage, "logger"), bytes(TRIMMED_SEGMENT_BYTES // 2)
        with suppress(ClientError):
            await client.send("Logs", body)
            for queue in await client.queues("Logs"):
                with suppress(ClientError):
                    for _ in range(4):
                        await client.send("Logs", body, queue=queue)


# Any: the keyword arguments of `Client.send`.
async def send(
    stage: Stage, client: Client, message: Message, *, as_batch: bool = False, **options: Any
) -> Receipt | None:
    """Send a message, perhaps again, and record the outcome."""
    is_first = message.name not in stage.history.messages
    stage.history.messages[message.name] = message
    was_stored, was_refused = message.outcome == "stored", is_first or message.outcome == "refused"
    options, receipt = _options(message) | options, None
    if message.is_idempotent:
        options["idempotency_key"] = message.name
    if not was_stored:
        message.outcome = "unknown"
    try:
        if as_batch:
            batch = [Outgoing(body=message.name, tag=options["tag"], keys=options["keys"])]
            (receipt,) = await client.send_batch(message.topic, batch, group=options["group"])
        else:
            receipt = await client.send(message.topic, message.name, **options)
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


async def producer_named(stage: Stage, name: str) -> Client:
    """Return the client of a process that runs from its first use until the end."""

    async def main() -> None:
        addresses, environment = stage.cluster_url(PRODUCER, program), program.environment
        while True:
            with suppress(NoNameServer):
                async with connect(
                    addresses, producer_group=name, check=undecided, environment=environment
                ) as stage.producers[name]:
                    is_connected.set()
                    await trio.sleep_forever()
            await trio.sleep(1)

    async with stage.locks[name]:
        if name not in stage.producers:
            program, is_connected = stage.new_program(name), trio.Event()
            stage.cluster.nursery.start_soon(program.run, main)
            await is_connected.wait()
    return stage.producers[name]
