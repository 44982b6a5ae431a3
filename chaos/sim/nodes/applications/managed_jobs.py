"""Jobs that wait, and an operator who runs, cancels and purges them."""

from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from math import inf
from random import Random

import trio
from attrs import define, field

from chaos.sim.nodes.applications.context import RETRY_DELAY_S, Context
from chaos.sim.nodes.applications.model import PREFIX
from chaos.sim.nodes.clients import Clients
from chaos.sim.nodes.host import Machine
from chaos.sim.nodes.mix import Feature
from chaos.sim.nodes.scheduling import TASKS
from dledger_py.client import Client, ClientError, Message, Queue, ResponseError
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.job_actions import EndWait, PurgeQueue
from dledger_py.remoting.commands.job_lists import JobRow, JobRows, ListJobs
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode

NAME = f"{PREFIX}Jobs"
"""The name of the topic and of its consumer group."""

JOB_INTERVAL_S = 0.7
ACTION_INTERVAL_S = 1.0
DELAYS_S = (3.0, 12.0, 25.0, 35.0)
"""The longer delays start in ring 1 of the wheel, so ids become outdated."""

CLOCK_ERROR_S = 5.0
PURGE_PROBABILITY = 0.05
IN_TRANSIT_S = 10.0
"""How long a message that was popped before an action may take to reach its handler."""


@define(kw_only=True)
class _Job:
    is_scheduled: bool
    """Otherwise, the job fails once, and waits for its retry."""
    may_be_ready_s: float
    stored_s: float = inf
    ran_s: list[float] = field(factory=list)
    """When the consumer received the job after its wait."""
    releases: dict[str, set[str]] = field(factory=dict)
    """When the job left the timer wheel, for each time at which it was due."""
    dropped_s: float = inf
    """When a cancellation or a purge of the job was confirmed."""
    may_be_dropped: bool = False


@define(eq=False, kw_only=True)
class ManagedJobs:
    """Sends jobs, and acts on them through any member."""

    context: Context
    clients: Clients
    members: tuple[str, ...]
    machine: Machine
    random: Random
    _jobs: dict[str, _Job] = field(factory=dict)
    _listed: list[JobRow] = field(factory=list)
    _has_doubtful_purge: bool = False

    def finding(self) -> str | None:
        """Describe a job that ran twice, ran after it was dropped, or has not run."""
        return None if self.context.mix.may_lose_writes else next(self._findings(), None)

    def _findings(self) -> Iterator[str]:
        for key, job in self._jobs.items():
            if any(len(times) > 1 for times in job.releases.values()):
                yield f"jobs: {key} left the timer wheel twice: {job.releases}"
            if job.ran_s and job.ran_s[0] > job.dropped_s + IN_TRANSIT_S:
                yield f"jobs: {key} was dropped at {job.dropped_s:.1f} s, but ran later"
        if Feature.TRIMMING not in self.context.mix and not self._has_doubtful_purge:
            for key, job in self._jobs.items():
                if job.stored_s < inf and not (job.ran_s or job.may_be_dropped):
                    yield f"jobs: {key} has never run"

    async def run(self) -> None:
        """Run until cancelled."""
        definition = CreateTopic(topic=NAME, read_queue_nums=1, write_queue_nums=1, perm=6)

        async def define_topic(connection: Connection) -> None:
            await connection.call(definition)

        await self.clients.keep_trying(define_topic, self.members, self.random)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_application)
            while self.context.is_producing:
                await trio.sleep(self.random.expovariate(1 / ACTION_INTERVAL_S))
                with suppress(ClientError):
                    async with self.clients.dial(self.random.choice(self.members)) as connection:
                        is_purge = self.random.random() < PURGE_PROBABILITY
                        await (self._purge if is_purge else self._end_wait)(connection)

    async def _run_application(self) -> None:
        process = self.machine.boot()
        TASKS.set(process.tasks)
        numbers = count()
        while True:
            with suppress(ClientError):
                async with self.context.connect(process) as client, trio.open_nursery() as nursery:
                    nursery.start_soon(self._consume, client)
                    while self.context.is_producing:
                        await self._send(client, f"job{next(numbers)}")
                        await trio.sleep(self.random.expovariate(1 / JOB_INTERVAL_S))
            await trio.sleep(RETRY_DELAY_S)

    async def _send(self, client: Client, key: str) -> None:
        delay_s = self.random.choice(DELAYS_S) if self.random.random() < 0.5 else None
        ready_s = trio.current_time() + (delay_s or 0) - CLOCK_ERROR_S
        job = self._jobs[key] = _Job(is_scheduled=delay_s is not None, may_be_ready_s=ready_s)
        with suppress(ClientError):
            queue = Queue(NAME, "broker-a", 0)
            await client.send(NAME, key, queue=queue, delay=delay_s, idempotency_key=key)
            job.stored_s = trio.current_time()

    async def _consume(self, client: Client) -> None:
        while True:
            with suppress(ClientError):
                async with client.pop_consumer(
                    NAME, NAME, from_="first", invisible_s=5
                ) as consumer:
                    async for message in consumer:
                        self._handle(message)
            await trio.sleep(RETRY_DELAY_S)

    def _handle(self, message: Message) -> None:
        job, properties = self._jobs[message.body.decode()], message.properties
        if not (job.is_scheduled or message.reconsume_times):
            message.nack(retry_after=self.random.choice(DELAYS_S))
            return
        job.ran_s.append(trio.current_time())
        if released_ms := properties.get(props.TIMER_DEQUEUE_MS):
            job.releases.setdefault(properties[props.TIMER_OUT_MS], set()).add(released_ms)
        message.ack()

    async def _end_wait(self, connection: Connection) -> None:
        """Act on a job from a list that may be outdated, and that may have been acted on before."""
        if not self._listed or self.random.random() < 0.3:
            state = self.random.choice(("retrying", "scheduled"))
            reply = await connection.call(ListJobs(consumer_group=NAME, state=state, limit=20))
            self._listed = [*self._listed[-10:], *decode_body(JobRows, reply.body).rows]
            return
        row, cancel = self.random.choice(self._listed), self.random.random() < 0.5
        job = self._jobs[row.preview]
        was_excused, job.may_be_dropped = job.may_be_dropped, job.may_be_dropped or cancel
        if not cancel:
            job.may_be_ready_s = 0
        try:
            await connection.call(
                EndWait(consumer_group=NAME, topic=NAME, job_id=row.id, cancel=cancel)
            )
        except ResponseError as error:
            if error.code == ResponseCode.NO_MESSAGE:
                job.may_be_dropped = was_excused
            raise
        self.context.event_log.add("job", f"{'cancelled' if cancel else 'ran'} {row.preview}")
        self.context.exercised.add(Feature.JOB_ACTIONS)
        if cancel:
            job.dropped_s = min(job.dropped_s, trio.current_time())

    async def _purge(self, connection: Connection) -> None:
        scheduled, began_s = self.random.random() < 0.5, trio.current_time()
        was_doubtful, self._has_doubtful_purge = self._has_doubtful_purge, True
        await connection.call(PurgeQueue(consumer_group=NAME, topic=NAME, scheduled=scheduled))
        self._has_doubtful_purge = was_doubtful
        self.context.event_log.add("job", f"purged, with scheduled={scheduled}")
        now_s = trio.current_time()
        for job in self._jobs.values():
            if scheduled or not job.is_scheduled:
                job.may_be_dropped = True
                if job.stored_s < began_s:
                    job.dropped_s = min(job.dropped_s, now_s)
            else:  # It is purged only if it has reached the topic.
                job.may_be_dropped |= job.may_be_ready_s <= now_s
