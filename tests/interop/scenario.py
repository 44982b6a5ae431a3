"""Runs one client's producer and consumer programs, optionally with a fault in between."""

import math
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import grants
import trio
from attrs import define, field, frozen
from history_checks import History, conversation_problems, problems, transaction_problems
from operator_calls import ask_consumers, send_one
from programs import Program
from security import OPEN, Access

from chaos.apache.load import read_events
from chaos.checkers.streams import Limit, Stream, effects
from dledger_py.admin import Admin
from dledger_py.client.errors import ClientError
from dledger_py.cluster.errors import ClusterError
from tests.polling import Changes, wait_until

READY_TIMEOUT_S = 90.0
"""A JVM starts slowly while other clusters and JVMs share the machine."""

ROUTE_TIMEOUT_S = 15.0
END_TIMEOUT_S = 15.0
CONSUME_TIMEOUT_S = 75.0
"""How long to wait for acknowledged messages after the last send. A client looks up the leader
every 30 s, and its consumer may need two rounds: one for the route and one to rebalance.
"""

TRANSACTIONS_TIMEOUT_S = 150.0
"""How long to wait for every transaction to end. A half message is checked after 6 s and then every
30 s. A new leader learns of a producer from its heartbeat, which can come up to 30 s after the
producer has refreshed its route.
"""

TAIL_LINES = 12


class ScenarioFailed(Exception):
    """A program failed. The message names the program and shows the end of its logs."""


@frozen(kw_only=True)
class Result:
    client: str
    scenario: str
    history: History | None
    """The history, or None if the program verified the result itself."""
    duration_s: float
    problems: tuple[str, ...]
    consumer_pause_s: float | None = None
    """The pause after the leader was killed, if it was measured."""


@define
class Running:
    """A running client program."""

    name: str
    process: trio.Process
    folder: Path
    hear: Callable[[dict[str, object]], None]
    is_ready: bool = False
    _all_heard: trio.Event = field(factory=trio.Event, init=False)
    _ready_or_over: trio.Event = field(factory=trio.Event, init=False)

    async def listen(self) -> None:
        await read_events(self.process, self._record)
        self._all_heard.set()
        self._ready_or_over.set()

    def _record(self, line: dict[str, object]) -> None:
        if line.get("event") == "ready":
            self.is_ready = True
            self._ready_or_over.set()
        self.hear(line)

    async def wait_ready(self) -> None:
        with trio.move_on_after(READY_TIMEOUT_S):
            await self._ready_or_over.wait()
            if self.is_ready:
                return
            raise self.failed("it ended before it was ready")
        raise self.failed(f"not ready within {READY_TIMEOUT_S:g} s")

    async def wait_end(self, timeout_s: float) -> None:
        """Wait until the program has exited successfully and its last line has been read."""
        with trio.move_on_after(timeout_s):
            code = await self.process.wait()
            await self._all_heard.wait()
            if code != 0:
                raise self.failed(f"exit code {code}")
            return
        raise self.failed(f"not at its end after {timeout_s:g} s")

    def failed(self, what: str) -> ScenarioFailed:
        return ScenarioFailed(
            f"{self.name}: {what}" + "".join(map(_tail, sorted(self.folder.glob("*.log"))))
        )


@define
class Scenario:
    """A run of a producer and a consumer.

    `disturb` is called once, when a third of the sends have been acknowledged. If `sql` is set,
    `history` must know which messages the expression selects.
    """

    program: Program
    name: str
    namesrv: str
    folder: Path
    count: int
    interval_ms: int
    limit_s: int
    access: Access = OPEN
    disturb: Callable[[], Awaitable[object]] | None = None
    sql: str | None = None
    """The SQL92 expression that the consumer subscribes to instead of the tag."""
    converses: bool = False
    """Whether to run a requester and a replier instead of a producer and a consumer."""
    history: History = field(factory=History)
    pause_limit: Limit | None = None
    """The longest pauses that `disturb` may cause."""
    _stream: Stream = field(factory=lambda: Stream(client="", ordered=False), init=False)
    _disturbed_at_s: float | None = field(default=None, init=False)
    _changes: Changes = field(factory=Changes, init=False)

    async def run(self) -> Result:
        started_at = time.monotonic()
        found: list[str] = []
        try:
            if self.converses:
                found += await self._converse()
            else:
                await self._play()
        except (ScenarioFailed, ClusterError, ClientError) as error:
            found.append(str(error))
        found += self._problems(failures_allowed=self.disturb is not None)
        consumer_pause_s = self._consumer_pause_s()
        if self.pause_limit is not None:
            found += self.pause_limit.violations(
                send_pause_s=self.history.longest_pause_s, consumer_pause_s=consumer_pause_s or 0.0
            )
        return Result(
            client=self.program.name,
            scenario=self.name,
            history=self.history,
            duration_s=time.monotonic() - started_at,
            problems=tuple(found),
            consumer_pause_s=consumer_pause_s,
        )

    def _consumer_pause_s(self) -> float | None:
        """Return the consumer's pause, or None for transactions and requests, which differ."""
        if self._disturbed_at_s is None or not self._stream.acknowledged:
            return None
        return effects(self._stream, [self._disturbed_at_s])[0].consumer_pause_s

    def _problems(self, *, failures_allowed: bool) -> list[str]:
        self.history.deduplicated = self.program.gives_ids
        judge = conversation_problems if self.converses else problems
        return judge(self.history, wanted=self.count, failures_allowed=failures_allowed)

    async def _play(self) -> None:
        topic = f"interop-{self.program.name}-{self.name}"
        if self.disturb is not None:
            await self._play_disturbed(topic, self.disturb)
            return
        if not self.program.creates_topics:
            await self.access.admin(self.namesrv).update_topic(topic, cluster="DefaultCluster")
        async with self._started("producer", topic) as producer:
            await producer.wait_ready()
            await self._wait_route(topic)
            async with self._started("consumer", topic) as consumer:
                await consumer.wait_ready()
                await self._finish(producer, consumer)

    async def _play_disturbed(self, topic: str, disturb: Callable[[], Awaitable[object]]) -> None:
        """Run with a fault. The consumer starts first, so its startup does not count as a pause."""
        await self.access.admin(self.namesrv).update_topic(topic, cluster="DefaultCluster")
        await self._wait_route(topic)
        history = self.history
        async with self._started("consumer", topic) as consumer:
            await consumer.wait_ready()
            async with self._started("producer", topic) as producer:
                await producer.wait_ready()
                await self._wait(
                    lambda: len(history.acked) >= self.count // 3 and bool(history.received),
                    producer,
                )
                if len(history.acked) >= self.count:
                    raise consumer.failed("it consumed nothing while the producer was sending")
                self._disturbed_at_s = time.monotonic()
                await disturb()
                await self._finish(producer, consumer)

    async def _finish(self, producer: Running, consumer: Running) -> None:
        await producer.wait_end(self.limit_s + END_TIMEOUT_S)
        with trio.move_on_after(CONSUME_TIMEOUT_S):
            await self._wait(lambda: not self.history.missing, consumer)
        assert consumer.process.stdin is not None
        await consumer.process.stdin.aclose()
        await consumer.wait_end(END_TIMEOUT_S)

    async def _converse(self) -> list[str]:
        """Run requests and replies, and then query the replier through every member."""
        topic = f"interop-{self.program.name}-{self.name}"
        found: list[str] = []
        await self.access.admin(self.namesrv).update_topic(topic, cluster="DefaultCluster")
        await self._wait_route(topic)
        async with self._started("replier", topic) as replier:
            await replier.wait_ready()
            await self._wait_consuming(topic, replier)
            async with self._started("requester", topic) as requester:
                await requester.wait_ready()
                if self.disturb is not None:
                    await self._wait(
                        lambda: len(self.history.replied) >= self.count // 3, requester
                    )
                    await self.disturb()
                await requester.wait_end(self.limit_s + END_TIMEOUT_S)
            if self.disturb is None:
                found += await ask_consumers(self.access, self.namesrv, topic, f"{topic}-replier")
            assert replier.process.stdin is not None
            await replier.process.stdin.aclose()
            await replier.wait_end(END_TIMEOUT_S)
        return found

    async def _wait_consuming(self, topic: str, replier: Running) -> None:
        """Wait until the replier has its queues, which can take ten seconds with Go."""
        await send_one(self.access, self.namesrv, topic)
        with trio.move_on_after(READY_TIMEOUT_S):
            await self._wait(lambda: bool(self.history.received), replier)
        if not self.history.received:
            raise replier.failed(f"it consumed nothing within {READY_TIMEOUT_S:g} s")

    async def _wait_route(self, topic: str) -> None:
        """Wait until the name server knows `topic`. Go's consumer cannot start before that."""
        with trio.move_on_after(ROUTE_TIMEOUT_S):
            while topic not in await self.access.admin(self.namesrv).topic_list():  # noqa: ASYNC110
                await trio.sleep(0.1)
            return
        raise ScenarioFailed(f"no route for {topic!r} after {ROUTE_TIMEOUT_S:g} s")

    @asynccontextmanager
    async def _started(self, role: str, topic: str) -> AsyncIterator[Running]:
        """Run a program, and kill it at the end of the block if it is still running."""
        folder = self.folder / role
        folder.mkdir(parents=True)
        group = f"{topic}-{role}"
        arguments = {
            "namesrv": self.namesrv,
            "topic": topic,
            "group": group,
            # A consumer runs until it is told to stop. It may also receive messages whose sends
            # were reported as failed, so a count would stop it before the last acknowledged
            # message.
            "count": 0 if role == "consumer" else self.count,
            "interval-ms": self.interval_ms,
            "deadline-s": 10 * self.limit_s if role in ("consumer", "replier") else self.limit_s,
            "log": folder / "client.log",
        }
        if role == "consumer" and self.sql is not None:
            arguments["sql"] = self.sql
        command = [*self.program.command(folder), role]
        for name, value in arguments.items():
            command += [f"--{name}", str(value)]
        env = await self.access.admit(group, grants.grants_for_role(role, topic, group))
        with (folder / "stderr.log").open("wb") as stderr:
            process = await trio.lowlevel.open_process(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr, env=env
            )
        running = Running(f"{self.program.name} {role}", process, folder, self._handle_line)
        failure: Exception | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(running.listen)
            try:
                yield running
            except Exception as error:  # It is raised below, outside the nursery's exception group.
                failure = error
            finally:
                process.kill()
                with trio.CancelScope(shield=True):
                    await process.wait()
        if failure is not None:
            raise failure

    def _handle_line(self, line: dict[str, object]) -> None:
        now_s = time.monotonic()
        self.history.take(line, now_s)
        self._stream.record(line, now_s)
        self._changes.notify()

    async def _wait(self, condition: Callable[[], bool], program: Running) -> None:
        """Wait until the output makes `condition` true, or until `program` exits."""
        await wait_until(
            lambda: condition() or program.process.poll() is not None,
            timeout_s=math.inf,
            interval_s=1,
            changes=self._changes,
        )


@define
class TransactionScenario(Scenario):
    """A run that sends half messages and checks their outcomes."""

    def _problems(self, *, failures_allowed: bool) -> list[str]:
        history = self.history
        return transaction_problems(history, wanted=self.count, failures_allowed=failures_allowed)

    async def _play(self) -> None:
        topic = f"interop-{self.program.name}-{self.name}"
        admin, history = self.access.admin(self.namesrv), self.history
        await admin.update_topic(topic, cluster="DefaultCluster")
        async with (
            self._started("consumer", topic) as consumer,
            self._started("transactions", topic) as producer,
        ):
            await consumer.wait_ready()
            await producer.wait_ready()
            if self.disturb is not None:
                await self._wait(lambda: len(history.prepared) >= self.count // 3, producer)
                await self.disturb()
            await self._wait(lambda: len(history.prepared) >= self.count, producer)
            with trio.move_on_after(TRANSACTIONS_TIMEOUT_S) as waiting:
                await self._wait(
                    lambda: not (history.not_committed or history.not_checked), consumer
                )
                await self._wait_none_pending(admin)
            if waiting.cancelled_caught:
                raise producer.failed("some of its transactions have not ended")
            for program in (producer, consumer):
                assert program.process.stdin is not None
                await program.process.stdin.aclose()
                await program.wait_end(END_TIMEOUT_S)

    async def _wait_none_pending(self, admin: Admin) -> None:
        """Wait until every transaction has ended.

        A wrongly delivered message from a rolled-back transaction would have arrived by then.
        """
        while any(  # noqa: ASYNC110
            state.table["transactionsPending"] != "0" for state in await admin.broker_status()
        ):
            await trio.sleep(1)


def _tail(log: Path) -> str:
    try:
        lines = log.read_text(errors="replace").splitlines()[-TAIL_LINES:]
    except OSError:
        return ""
    return "".join(f"\n    {line[:300]}" for line in [f"{log} ends with", *lines]) if lines else ""
