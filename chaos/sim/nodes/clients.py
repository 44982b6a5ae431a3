"""The clients of a simulated cluster. They run the public client library on separate machines.

Each client records an event from `chaos.checkers` before and after every attempt. The events are
also written to the event log, so that the run's checksum covers them.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from random import Random

import trio
from attrs import define, field

from chaos.checkers.history import (
    Acknowledged,
    Event,
    OffsetCommitted,
    OffsetRead,
    Received,
    Refused,
    Sent,
    Stored,
    Unknown,
)
from chaos.recorder import Recorder
from chaos.sim.nodes.event_log import EventLog, Violation
from chaos.sim.nodes.host import Machine, Process, client_environment
from chaos.sim.nodes.members import CLIENT_PORT, address_of, only_cancelled
from chaos.sim.nodes.scheduling import TASKS
from dledger_py.client import (
    Client,
    ClientError,
    Message,
    NoQueue,
    SendRefused,
    SendUncertain,
    connect,
)
from dledger_py.client.credentials import Credentials
from dledger_py.client.transport.connection import Connection, open_connection
from dledger_py.remoting.commands.capabilities import GetFeatureLevel
from dledger_py.remoting.commands.operations import (
    ChangeMembers,
    TransferLeadership,
    UpdateBrokerConfig,
)
from dledger_py.remoting.wire.schema import Request

TOPIC = "Sim"
GROUP = "sim-consumers"
COMMITTER_GROUP = "sim-keeper"
QUEUES = 3
COMMITTER_PAUSE_S = 0.5
RETRY_DELAY_S = 0.5


@define(eq=False)
class Clients:
    """One client machine with its producers, consumer and offset committer."""

    machine: Machine
    recorder: Recorder
    event_log: EventLog
    random: Random
    pause_s: float
    """The mean time between two sends of one producer."""
    producers: int
    name_servers: Sequence[str]
    credentials: Credentials | None = None
    stopped: bool = False
    acknowledged: int = 0
    sending: int = 0
    """The number of messages that are in flight or being retried."""
    _process: Process = field(init=False)
    _offset: int = 0

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the clients until cancelled."""
        self._process = process = self.machine.boot()
        TASKS.set(process.tasks)
        try:
            with process.scope:
                task_status.started()
                while True:
                    try:
                        async with self.connected() as client, trio.open_nursery() as nursery:
                            for number in range(self.producers):
                                nursery.start_soon(self._produce, client, number)
                            nursery.start_soon(self._consume, client)
                            nursery.start_soon(self._commit_offsets, client)
                    except ClientError:
                        await trio.sleep(RETRY_DELAY_S)
        except BaseException as error:
            if process.alive or only_cancelled(error):
                raise
        finally:
            process.die()

    def die(self) -> None:
        self._process.die()

    def connected(self, client_id: str = "") -> AbstractAsyncContextManager[Client]:
        """Connect a client from this machine. By default, its id is the machine's name."""
        TASKS.set(self._process.tasks)
        return connect(
            self.name_servers,
            client_id=client_id or self.machine.name,
            access_key=self.credentials.access_key if self.credentials else None,
            secret_key=self.credentials.secret_key if self.credentials else None,
            environment=client_environment(self._process),
        )

    def dial(self, member: str) -> AbstractAsyncContextManager[Connection]:
        """Open a connection from this machine to a member."""
        TASKS.set(self._process.tasks)
        dial = client_environment(self._process).dial
        return open_connection(
            address_of(member), CLIENT_PORT, dial=dial, credentials=self.credentials
        )

    async def keep_trying(
        self, work: Callable[[Connection], Awaitable[None]], members: Sequence[str], random: Random
    ) -> None:
        """Run `work` on a connection to one of the members, and start over after each error."""
        while True:
            try:
                async with self.dial(random.choice(members)) as connection:
                    return await work(connection)
            except ClientError as error:
                self.event_log.add(self.machine.name, f"request failed: {error}")
            await trio.sleep(RETRY_DELAY_S)

    async def _produce(self, client: Client, number: int) -> None:
        name = f"{self.machine.name}p{number}"
        count = 0
        while not self.stopped:
            value = f"{name}-{count:06d}"
            self._add(Sent(at_ns=self._now(), producer=name, value=value))
            body = value.encode().ljust(self.random.choice((20, 100, 100, 3000)), b".")
            queue = count % QUEUES
            count += 1
            self.sending += 1
            try:
                receipt = await client.send(TOPIC, body, queue=queue)
            except SendUncertain:
                self._add(Unknown(at_ns=self._now(), producer=name, value=value))
            except SendRefused, NoQueue:  # A closed broker group has no queues to send to.
                self._add(Refused(at_ns=self._now(), producer=name, value=value))
            else:
                self.acknowledged += 1
                self._add(
                    Acknowledged(
                        at_ns=self._now(),
                        producer=name,
                        value=value,
                        queue_id=receipt.queue_id,
                        offset=receipt.queue_offset,
                    )
                )
            finally:
                self.sending -= 1
            await trio.sleep(self.random.expovariate(1 / self.pause_s))

    async def _consume(self, client: Client) -> None:
        name = f"{self.machine.name}c"
        while True:
            try:
                async with client.consumer(GROUP, {TOPIC: "*"}, from_="first") as messages:
                    async for message in messages:
                        async with message.ack_on_success():
                            self._add(
                                Received(
                                    at_ns=self._now(),
                                    consumer=name,
                                    value=value_of(message.body),
                                    queue_id=message.queue.queue_id,
                                    offset=message.queue_offset,
                                )
                            )
            except ClientError as error:
                self.event_log.add(name, f"consumer ended: {error}")
                await trio.sleep(RETRY_DELAY_S)

    async def _commit_offsets(self, client: Client) -> None:
        """Commit increasing offsets for this machine's consumer group, and read each one back."""
        group = f"{COMMITTER_GROUP}-{self.machine.name}"
        is_registered = False
        while not self.stopped:
            self._offset += 1
            queue_id = self._offset % QUEUES
            location = (TOPIC, queue_id)
            try:
                # The broker rejects offsets from a consumer group that has never pulled.
                if not is_registered:
                    await client.pull(*location, 0, group=group)
                    is_registered = True
                await client.commit_offset(group, *location, self._offset)
                self._add(
                    OffsetCommitted(
                        at_ns=self._now(), group=group, queue_id=queue_id, offset=self._offset
                    )
                )
                began_ns = self._now()
                read_offset = await client.committed_offset(group, *location)
                self._add(
                    OffsetRead(
                        began_ns=began_ns,
                        at_ns=self._now(),
                        group=group,
                        queue_id=queue_id,
                        offset=read_offset,
                    )
                )
            except ClientError as error:
                is_registered = False
                self.event_log.add(self.machine.name, f"offset unknown: {error}")
            await trio.sleep(self.random.expovariate(1 / COMMITTER_PAUSE_S))

    async def inspect(self) -> None:
        """Record the contents of every queue. Raise Violation if a read makes no progress."""
        for queue_id in range(QUEUES):
            for message in await self.read(TOPIC, queue_id):
                value = value_of(message.body)
                self._add(Stored(value=value, queue_id=queue_id, offset=message.queue_offset))

    async def read(self, topic: str, queue_id: int) -> list[Message]:
        """Read a queue from start to end. Raise Violation if a read makes no progress."""
        messages: list[Message] = []
        async with self.connected() as client:
            offset = await self._retry(client.min_offset, topic, queue_id)
            end = await self._retry(client.max_offset, topic, queue_id)
            while offset < end:
                result = await self._retry(client.pull, topic, queue_id, offset)
                messages += result.messages
                if result.next_offset <= offset:
                    raise Violation(f"queue {queue_id} is stuck at offset {offset} of {end}")
                offset = result.next_offset
        return messages

    async def _retry[ResultT](
        self, call: Callable[..., Awaitable[ResultT]], *args: object
    ) -> ResultT:
        """Retry until the call succeeds. Calls can fail just after corruption is detected."""
        while True:
            try:
                return await call(*args)
            except ClientError as error:
                self.event_log.add(self.machine.name, f"read failed: {error}")
                await trio.sleep(RETRY_DELAY_S)

    async def transfer(self, leader: str, to: str) -> None:
        """Ask the leader to transfer leadership."""
        await self._request(leader, TransferLeadership(transferee_id=to), f"hand over to {to}")

    async def change_setting(self, member: str) -> None:
        """Ask a member to change a setting that no workload depends on."""
        body = b"enableMixedMessageType=true"
        await self._request(member, UpdateBrokerConfig(), "change a setting", body)

    async def change(self, leader: str, request: ChangeMembers) -> bool:
        """Ask the leader to change the members, and return whether it has confirmed that."""
        replaced = f" in place of {request.replaces}" if request.replaces else ""
        return await self._request(leader, request, f"{request.change} {request.node}{replaced}")

    async def _request(
        self, leader: str, request: Request[None], description: str, body: bytes = b""
    ) -> bool:
        """Send a request, log the outcome, and return whether it has succeeded."""
        outcome = "done"
        try:
            async with self.dial(leader) as connection:
                await connection.call(request, body)
        except ClientError as error:
            outcome = str(error)
        self.event_log.add(self.machine.name, f"asked {leader} to {description}: {outcome}")
        return outcome == "done"

    def _add(self, event: Event) -> None:
        self.recorder.add(event)
        self.event_log.add(self.machine.name, _brief(event))

    def _now(self) -> int:
        return int(trio.current_time() * 1e9)


async def wait_for_level(level: int, connection: Connection) -> None:
    """Wait until the broker group has reached a feature level."""
    while (await connection.call(GetFeatureLevel())).header.level < level:  # noqa: ASYNC110 - the state of another process
        await trio.sleep(RETRY_DELAY_S)


def value_of(body: bytes) -> str:
    """Return the value that identifies the message with this body."""
    return body.rstrip(b".").decode()


def _brief(event: Event) -> str:
    match event:
        case Sent() | Unknown() | Refused():
            return f"{type(event).__name__} {event.value}"
        case Acknowledged() | Received() | Stored():
            return f"{type(event).__name__} {event.value} {event.queue_id}/{event.offset}"
        case OffsetCommitted() | OffsetRead():
            return f"{type(event).__name__} {event.queue_id} {event.offset}"
        case _:
            return type(event).__name__
