"""Three members behind a stable address, and a client that keeps them busy, in simulated time."""

import random
import tempfile
from collections import Counter
from collections.abc import Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from unittest.mock import patch

import trio
from attrs import define, evolve, field

from chaos.sim.nodes import scheduling
from chaos.sim.nodes.event_log import EventLog
from chaos.sim.nodes.folder import DataDirectories
from chaos.sim.nodes.host import Machine, client_environment
from chaos.sim.nodes.members import CLIENT_PORT, Member, newest_leader, only_cancelled
from chaos.sim.nodes.network import Network, NetworkConditions
from chaos.sim.nodes.server_logs import ServerLogs
from chaos.sim.nodes.task_crashes import children_of
from chaos.sim.search import cluster as clusters
from dledger_py.actors import FailStop
from dledger_py.actors.incarnation import State
from dledger_py.broker.environment import Environment
from dledger_py.broker.node import Node, live
from dledger_py.broker.state.names import pop_retry_topic_name
from dledger_py.client import Client, ClientError, TransactionState, connect
from dledger_py.client.transport.connection import open_connection
from dledger_py.ledger.peers.peer_listener import open_listener
from tests.polling import wait_until

TOPIC, GROUP = "Orders", "billing"
KINDS = ("ordinary", "delayed", "committed", "checked", "retried")
SEND_INTERVAL_S = 0.2


@define(eq=False)
class NodeMember(Member):
    """A member whose process replaces its node as `dledger broker` does."""

    exits: list[FailStop] = field(factory=list)

    async def run_process(self):
        self.process = process = self.machine.boot()
        scheduling.TASKS.set(process.tasks)
        self.config.data_dir.mkdir(parents=True, exist_ok=True)
        # No client dials this socket. It only gives the chore `shared listeners` its work.
        shared = {CLIENT_PORT: open_listener(self.machine.address, CLIENT_PORT + 50, process)}

        def create_node():
            environment = Environment(
                host=process,
                files=process.files,
                client=client_environment(process),
                shared_listeners=shared,
            )
            node = Node(self.config, environment=environment)
            (self.broker,) = node.brokers
            return node

        try:
            with process.scope:
                await live(create_node)
        except FailStop as error:
            self.exits.append(error)
        except BaseException as error:
            if process.alive or only_cancelled(error):
                raise
        finally:
            process.die()
            self.ended.set()

    @property
    def is_running(self):
        children = children_of(self.broker).values() if self.alive else ()
        is_started = bool(children) and all(child.state is State.RUNNING for child in children)
        return is_started and self.broker.context.view().leader is not None


class Undecided(Exception):
    """Leaves a transaction to the broker's check."""


@define(eq=False)
class LoadedGroup:
    cluster: clusters.Cluster
    acknowledged: set[str] = field(factory=set)
    handled: set[str] = field(factory=set)
    failed_sends: list[ClientError] = field(factory=list)
    leaders: list[str] = field(factory=list)
    """The successive leaders."""
    is_sending: bool = True
    _mq: Client = field(default=None)
    _dial: Callable = field(default=None)
    _streams: list = field(factory=list)
    _numbers: count = field(factory=count)

    @property
    def members(self):
        return self.cluster.members

    @property
    def leader(self):
        return newest_leader({member.name: member for member in self.members})

    async def wait(self, condition, what="", timeout_s=30):
        return await wait_until(condition, what, timeout_s=timeout_s, interval_s=0.05)

    async def member(self, role):
        """Wait until all members are running, and return one that has this role."""
        await self.wait(lambda: self.leader and all(m.is_running for m in self.members), "a group")
        return next(m for m in self.members if m.leads == (role == "leader"))

    async def check_every_kind_is_delivered(self):
        bodies = {f"{kind} {next(self._numbers)}" for kind in KINDS}
        async with trio.open_nursery() as nursery:
            for body in sorted(bodies):
                nursery.start_soon(self._send, body)
        await self.wait(lambda: bodies <= self.handled, f"the delivery of {bodies}")

    @asynccontextmanager
    async def keeping_connections(self):
        """Check that the block closes no connection of the client, and none to any member."""
        async with AsyncExitStack() as stack:
            connections = [
                await stack.enter_async_context(
                    open_connection(member.machine.address, CLIENT_PORT, dial=self._dial)
                )
                for member in self.members
            ]
            sockets = [stream._socket for stream in self._streams if not stream._socket.closed]
            yield
            assert [] == [each for each in (*sockets, *connections) if each.closed]

    async def check_messages(self):
        """Check that every acknowledged message is handled, and that none is stored twice."""
        self.is_sending = False
        await self.member("leader")
        await self.wait(lambda: self.acknowledged <= self.handled, "all deliveries", timeout_s=60)
        for topic in (TOPIC, pop_retry_topic_name(GROUP, TOPIC)):
            stored = Counter([(m.body, m.reconsume_times) async for m in self._stored(topic)])
            assert stored
            assert [] == [key for key, times in stored.items() if times > 1]

    async def _stored(self, topic):
        queues = (await self.member("leader")).broker.context.state.queues
        for queue_id, end in queues.ends(topic).items():
            offset = 0
            while offset < end:
                for message in (await self._mq.pull(topic, queue_id, offset)).messages:
                    offset = message.queue_offset + 1
                    yield message

    async def _send(self, body):
        kind = body.split()[0]
        try:
            if kind in ("committed", "checked"):
                with suppress(Undecided):
                    async with self._mq.transaction(TOPIC, body):
                        if kind == "checked":
                            raise Undecided
            else:
                await self._mq.send(TOPIC, body, delay=0.3 if kind == "delayed" else None)
        except ClientError as error:
            self.failed_sends.append(error)
        else:
            self.acknowledged.add(body)

    async def _produce(self):
        async with trio.open_nursery() as nursery:
            for turn in count():
                if self.is_sending:
                    body = f"{KINDS[turn % len(KINDS)]} {next(self._numbers)}"
                    nursery.start_soon(self._send, body)
                if self.leader and [self.leader.config.node] != self.leaders[-1:]:
                    self.leaders.append(self.leader.config.node)
                await trio.sleep(SEND_INTERVAL_S)

    async def _consume(self):
        failed = set()
        async with self._mq.pop_consumer(GROUP, TOPIC, invisible_s=5) as messages:
            async for message in messages:
                body = message.body.decode()
                if body.startswith("retried") and body not in failed:
                    failed.add(body)
                    message.nack(0.3)
                else:
                    self.handled.add(body)
                    message.ack()

    async def run(self, test):
        await self.wait(lambda: self.leader is self.members[0], "the preferred leader")
        await self.member("leader")
        process = Machine("client", "10.0.2.1", self.cluster.network, "1").boot()
        scheduling.TASKS.set(process.tasks)
        environment = client_environment(process)
        self._dial = environment.dial

        async def dial(host, port):
            self._streams.append(stream := await environment.dial(host, port))
            return stream

        async def check(_message):
            return TransactionState.COMMIT

        async with (
            connect(
                self.cluster.name_server_addresses,
                check=check,
                producer_group="shop",
                environment=evolve(environment, dial=dial),
            ) as self._mq,
            trio.open_nursery() as load,
        ):
            await self._mq.create_topic(TOPIC, queues=1)
            load.start_soon(self._produce)
            load.start_soon(self._consume)
            await self.check_every_kind_is_delivered()
            result = await test(self)
            await self.check_messages()
            load.cancel_scope.cancel()
        return result


def with_loaded_group(test):
    """Call `test` with a new group, and then check its messages and its members' logs."""
    event_log, errors = EventLog(), []
    event_log.on_server_event = ServerLogs(members=(), injected=(), fail=errors.append).observe

    async def main(agenda, folder):
        random.seed(1)
        async with trio.open_nursery() as nursery:
            cluster = clusters.Cluster(
                layout=clusters.Layout(members=3, uses_followers=True),
                seed="1",
                network=Network(agenda, random.Random(1), NetworkConditions()),
                folders=DataDirectories(folder),
                event_log=event_log,
                nursery=nursery,
            )
            cluster.start()
            for member in cluster.members:
                member.config = evolve(
                    member.config,
                    preferred_leader="n0",
                    drain_ms=100,
                    transaction_timeout_ms=100,
                    transaction_check_interval_ms=1000,
                )
            try:
                return await LoadedGroup(cluster).run(test)
            except Exception:
                print(*event_log.lines()[-60:], sep="\n")
                raise
            finally:
                event_log.on_server_event = lambda *_event: None
                nursery.cancel_scope.cancel()
                for process in cluster.processes(cluster.servers("servers")):
                    process.die()

    with (
        tempfile.TemporaryDirectory(dir="/dev/shm") as folder,
        event_log.listening(),
        DataDirectories(Path(folder)).watched(),
        patch.object(clusters, "Member", NodeMember),
    ):
        result = scheduling.run(main, Path(folder), seed="1")
    assert [] == errors
    return result
