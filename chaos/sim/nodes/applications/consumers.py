"""Consumers that start late, stop for long periods, crash, freeze, and fail some messages."""

from contextlib import AbstractAsyncContextManager
from random import Random
from typing import Literal
from zlib import crc32

import trio
from attrs import define, field

from chaos.checkers.delivery_events import Failing, Handled, Subscribed
from chaos.sim.nodes.applications.context import RETRY_DELAY_S, Context
from chaos.sim.nodes.applications.model import FAILING_KEY, LITE_NAMES, Group, Mode
from chaos.sim.nodes.applications.proxy import Proxy
from chaos.sim.nodes.clients import value_of
from chaos.sim.nodes.host import Machine, Process
from chaos.sim.nodes.members import only_cancelled
from chaos.sim.nodes.mix import Feature
from chaos.sim.nodes.scheduling import TASKS
from dledger_py.client import Client, ClientError, Consumer, Message, PopConsumer
from dledger_py.client.worker_consumer import open_worker_consumer
from dledger_py.remoting.commands.pop import ALONE_DEATHS, SUSPECT_DEATHS, decode_handle
from dledger_py.remoting.wire.properties import CONSUMER_DEATHS

INVISIBLE_S = 4.0
RETRY_AFTER_S = 1.0
FAILURE_PROBABILITY = 0.2
CRASH_PROBABILITY = 0.2
PAUSES_S = (0.0, 0.0, 1.0, 10.0, 1000.0)
"""How long a consumer may wait before it starts. The longest pause lasts until the run drains."""
SESSIONS_S = (0.5, 3.0, 10.0, 30.0)

OUTAGE_PROBABILITY = 0.3
OUTAGE_S = (3.0, 20.0)
OUTAGE_RETRY_AFTER_S = (0.5, 12.0)
POISON_RATIO = 8
"""One in this many messages kills its consumers, until it has killed one while it was alone."""
SILENCE_PROBABILITY = 0.1
SILENCE_S = (0.5 * INVISIBLE_S, 3 * INVISIBLE_S)
HOLD_S = 2.5 * INVISIBLE_S


@define(eq=False, kw_only=True)
class GroupConsumer:
    """A consumer of a group. Each of its sessions is a new process."""

    context: Context
    group: Group
    machine: Machine
    proxy: Proxy | None
    random: Random
    _failing_key: str | None = None
    _failed: set[str] = field(factory=set)
    _outage_ends_s: float = 0.0
    """Every message fails until this time. A consumer has at most one outage."""
    _is_poisoned: bool = False
    _began_s: float | None = None
    """When the session began, or None once it has shown that the group is subscribed."""

    async def run(self) -> None:
        """Alternate between pauses and sessions until cancelled."""
        context, random, group = self.context, self.random, self.group
        if Feature.FAILING_KEY in context.mix and group.separates_keys:
            self._failing_key = FAILING_KEY
            context.record(Failing(group=group.name, key=FAILING_KEY))
        pause_s = random.choice(PAUSES_S[:-1])
        while True:
            with trio.move_on_after(pause_s):
                await context.draining.wait()
            await self._run_process(random.choice(SESSIONS_S))
            pause_s = 0.0 if self._is_poisoned else random.choice(PAUSES_S)

    async def _run_process(self, session_s: float) -> None:
        process, context = self.machine.boot(), self.context
        TASKS.set(process.tasks)
        self._began_s, self._is_poisoned = trio.current_time(), False
        context.event_log.add("app", f"{self.group.name} starts")
        try:
            with trio.CancelScope() as scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._consume, process, scope)
                    await trio.sleep(session_s)
                    if context.draining.is_set():
                        await trio.sleep_forever()
                    if self.random.random() < CRASH_PROBABILITY:
                        process.die()
                    scope.cancel()
        except BaseException as error:
            if process.alive or only_cancelled(error):
                raise
        finally:
            context.event_log.add("app", f"{self.group.name} stops")
            process.die()

    async def _consume(self, process: Process, session: trio.CancelScope) -> None:
        try:
            if Feature.GRPC in self.group.mode.features:
                await self._receive_over_grpc()
            async with self.context.connect(process) as client, self._open(client) as messages:
                if self.context.is_subscribed(self.group.name, self.group.topic.name):
                    self._subscribed()
                async for message in messages:
                    if self._is_fatal(message):
                        self._is_poisoned = True
                        process.die()
                        session.cancel()
                        return
                    await self._maybe_freeze(process)
                    key = message.lite_topic or message.group
                    if self._handle(
                        message.body, key, message.queue.broker, message.queue.queue_id
                    ):
                        message.ack()
                    else:
                        message.nack(self._retry_after_s(), reason="the handler has failed")
        except ClientError as error:
            self.context.event_log.add("app", f"{self.group.name} failed: {error}")
        await trio.sleep(RETRY_DELAY_S)
        session.cancel()

    def _suffers(self, feature: Feature) -> bool:
        context = self.context
        pops = Feature.PULLS not in self.group.mode.features
        return pops and feature in context.mix and not context.draining.is_set()

    def _is_fatal(self, message: Message) -> bool:
        deaths = int(message.properties.get(CONSUMER_DEATHS, 0))
        if deaths >= SUSPECT_DEATHS:
            self.context.exercised |= self.context.mix.features & {Feature.POISON}
        is_poison = crc32(value_of(message.body).encode()) % POISON_RATIO == 0
        return self._suffers(Feature.POISON) and is_poison and deaths <= ALONE_DEATHS

    async def _maybe_freeze(self, process: Process) -> None:
        """Stop all tasks of the process for a while, as a handler that holds the GIL does."""
        if self._suffers(Feature.SILENCE) and self.random.random() < SILENCE_PROBABILITY:
            agenda = self.machine.agenda
            agenda.at(agenda.now + self.random.uniform(*SILENCE_S), process.tasks.resume)
            process.tasks.pause()
            await trio.lowlevel.checkpoint()

    def _is_in_outage(self) -> bool:
        return trio.current_time() < self._outage_ends_s

    def _retry_after_s(self) -> float:
        return self.random.uniform(*OUTAGE_RETRY_AFTER_S) if self._is_in_outage() else RETRY_AFTER_S

    def _open(self, client: Client) -> AbstractAsyncContextManager[Consumer | PopConsumer]:
        name, topic, mode = self.group.name, self.group.topic.name, self.group.mode
        starts: tuple[Literal["first", "last"], ...] = ("first", "last", "last")
        from_ = self.random.choice(starts)
        if mode is Mode.LITE:
            return client.lite_consumer(name, topic, LITE_NAMES, invisible_s=INVISIBLE_S)
        if Feature.PULLS in mode.features:
            return client.consumer(name, topic, from_=from_, ordered=mode.is_ordered)
        # Order per queue also keeps each key in order, and must take over the deferred keys.
        may_switch = Feature.HOT_KEY in self.context.mix and self._failing_key is None
        by_key = mode is Mode.KEYED_POP and not (may_switch and self.random.random() < 0.25)
        if Feature.SILENCE in self.context.mix and (by_key or mode is Mode.POP):
            return open_worker_consumer(
                client,
                name,
                {topic: "*"},
                concurrency=8,
                from_=from_,
                invisible_s=INVISIBLE_S,
                ordered=by_key,
                hold_s=HOLD_S,
            )
        return client.pop_consumer(
            name,
            topic,
            from_=from_,
            invisible_s=INVISIBLE_S,
            ordered=mode.is_ordered,
            order_by="message_group" if by_key else "queue",
        )

    async def _receive_over_grpc(self) -> None:
        """Behave like a simple consumer, until cancelled."""
        proxy, group = self.proxy, self.group
        assert proxy is not None
        while True:
            messages = await proxy.receive(group)
            if messages is None:
                await trio.sleep(RETRY_DELAY_S)
                continue
            self._subscribed()
            for message in messages:
                properties = message.system_properties
                handle, key = decode_handle(properties.receipt_handle), properties.message_group
                if self._handle(message.body, key, handle.broker_name, handle.queue_id):
                    await proxy.acknowledge(group, properties.receipt_handle)
                    continue
                await proxy.retry_after(group, properties.receipt_handle, self._retry_after_s())
                if group.mode.is_ordered:
                    break

    def _subscribed(self) -> None:
        if self._began_s is not None:
            self.context.record(
                Subscribed(
                    group=self.group.name,
                    topic=self.group.topic.name,
                    began_s=self._began_s,
                    ended_s=trio.current_time(),
                    is_ordered=self.group.mode.is_ordered,
                )
            )
            self._began_s = None

    def _handle(self, body: bytes, key: str | None, broker: str, queue_id: int) -> bool:
        """Record a delivery, and return whether the handler succeeds."""
        context, group, value = self.context, self.group, value_of(body)
        always_fails = bool(key) and key == self._failing_key
        may_fail = Feature.RETRIES in context.mix and not context.draining.is_set()
        fails = always_fails or (may_fail and self.random.random() < FAILURE_PROBABILITY)
        may_go_down = self._suffers(Feature.OUTAGE) and not self._outage_ends_s
        if may_go_down and self.random.random() < OUTAGE_PROBABILITY:
            self._outage_ends_s = trio.current_time() + self.random.uniform(*OUTAGE_S)
        fails = fails or self._is_in_outage()
        self._subscribed()
        context.record(
            Handled(
                group=group.name,
                topic=group.topic.name,
                value=value,
                broker=broker,
                queue_id=queue_id,
                succeeded=not fails,
            )
        )
        context.exercised |= context.features_of.get(value, frozenset()) | group.mode.features
        context.exercised |= context.mix.features & {Feature.ACCESS_CONTROL}
        if value in self._failed:
            feature = Feature.FAILING_KEY if always_fails else Feature.RETRIES
            context.exercised |= context.mix.features & {feature}
        if fails:
            self._failed.add(value)
        return not fails
