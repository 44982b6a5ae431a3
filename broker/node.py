"""One process: a member of a broker group, or of each of several.

    node
    ├─ peer acceptor  the one listener for peers, if there are several groups
    ├─ broker-a       a whole member: ledger, queues, handlers, a port for clients (see `app`)
    ├─ broker-b
    └─ handover       hands the leadership of all groups over before a planned stop; a single member
                      does so by itself

Members of different groups share the event loop, the listener for peers and the disk, and nothing
else: each has a directory of its own, and a thread that writes its log. They start and serve
independently. But they end together: a failed write or a damaged log of one ends the process,
because the others are on the same disk, and because an operator looks after a process, not after
half of one.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, Never

import structlog
import trio
from attrs import define

from dledger_py.actors import (
    Actor,
    Child,
    FailStop,
    Inbox,
    RestartsExhausted,
    Supervisor,
    TreeNode,
)
from dledger_py.broker.app import Broker
from dledger_py.broker.components import Components
from dledger_py.broker.environment import Environment
from dledger_py.broker.leadership.handover import handover_child
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.group_identity import note_founders
from dledger_py.broker.settings.start_checks import (
    check_start,
    open_metrics_port,
    reason_against_proxy,
    wait_for_names,
)
from dledger_py.broker.store.descriptors import reserve_for_members
from dledger_py.ledger.config import split_address
from dledger_py.ledger.credentials import PeerCredentials
from dledger_py.ledger.errors import Reopen
from dledger_py.ledger.peer_acceptor import PeerAcceptor
from dledger_py.ledger.peer_listener import open_listener
from dledger_py.monitoring.endpoint import Endpoint
from dledger_py.proxy import app
from dledger_py.runtime import process
from dledger_py.runtime.addresses import join_address
from dledger_py.runtime.inherited_listeners import inherited_listeners
from dledger_py.runtime.port_checks import CannotListen

log = structlog.get_logger()

REOPENINGS_MAX: Final = 5
REOPENINGS_S: Final = 600
"""At most so many attempts in this time to repair something by opening the ledger again. If more
are needed, opening does not repair it, and the process ends."""


class Node:
    """The members of one process, run under one supervisor."""

    def __init__(
        self,
        config: BrokerConfig,
        *,
        on_ready: Callable[[], None] | None = None,
        environment: Environment | None = None,
        components: Components | None = None,
    ) -> None:
        """`on_ready` is called when all members answer clients. Raises: FailStop."""
        environment = environment or Environment()
        environment.memory.resize(config.client_memory_bytes)
        groups = config.by_group()
        self._on_ready = on_ready
        self._unready = len(groups)
        shared, files = len(groups) > 1, config.ledger.tls
        credentials = PeerCredentials(config.node, files) if shared and files is not None else None
        self.peer_acceptor = _peer_acceptor(config, environment, credentials) if shared else None
        self.brokers = tuple(
            Broker(
                each,
                on_ready=self._one_ready,
                environment=environment,
                peer_acceptor=self.peer_acceptor,
                peer_credentials=credentials,
                components=components,
            )
            for each in groups
        )
        members = [_child(b.context.config.broker_name, _Member(b)) for b in self.brokers]
        if self.peer_acceptor is not None:
            handover = handover_child(tuple(broker.context for broker in self.brokers))
            acceptor = _child("peer acceptor", self.peer_acceptor)
            members = [acceptor, *members, handover]
        self.supervisor = Supervisor("node", members)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled, which is a polite stop. Raises: FailStop."""
        try:
            await self.supervisor.serve(task_status=task_status)
        finally:
            if self.peer_acceptor is not None:
                self.peer_acceptor.listener.close()

    def tree(self) -> TreeNode:
        """The supervision tree as it is at this moment."""
        return self.supervisor.tree()

    def _one_ready(self) -> None:
        self._unready -= 1
        if not self._unready and self._on_ready is not None:
            self._on_ready()


@define(eq=False)
class _Member:
    """A member as an actor of the process. Ready at once: groups start side by side."""

    broker: Broker

    async def run(self, inbox: Inbox[Never]) -> None:
        group = self.broker.context.config.broker_name
        inbox.ready()
        with structlog.contextvars.bound_contextvars(group=group):
            try:
                await self.broker.live(inbox)
            except RestartsExhausted as error:
                raise FailStop(f"the member of group {group} cannot go on: {error}") from error

    def tree(self) -> TreeNode:
        return self.broker.tree()


async def live(
    make: Callable[[], Node], task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Run a node until cancelled. If a ledger has to be opened again, a new node takes its place:
    neither its state nor the queue files can be rewound. Raises: FailStop."""
    begun_s: deque[float] = deque(maxlen=REOPENINGS_MAX)
    while True:
        try:
            await make().run(task_status)
            return
        except Reopen as error:
            if len(begun_s) == REOPENINGS_MAX and begun_s[0] > trio.current_time() - REOPENINGS_S:
                raise
            begun_s.append(trio.current_time())
            log.warning("broker.reopened", reason=str(error))
            task_status = trio.TASK_STATUS_IGNORED


async def serve(config: BrokerConfig) -> None:
    """Run a process until cancelled, which is a planned stop. Raises: FailStop."""
    reserve_for_members(len(config.by_group()))
    await wait_for_names(config)
    await trio.to_thread.run_sync(check_start, config, abandon_on_cancel=True)
    listener = await trio.to_thread.run_sync(open_metrics_port, config)

    def ready() -> None:
        addresses = [
            join_address(host, port)
            for broker in node.brokers
            for host, port in broker.context.server.addresses
        ]
        process.freeze_heap()
        process.announce_ready(node=config.node, addresses=addresses)
        log.info("broker.started", node=config.node, addresses=addresses, flush=config.flush)

    trio.lowlevel.spawn_system_task(process.return_freed_memory)  # it ends with the process
    for group in config.by_group():
        _make_folder(group)
    node: Node
    endpoint = Endpoint()
    shared = inherited_listeners()

    def make() -> Node:
        nonlocal node
        node = Node(config, on_ready=ready, environment=Environment(shared_listeners=shared))
        endpoint.sources = [broker.monitor for broker in node.brokers]
        endpoint.groups = {
            broker.context.config.broker_name: broker.monitor.serves_as_leader
            for broker in node.brokers
        }
        return node

    async with trio.open_nursery() as nursery:
        # A load balancer cuts the connections of a member that refuses its probes, and sends gRPC
        # clients here until the probes have failed. So these ports stay open during a planned stop.
        until_stopped = await nursery.start(_keep_nursery)
        until_stopped.cancel_scope.shield = True
        try:
            if listener is not None:
                until_stopped.start_soon(endpoint.serve, listener)
            is_balanced = any(group.stable_address for group in config.by_group())
            await _start_proxy(config, until_stopped if is_balanced else nursery)
            await live(make)
        finally:
            until_stopped.cancel_scope.cancel()
        nursery.cancel_scope.cancel()


async def _keep_nursery(task_status: trio.TaskStatus[trio.Nursery]) -> None:
    """Provide a nursery that stays open until it is cancelled."""
    async with trio.open_nursery() as nursery:
        task_status.started(nursery)
        await trio.sleep_forever()


async def _start_proxy(config: BrokerConfig, nursery: trio.Nursery) -> None:
    """The proxy is a client of the whole cluster, so it runs beside the node and not in it."""
    if (proxy := config.proxy_config()) is None:
        return
    if reason := reason_against_proxy(config):
        log.warning("proxy.not_started", reason=reason)
        return
    try:
        listener = await trio.to_thread.run_sync(app.open_port, proxy, "grpc.listen")
    except CannotListen as error:
        log.warning("proxy.not_started", reason=str(error))
    else:
        nursery.start_soon(app.serve_in_broker, proxy, listener)


def _make_folder(config: BrokerConfig) -> None:
    try:
        config.data_dir.mkdir(parents=True, exist_ok=True)
        note_founders(config)
    except OSError as error:
        raise FailStop(f"the data folder cannot be made: {error}") from error


def _peer_acceptor(
    config: BrokerConfig, environment: Environment, credentials: PeerCredentials | None
) -> PeerAcceptor:
    address = config.ledger.listen or config.ledger_config().peers[config.node]
    try:
        listener = open_listener(*split_address(address, of=config.node), environment.host)
    except OSError as error:
        raise FailStop(
            f"{config.node} cannot listen for its peers at {address}: {error}"
        ) from error
    return PeerAcceptor(listener, environment.host, credentials)


def _child(name: str, actor: Actor[Never]) -> Child[Never]:
    return Child(name, lambda: actor)
