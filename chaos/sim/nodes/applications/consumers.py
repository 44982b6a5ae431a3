"""Consumers that start late, stop for long periods, crash, and fail some of their messages."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from random import Random
from typing import Literal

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
from dledger_py.client import Client, ClientError, Consumer, PopConsumer

INVISIBLE_S = 4.0
RETRY_AFTER_S = 1.0
FAILURE_PROBABILITY = 0.2
CRASH_PROBABILITY = 0.2
PAUSES_S = (0.0, 0.0, 1.0, 10.0, 1000.0)
"""How long a consumer may wait before it starts. The longest pause lasts until the run drains."""
SESSIONS_S = (0.5, 3.0, 10.0, 30.0)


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
            pause_s = random.choice(PAUSES_S)

    async def _run_process(self, session_s: float) -> None:
        process, context = self.machine.boot(), self.context
        TASKS.set(process.tasks)
        self._began_s = trio.current_time()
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
                    if self._handle(message.body, message.lite_topic or message.group):
                        message.ack()
                    else:
                        message.nack(RETRY_AFTER_S)
        except ClientError as error:
            self.context.event_log.add("app", f"{self.group.name} failed: {error}")
        await trio.sleep(RETRY_DELAY_S)
        session.cancel()

    def _open(self, client: Client) -> AbstractAsyncContextManager[Consumer | PopConsumer]:
        name, topic, mode = self.group.name, self.group.topic.name, self.group.mode
        starts: tuple[Literal["first", "last"], ...] = ("first", "last", "last")
        from_ = self.random.choice(starts)
        if mode is Mode.LITE:
            return client.lite_consumer(name, topic, LITE_NAMES, invisible_s=INVISIBLE_S)
        if Feature.PULLS in mode.features:
            return client.consumer(name, topic, from_=from_, ordered=mode.is_ordered)
        return client.pop_consumer(
            name,
            topic,
            from_=from_,
            invisible_s=INVISIBLE_S,
            ordered=mode.is_ordered,
            order_by="message_group" if mode is Mode.KEYED_POP else "queue",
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
                if self._handle(message.body, properties.message_group):
                    await proxy.acknowledge(group, properties.receipt_handle)
                    continue
                await proxy.retry_after(group, properties.receipt_handle, RETRY_AFTER_S)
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

    def _handle(self, body: bytes, key: str | None) -> bool:
        """Record a delivery, and return whether the handler succeeds."""
        context, group, value = self.context, self.group, value_of(body)
        always_fails = bool(key) and key == self._failing_key
        may_fail = Feature.RETRIES in context.mix and not context.draining.is_set()
        fails = always_fails or (may_fail and self.random.random() < FAILURE_PROBABILITY)
        self._subscribed()
        context.record(
            Handled(
                group=group.name,
                topic=group.topic.name,
                value=value,
                succeeded=not fails,
            )
        )
        context.exercised |= context.features_of.get(value, frozenset()) | group.mode.features
        context.exercised |= context.mix.features & {Feature.ACCESS_CONTROL}
        if value in self._failed:
            context.exercised.add(Feature.FAILING_KEY if always_fails else Feature.RETRIES)
        if fails:
            self._failed.add(value)
        return not fails
