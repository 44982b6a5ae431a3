"""Consumers of every kind, whose handlers take time, fail, and forward messages."""

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from datetime import datetime
from math import inf
from typing import Any, ClassVar
from zlib import crc32

import trio
from attrs import define, field, frozen
from attrs.validators import in_

from chaos.sim.search.actions.action import Action
from chaos.sim.search.actions.grpc import SimpleConsumer
from chaos.sim.search.actions.producers import send
from chaos.sim.search.confirmations import place_of
from chaos.sim.search.model import history
from chaos.sim.search.model.history import (
    DEAD_LETTERS,
    EPOCH_S,
    LITE_TOPIC,
    PERIODIC_GROUP,
    Kind,
    Run,
)
from chaos.sim.search.programs import Program
from chaos.sim.search.stage import Stage
from chaos.sim.search.users import CONSUMER
from dledger_py.client import Client, ClientError, Consumer, Message, PopConsumer, Sql, connect
from dledger_py.worker import Reject, Retry, Worker

KEYS = ("k1", "k2", "k3")
RESTART_DELAY_S = 2.0
CALM_WORK_S = 0.5
"""The few last messages of a run take this long, so that their runs can overlap."""

SET_BY_ARGUMENTS = ("UNIQ_KEY", "KEYS", "TAGS", "__SHARDINGKEY", "IDEMPOTENCY_KEY", "WAIT")
"""A handler that forwards a message passes on all its other properties."""

GROUP_SETTINGS = {
    Kind.ORDERED_GRPC: "-o true",
    Kind.LITE: f"--attributes +lite.bind.topic={LITE_TOPIC}",
    Kind.EXCLUSIVE: f"--attributes +lite.bind.topic={LITE_TOPIC},+lite.sub.model=Exclusive",
}
"""The options of `updateSubGroup` with which these consumers are deployed."""

DELAY_LEVELS_S = (1, 5, 10, 30, 60)


@frozen(kw_only=True)
class Consume(Action):
    """Runs a consumer. A service manager restarts it if it exits with an error."""

    outlives_story: ClassVar[bool] = True
    identity: ClassVar[tuple[str, ...]] = ("group", "kind", "topics", "attempts")

    name: str
    group: str = "billing"
    kind: Kind = Kind.POP
    topics: str = "Orders"
    """The topics, like the tags, are separated by commas."""
    tags: str = ""
    uses_sql: bool = False
    for_s: float = inf
    is_killed: bool = False
    """Whether it ends with SIGKILL instead of a graceful stop."""
    is_cancelled: bool = False
    """Whether its graceful stop interrupts the running handlers."""
    starts_last: bool = False
    """Whether a pop consumer or a worker asks to start at the end, as push consumers do."""
    is_fair: bool = False
    """Whether an unordered pop consumer serves the keys in turn."""
    concurrency: int = 1
    lease_s: float = 20.0
    attempts: int = 0
    work_s: float = 0.0
    timeout_s: float = 0.0
    """The time limit of a worker's handler."""
    fails: str = field(default="", validator=in_(("", "first", "some", "all")))
    """Which runs fail: the `first` of each message, those of `some` messages, or `all`."""
    failure: str = field(default="retry", validator=in_(("retry", "reject", "release")))
    """What the handler then does."""
    retry_after_s: float = 1.0
    """With 0, the group's retry policy applies."""
    forwards_to: str = ""

    async def perform(self, stage: Stage) -> None:
        stop = stage.stops[self.name] = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_running, stage, stop)
            await stage.sleep(self.for_s)
            if not stage.ending.is_set():
                stop.set()

    async def _keep_running(self, stage: Stage, stop: trio.Event) -> None:
        while not stop.is_set():
            record = history.Consumer(
                name=self.name,
                group=self.group,
                kind=self.kind,
                topics=tuple(self.topics.split(",")),
                tags=frozenset(filter(None, self.tags.split(","))),
                uses_sql=self.uses_sql and bool(self.tags),
                attempts=self.attempts,
                lease_s=self.lease_s,
                starts_last=self.starts_last,
                is_fair=self.is_fair,
                began_s=trio.current_time(),
            )
            stage.history.consumers.append(record)
            await _Application(self, stage, stage.new_program(self.name), record, stop).run()
            await trio.sleep(RESTART_DELAY_S)


@define(eq=False)
class _Application:
    """One process of a consumer."""

    action: Consume
    stage: Stage
    program: Program
    record: history.Consumer
    stop: trio.Event
    _runs: Counter[str] = field(factory=Counter)

    async def run(self) -> None:
        self.stage.log(self.action.name, "starts")
        async with trio.open_nursery() as nursery:
            if self.action.is_killed:
                nursery.start_soon(self._kill_when_stopped)
            await self.program.run(self._main)
            nursery.cancel_scope.cancel()
        self._record_end()

    async def _kill_when_stopped(self) -> None:
        await self.stop.wait()
        self.record.was_killed = True
        self._record_end()
        self.program.kill()

    def _record_end(self) -> None:
        if self.record.ended_s == inf:
            self.stage.log(self.action.name, "was killed" if self.record.was_killed else "exited")
        runs = (run for run in self.stage.history.runs if run.consumer is self.record)
        for span in (self.record, *runs):
            span.ended_s = min(span.ended_s, trio.current_time())

    async def _main(self) -> None:
        kind = self.action.kind
        if settings := GROUP_SETTINGS.get(kind):
            line = f"admin updateSubGroup -g {self.action.group} {settings}"
            if not (await self.stage.run(line)).succeeded:
                return
        try:
            await (
                self._work if kind.is_worker else self._receive if kind.is_grpc else self._loop
            )()
        except* ClientError as errors:
            self.stage.log(self.action.name, f"failed: {errors.exceptions[0]}")

    async def _wait_for_stop(self) -> None:
        await (trio.Event() if self.action.is_killed else self.stop).wait()
        self.record.stopping_s = trio.current_time()

    def _join(self) -> None:
        self.record.joined_s = min(self.record.joined_s, trio.current_time())

    @property
    def _filter(self) -> str | Sql:
        tags = sorted(self.record.tags)
        if self.record.uses_sql:
            return Sql(" OR ".join(f"TAGS = '{tag}'" for tag in tags))
        return " || ".join(tags) or "*"

    async def _handle(self, run: Run, forward: Callable[[], Awaitable[None]] | None = None) -> None:
        """Be the handler of a message, and record the outcome in the run."""
        action, stage, name = self.action, self.stage, run.message
        self.program.process.check_alive()
        stage.history.runs.append(run)
        stage.log(action.name, f"runs {name} from {run.broker}, attempt {run.attempt}")
        self._runs[name] += 1
        try:
            await stage.sleep(action.work_s)
            if stage.history.calm_s < inf:
                await trio.sleep(CALM_WORK_S)
            fails = not stage.ending.is_set() and (
                action.fails == "all"
                or (action.fails == "first" and self._runs[name] == 1)
                or (action.fails == "some" and crc32(name.encode()) % 2 == 0)
            )
            # The default policy would delay a later attempt beyond the ending.
            fails &= bool(action.retry_after_s) or run.attempt <= 3
            if forward is not None and not fails and ">" not in name:
                await forward()
            self.program.process.check_alive()
            outcome: Any = action.failure if fails else "ack"
            if outcome == "release" and (self._runs[name] > 1 or action.kind.is_grpc):
                outcome = "retry"
            run.outcome, run.retry_after_s = outcome, action.retry_after_s
            if action.kind is Kind.PUSH and run.retry_after_s:  # It is rounded up to a delay level.
                run.retry_after_s = next(
                    (s for s in DELAY_LEVELS_S if s >= run.retry_after_s), run.retry_after_s
                )
        finally:
            run.ended_s = min(run.ended_s, trio.current_time())
            if action.timeout_s and run.ended_s - run.began_s >= action.timeout_s - 1e-3:
                run.outcome, run.retry_after_s = "retry", action.retry_after_s
        stage.log(action.name, f"finished {name}: {run.outcome}")

    async def _handle_message(self, message: Message, client: Client, name: str = "") -> Run:
        async def forward() -> None:
            copy = history.Message(
                name=f"{message.text}>{self.action.name}.{len(self.stage.history.messages)}",
                topic=self.action.forwards_to,
                producer=self.action.name,
                key=message.group or "",
                tag=message.tag or "",
                began_s=trio.current_time(),
            )
            properties = {k: v for k, v in message.properties.items() if k not in SET_BY_ARGUMENTS}
            await send(self.stage, client, copy, properties=properties)

        run = Run(
            consumer=self.record,
            message=name or message.text,
            is_dead_letter=DEAD_LETTERS in message.queue.topic
            or "__CONSUMED_TOPIC" in message.properties,
            broker=message.queue.broker,
            attempt=message.delivery_attempt,
            message_id=message.message_id,
            place=place_of(message),
            began_s=trio.current_time(),
        )
        await self._handle(run, forward if self.action.forwards_to else None)
        if self.action.kind is Kind.BROADCAST and run.outcome == "ack":
            run.confirmed_s = run.ended_s  # It keeps its own offsets.
        return run

    # ---- the client library

    async def _loop(self) -> None:
        async def handle_all(messages: Consumer | PopConsumer) -> None:
            async for message in messages:
                run = await self._handle_message(message, client)
                if run.outcome == "retry":
                    message.nack(run.retry_after_s or None, reason="the handler failed")
                else:
                    getattr(message, run.outcome)()

        addresses = self.stage.cluster_url(CONSUMER, self.program)
        environment = self.program.environment
        async with (
            connect(addresses, environment=environment) as client,
            self._open(client) as messages,
            trio.open_nursery() as nursery,
        ):
            self._join()
            for _ in range(self.action.concurrency):
                nursery.start_soon(handle_all, messages)
            await self._wait_for_stop()
            nursery.cancel_scope.cancel() if self.action.is_cancelled else messages.stop()

    def _open(self, client: Client) -> AbstractAsyncContextManager[Consumer | PopConsumer]:
        action, kind = self.action, self.action.kind
        subscriptions = dict.fromkeys(self.record.topics, self._filter)
        if kind.is_lite:
            return client.lite_consumer(
                action.group, action.topics, KEYS, invisible_s=action.lease_s
            )
        if kind.pulls:
            return client.consumer(
                action.group,
                subscriptions,
                from_="last" if action.starts_last else None,
                ordered=kind.is_ordered,
                broadcast=kind is Kind.BROADCAST,
                max_reconsume_times=action.attempts - 1 if action.attempts else "default",
            )
        return client.pop_consumer(
            action.group,
            subscriptions,
            from_="last" if action.starts_last else "first",
            invisible_s=action.lease_s,
            ordered=kind.is_ordered,
            order_by="message_group" if kind is Kind.KEYED_POP else "queue",
            fair=action.is_fair,
        )

    # ---- the worker

    async def _work(self) -> None:
        action = self.action
        app = Worker(invisible_s=action.lease_s, drain_timeout_s=0.1 if action.is_cancelled else 5)
        options: dict[str, Any] = {
            "attempts": action.attempts or "default",
            "timeout_s": action.timeout_s or None,
        }
        if action.retry_after_s and action.attempts != 1:
            options["backoff"] = action.retry_after_s

        def report(run: Run, message: Message) -> None:
            if run.outcome == "release":
                message.release()
            elif run.outcome != "ack":
                raise Reject("it is invalid") if run.outcome == "reject" else Retry("it failed")

        async def handle(message: Message, client: Client) -> None:
            report(await self._handle_message(message, client), message)

        async def run_tick(tick: datetime, message: Message, client: Client) -> None:
            name = f"tick-{tick.timestamp() - EPOCH_S:.0f}"
            report(await self._handle_message(message, client, name), message)

        if action.kind is Kind.PERIODIC:
            job = PERIODIC_GROUP.removeprefix("periodic-")
            app.periodic(job, every=self.stage.history.period_s, **options)(run_tick)
        for topic in () if action.kind is Kind.PERIODIC else self.record.topics:
            app.handler(
                topic,
                group=action.group,
                tags=self._filter,
                from_="last" if action.starts_last else "first",
                concurrency=action.concurrency,
                ordered=action.kind.is_ordered,
                fair=action.is_fair,
                **options,
            )(handle)
        addresses = self.stage.cluster_url(CONSUMER, self.program)
        async with app.running(addresses, environment=self.program.environment) as running:
            self._join()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(running.wait)
                await self._wait_for_stop()
                nursery.cancel_scope.cancel()

    # ---- gRPC

    async def _receive(self) -> None:
        consumer = await SimpleConsumer.open(self.stage, self.record, self._filter)
        await consumer.run(self._handle, self.stop)
