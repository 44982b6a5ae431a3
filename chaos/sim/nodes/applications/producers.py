"""Producers that send every kind of message that a topic and the run's features allow."""

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from typing import Any

import trio
from attrs import define

from chaos.checkers.delivery_events import Published
from chaos.sim.nodes.applications.context import Context
from chaos.sim.nodes.applications.model import FAILING_KEY, LITE_NAMES, Shape, Topic
from chaos.sim.nodes.applications.proxy import Proxy
from chaos.sim.nodes.mix import Feature
from dledger_py.client import (
    Client,
    ClientError,
    CommitUncertain,
    NoQueue,
    Outgoing,
    Receipt,
    SendRefused,
)

BODY_BYTES = (30, 30, 300, 3000)
PENDING_S = (0.5, 9.0)
"""How long a delay or a transaction lasts. A trimmed log holds a few seconds of traffic."""
DELAY_LEVEL = "3"  # 10 s
ROLLBACK_PROBABILITY = 0.25
MESSAGES_PER_KEY = 6
"""The number of sends after which a compacted topic stops overwriting its oldest key."""
HOT_KEYS = ("key0", FAILING_KEY)
BURST_SIZE = 8


@define(eq=False)
class _Send:
    """The messages of one request, and what the producer has learnt about them."""

    values: list[str]
    key: str
    is_stored: bool | None = None
    is_repeated: bool = False
    broker: str = ""
    queue_id: int | None = None

    def acknowledge(self, receipt: Receipt) -> None:
        self.is_stored, self.broker, self.queue_id = True, receipt.broker, receipt.queue_id


@define(eq=False, kw_only=True)
class Producer:
    """The producer of one topic. It sends one message at a time, apart from transactions."""

    context: Context
    topic: Topic
    client: Client
    proxy: Proxy | None
    random: Random
    interval_s: float
    _count: int = 0
    """The broker groups that have acknowledged a message."""
    _all_queues_at_s: float = 0.0
    """Until this time, a plain topic receives messages only in its first queue."""

    async def run(self) -> None:
        """Send until the producers are stopped and all transactions have ended."""
        random, shape = self.random, self.topic.shape
        kinds: list[Feature | None] = [None, None]
        if shape not in (Shape.PRIORITY, Shape.LITE):
            optional = Feature.BATCHES, Feature.DELAYS, Feature.TRANSACTIONS
            kinds += [feature for feature in optional if feature in self.context.mix]
        if self.proxy is not None and shape is Shape.PLAIN:
            kinds.append(Feature.GRPC)
        if Feature.HOT_KEY in self.context.mix and shape is Shape.KEYED:
            kinds.append(Feature.HOT_KEY)
        self._all_queues_at_s = trio.current_time() + random.choice((0.0, 8.0, 20.0))
        async with trio.open_nursery() as transactions:
            while self.context.is_producing:
                match random.choice(kinds):
                    case Feature.TRANSACTIONS:
                        transactions.start_soon(self._transact)
                    case Feature.BATCHES:
                        await self._send_batch()
                    case Feature.HOT_KEY:
                        await self._send_burst()
                    case Feature.GRPC:
                        await self._send_over_grpc()
                    case kind:
                        await self._send(kind)
                await trio.sleep(random.expovariate(1 / self.interval_s))

    async def _send(self, kind: Feature | None) -> None:
        options: dict[str, Any] = {}
        if kind is Feature.DELAYS:
            level = {"properties": {"DELAY": DELAY_LEVEL}}
            options = self.random.choice((level, {"delay": self.random.uniform(*PENDING_S)}))
        with self._sending(kind) as send:
            receipt = await self.client.send(
                self.topic.name,
                self._body(send.values[0]),
                keys=[send.key] if send.key else [],
                **options,
                **self._destination(send.key),
            )
            send.acknowledge(receipt)

    async def _send_batch(self) -> None:
        with self._sending(Feature.BATCHES, count=3) as send:
            keys = [send.key] if send.key else []
            batch = [Outgoing(body=self._body(value), keys=keys) for value in send.values]
            receipts = await self.client.send_batch(
                self.topic.name, batch, **self._destination(send.key)
            )
            send.acknowledge(receipts[0])

    async def _send_burst(self) -> None:
        with self._sending(None, count=BURST_SIZE) as send:
            send.key = self.random.choice(HOT_KEYS)
            bodies = [f"{value}." for value in send.values]
            receipts = await self.client.send_batch(self.topic.name, bodies, group=send.key)
            send.acknowledge(receipts[0])

    async def _transact(self) -> None:
        with self._sending(Feature.TRANSACTIONS) as send:
            async with self.client.transaction(
                self.topic.name,
                self._body(send.values[0]),
                keys=[send.key] if send.key else [],
                **self._destination(send.key),
            ) as transaction:
                await trio.sleep(self.random.uniform(*PENDING_S))
                # The client repeats an unconfirmed commit in the background.
                send.is_stored = self.random.random() >= ROLLBACK_PROBABILITY
                if not send.is_stored:
                    transaction.roll_back()

    async def _send_over_grpc(self) -> None:
        assert self.proxy is not None
        with self._sending(Feature.GRPC) as send:
            value = send.values[0]
            send.is_stored = (
                await self.proxy.send(self.topic.name, value, self._body(value)) or None
            )

    @contextmanager
    def _sending(self, kind: Feature | None, count: int = 1) -> Iterator[_Send]:
        """Choose values and a key, and record the outcome of the block."""
        topic, began_s = self.topic, trio.current_time()
        values = [f"{topic.name}-{self._count + number:05d}" for number in range(count)]
        self._count += count
        send = _Send(values, self._key())
        features = frozenset(filter(None, (kind, topic.shape.value)))
        self.context.features_of |= dict.fromkeys(values, features)
        try:
            yield send
        except SendRefused, NoQueue:
            send.is_stored = False
        except CommitUncertain:
            send.is_repeated = True
        except ClientError as error:
            self.context.event_log.add("app", f"{values[0]} may have been stored: {error}")
        is_pending = kind in (Feature.DELAYS, Feature.TRANSACTIONS)
        for value in values:
            self.context.record(
                Published(
                    topic=topic.name,
                    value=value,
                    key=send.key,
                    broker=send.broker,
                    queue_id=send.queue_id,
                    began_s=began_s,
                    ended_s=trio.current_time(),
                    is_stored=send.is_stored,
                    is_repeated=send.is_repeated,
                    keeps_order=topic.has_keys and not is_pending,
                    keeps_queue=topic.keeps_queues,
                    supersedes=topic.shape is Shape.COMPACTED,
                )
            )

    def _key(self) -> str:
        if self.topic.shape is Shape.COMPACTED:
            return f"key{self._count // MESSAGES_PER_KEY + self.random.randrange(3)}"
        return self.random.choice(LITE_NAMES) if self.topic.has_keys else ""

    def _destination(self, key: str) -> dict[str, Any]:
        match self.topic.shape:
            case Shape.PLAIN:
                return {"queue": 0} if trio.current_time() < self._all_queues_at_s else {}
            case Shape.PRIORITY:
                return {"priority": self.random.randrange(4)}
            case Shape.LITE:
                return {"lite_topic": key}
            case _:
                return {"group": key}

    def _body(self, value: str) -> bytes:
        return f"{value}.".encode().ljust(self.random.choice(BODY_BYTES), b".")
