"""A scenario in which whole broker groups are away while Apache's clients send messages with keys.

Each client has an ordered topic that spans two broker groups, an ordered consumer, and a producer
that runs throughout. More producers start during each outage, before and after a restart of the
name server. All producers of a client use the same message groups.

See also: docs/internals/chaos.md
"""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from itertools import count, cycle, islice
from pathlib import Path
from typing import Final

import trio
from attrs import define, field, frozen

from chaos.apache.driver import CallFailed, Driver, open_driver
from chaos.apache.kinds import INVISIBLE_S, RETRY_DELAY_S
from chaos.apache.limits import ROUTE_REFRESH_INTERVAL_S
from chaos.apache.load import POLL_INTERVAL_S, RECOVERY_TIMEOUT_S, run_program, topic_of
from chaos.apache.programs import DRIVERS
from chaos.apache.report import Report
from chaos.checkers.streams import MESSAGE_GROUPS, SpreadStream, spread_findings
from chaos.load import Say
from chaos.nemesis.groups import restart_name_server, without_group
from chaos.server_logs import unexpected_errors
from chaos.workloads.topic_reader import read_to_end
from dledger_py.admin import groups
from dledger_py.client import connect
from dledger_py.cluster.local import LocalCluster
from dledger_py.remoting.commands.attribute_names import MESSAGE_TYPE

GRPC: Final = "grpc"
CLIENTS: Final = ("java", "go", GRPC)
"""The default clients. The first two use the remoting protocol, and the last is Java's."""
FAULTS: Final = ("kill", "stop", "close")
QUEUES: Final = 2
"""In each broker group. The remoting programs then give each message group its own queue."""
BACKLOG_S: Final = 2.0
"""How long a group delivers nothing before its outage, so that a key that moves is reordered."""
SEND_INTERVAL_S: Final = 0.2


@frozen(kw_only=True)
class Plan:
    """The clients, and the outages, which affect the two broker groups in turn."""

    clients: Sequence[str] = CLIENTS
    faults: Sequence[str] = FAULTS
    times: int = 3
    nodes: int = 3


async def run(directory: Path, plan: Plan, *, say: Say) -> Report:
    """Run the scenario on a new cluster. The client programs must already be built."""
    cluster = LocalCluster(directory, nodes=plan.nodes, groups=2)
    streams = [SpreadStream(client=client, ordered=True) for client in plan.clients]
    async with cluster.running():
        await cluster.wait_leaders()
        await cluster.wait_preferred()
        async with _open_clients(cluster, streams) as clients:
            async with clients.producing():
                await clients.wait_for_sends()
                await clients.locate_messages()
                outages = zip(cycle(plan.faults), cycle(reversed(cluster.layout.broker_names)))
                for number, (fault, group) in enumerate(islice(outages, plan.times), 1):
                    if any(stream.errors for stream in streams):
                        break
                    say(f"outage {number} of {plan.times}: {fault} {group}")
                    await _run_outage(cluster, clients, fault, group)
            say("waiting for the last deliveries")
            await _wait_until(lambda: not any(stream.undelivered for stream in streams))
            await clients.locate_messages()
    findings = [finding for stream in streams for finding in spread_findings(stream)]
    findings += unexpected_errors(directory)
    lines = [*map(_figures, streams), *(f"FAILED {finding}" for finding in findings)]
    lines.append("FAILED" if findings else "passed: no key moved, no loss, no reordering")
    return Report(text="\n".join(lines), findings=tuple(findings))


async def _run_outage(cluster: LocalCluster, clients: _Clients, fault: str, group: str) -> None:
    await clients.allow_consumers(group, allowed=False)
    await trio.sleep(BACKLOG_S)
    async with _away(cluster, fault, group), clients.producing():
        await clients.wait_for_sends(absent=group)
        await restart_name_server(cluster, absent=group)
        restarted_s = trio.current_time()
        async with clients.producing():
            await trio.sleep_until(restarted_s + ROUTE_REFRESH_INTERVAL_S + 1)
            await clients.wait_for_sends(absent=group)
        for stream in clients.streams:
            stream.absences.append((group, restarted_s, trio.current_time()))
    await clients.allow_consumers(group, allowed=True)
    await clients.wait_for_sends()


def _away(cluster: LocalCluster, fault: str, group: str) -> AbstractAsyncContextManager[None]:
    if fault == "close":
        return _closed(cluster, group)
    return without_group(cluster, group, crash=fault == "kill")


@asynccontextmanager
async def _closed(cluster: LocalCluster, group: str) -> AsyncIterator[None]:
    """Close a broker group to producers, and make it elect another leader."""
    await cluster.admin().wipe_write_perm(group)
    await cluster.start(await cluster.kill_leader(group=group))
    yield
    await cluster.admin().add_write_perm(group)


@define(eq=False, kw_only=True)
class _Clients:
    """The programs of all streams."""

    cluster: LocalCluster
    streams: Sequence[SpreadStream]
    driver: Driver | None
    """The program that runs the gRPC clients, if there are any."""
    _producers: list[str] = field(factory=list)
    """The names of the producers that are running in each stream."""
    _numbers: count[int] = field(factory=count)

    @asynccontextmanager
    async def producing(self) -> AsyncIterator[None]:
        """Run one more producer in each stream."""
        name = f"producer{next(self._numbers)}"
        async with trio.open_nursery() as nursery:
            await self.start(nursery, "producer", name)
            self._producers.append(name)
            yield
            self._producers.remove(name)
            nursery.cancel_scope.cancel()

    async def start(self, nursery: trio.Nursery, role: str, name: str) -> None:
        """Start a client in each stream, one at a time."""
        namesrv, folder = self.cluster.namesrv_address, self.cluster.directory / "clients"
        for stream in self.streams:
            ready = trio.Event()
            if stream.client == GRPC:
                assert self.driver is not None
                client = _GrpcClient(self.driver, self.cluster.grpc_endpoints, stream, name)
                nursery.start_soon(client.produce if role == "producer" else client.consume, ready)
            else:
                nursery.start_soon(run_program, stream, role, namesrv, folder, (), ready, name)
            with trio.move_on_after(RECOVERY_TIMEOUT_S):
                await ready.wait()

    async def wait_for_sends(self, *, absent: str | None = None) -> None:
        """Wait until each producer has sent to each message group that is not in `absent`."""
        since_s = trio.current_time()

        def stalled(stream: SpreadStream) -> list[str]:
            names = [f"{topic_of(stream)}-{name}" for name in self._producers]
            return stream.stalled(names, since_s=since_s, absent=absent)

        await _wait_until(lambda: all(s.errors or not stalled(s) for s in self.streams))
        when = f"while {absent} was away" if absent else "although all broker groups were there"
        for stream in self.streams:
            stream.errors += [f"{finding} {when}" for finding in stalled(stream)[:1]]

    async def allow_consumers(self, group: str, *, allowed: bool) -> None:
        """Let one broker group deliver messages, or stop it from doing so."""
        address = self.cluster.layout.group_addresses(group)[
            await self.cluster.wait_leader(group=group)
        ]
        for stream in self.streams:
            name, change = _consumer_group(stream), {"consume_enable": allowed}
            await groups.update(self.cluster.admin(), name, change, broker_address=address)

    async def locate_messages(self) -> None:
        """Read the topics, because a gRPC client does not learn which queue has its message."""
        async with connect(self.cluster.namesrv_address) as client:
            for stream in self.streams:
                for queue in await client.queues(topic := topic_of(stream)):
                    async for message in read_to_end(client, topic, queue.broker, queue.queue_id):
                        stream.locate(message.keys[0], queue.broker, queue.queue_id)


@asynccontextmanager
async def _open_clients(
    cluster: LocalCluster, streams: Sequence[SpreadStream]
) -> AsyncIterator[_Clients]:
    """Create the topics and the consumer groups, and start the consumers."""
    admin, home = cluster.admin(), cluster.directory / "clients" / GRPC
    for stream in streams:
        is_grpc = stream.client == GRPC
        await admin.update_topic(
            topic_of(stream),
            read_queues=QUEUES,
            write_queues=QUEUES,
            order=not is_grpc,
            attributes=f"+{MESSAGE_TYPE}=FIFO" if is_grpc else "",
        )
        await groups.update(admin, _consumer_group(stream), {"consume_message_orderly": True})
    async with AsyncExitStack() as stack:
        driver = None
        if any(stream.client == GRPC for stream in streams):
            driver = await stack.enter_async_context(open_driver(DRIVERS[GRPC].command(home), home))
        clients = _Clients(cluster=cluster, streams=streams, driver=driver)
        async with trio.open_nursery() as consumers:
            await clients.start(consumers, "consumer", "consumer")
            yield clients
            consumers.cancel_scope.cancel()


@frozen
class _GrpcClient:
    """A producer or a simple consumer that behaves like the remoting programs."""

    driver: Driver
    endpoints: str
    stream: SpreadStream
    name: str

    async def produce(self, ready: trio.Event) -> None:
        """Send to each message group in its own task, because the proxy lets a send wait."""
        await self._open(ready, kind="producer")
        async with trio.open_nursery() as nursery:
            for first in range(MESSAGE_GROUPS):
                nursery.start_soon(self._send_from, first)

    async def _send_from(self, first: int) -> None:
        topic = topic_of(self.stream)
        for number in count(first, MESSAGE_GROUPS):
            key = f"{topic}-{self.name}-{number:06d}"
            message = {"topic": topic, "key": key, "body": key, "tag": "chaos", "note": "chaos"}
            line = {"event": "acked", "key": key}
            try:
                await self.driver.call("send", client=self.name, group=f"group{first}", **message)
            except CallFailed as error:
                line = {"event": "failed", "error": str(error)}
            self.stream.record(line, trio.current_time())
            await trio.sleep(SEND_INTERVAL_S)

    async def consume(self, ready: trio.Event) -> None:
        await self._open(ready, kind="simple", group=_consumer_group(self.stream), tags="*")
        call = partial(self.driver.call, client=self.name)
        while True:
            try:
                for message in await call("receive", invisible_s=INVISIBLE_S):
                    line = {"event": "received", "key": message["key"]}
                    self.stream.record(line, trio.current_time())
                    await call("ack", message_id=message["message_id"])
            except CallFailed:
                await trio.sleep(RETRY_DELAY_S)

    async def _open(self, ready: trio.Event, **arguments: str) -> None:
        arguments |= {"endpoints": self.endpoints, "topic": topic_of(self.stream)}
        while not ready.is_set():
            try:
                await self.driver.call("open", client=self.name, **arguments)
                ready.set()
            except CallFailed as error:
                self.stream.failed.append((trio.current_time(), str(error)))
                await trio.sleep(RETRY_DELAY_S)


def _consumer_group(stream: SpreadStream) -> str:
    return f"{topic_of(stream)}-consumer"


async def _wait_until(condition: Callable[[], bool]) -> None:
    with trio.move_on_after(RECOVERY_TIMEOUT_S):
        while not condition():  # noqa: ASYNC110 - the output of other processes
            await trio.sleep(POLL_INTERVAL_S)


def _figures(stream: SpreadStream) -> str:
    homes = ", ".join(
        " and ".join(f"{broker}/{queue_id}" for broker, queue_id in queues)
        for _group, queues in sorted(stream.queues.items())
    )
    return (
        f"  {stream.client}: {len(stream.acknowledged)} acknowledged, {len(stream.failed)} failed, "
        f"{stream.duplicate_count} delivered twice; the message groups are in {homes}"
    )
