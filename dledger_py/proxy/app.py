"""Runs the proxy, either inside a broker's process or as a standalone process.

    proxy
    ├─ files
    │  └─ certificate     reloads the certificate
    └─ grpc server        the core: the clients' connections and calls, and connections to brokers
       └─ chores          listed in `service`: sessions, name servers, broker groups, broker
                          clocks, lease renewals, limit reports, key file and users

A chore restarts alone. A crash of the core replaces the proxy, whose clients then connect again.

Invariants:
- The listening socket and the loaded certificate outlive a replacement.
- A broker imports the gRPC server and service in a worker thread when the first gRPC connection
  arrives.
- A failure in the proxy never stops a broker, in whose process the whole proxy is one chore.
"""

import importlib
import socket
from functools import partial
from typing import Final, Never

import structlog
import trio
from attrs import define, field

from dledger_py.actors import (
    Child,
    Chore,
    ChoreTask,
    FailStop,
    FunctionTask,
    Inbox,
    Supervisor,
    TreeNode,
    chore_branch,
)
from dledger_py.actors.processes import Core, process_supervisor, raising_cause, serve_process
from dledger_py.client.local_addresses import local_environment
from dledger_py.monitoring.endpoint import Endpoint, helper_chores
from dledger_py.proxy.config import ProxyConfig
from dledger_py.proxy.monitor import ProxyMonitor
from dledger_py.remoting.local_socket import LocalServers
from dledger_py.runtime import descriptors, process
from dledger_py.runtime.addresses import join_address
from dledger_py.runtime.client_tls import ClientTls
from dledger_py.runtime.host import RealHost
from dledger_py.runtime.port_checks import CannotListen, ListenAddress, NameWaiter, listen_at

log = structlog.get_logger()

SELF_SIGNED_FILE: Final = "grpc-self-signed.pem"
SHUTDOWN_TIMEOUT_S: Final = 3.0  # the time for calls and the service to finish at shutdown


@define(eq=False)
class _Port:
    """What every incarnation of a proxy uses."""

    config: ProxyConfig
    listener: socket.socket
    local_servers: LocalServers | None = None
    tls: ClientTls | None = None
    starts_on_demand: bool = False


def _supervisor(port: _Port) -> Supervisor:
    """Create a proxy."""
    files = []
    if port.tls is not None:
        watch = partial(port.tls.files.watch, RealHost())
        files.append(Chore("certificate", partial(FunctionTask, watch)))
    children = [chore_branch("files", files), Child("grpc server", partial(_GrpcCore, port))]
    return Supervisor("proxy", children, max_restarts=0)


async def serve(config: ProxyConfig) -> None:
    """Run `dledger proxy` until cancelled.

    **Raises** FailStop if a port cannot be opened or the proxy keeps crashing, and SettingsError if
    the settings are invalid.
    """
    descriptors.reserve()
    host, port_number = config.listen_address
    listen = ListenAddress(setting="listen", host=host, port=port_number)
    for address in (listen, *config.metrics.configured_addresses()):
        await NameWaiter().wait_local(address)
    try:
        listener = await trio.to_thread.run_sync(open_port, config, "listen")
    except CannotListen as error:
        raise FailStop(f"the proxy {error}") from error
    with listener:
        port = _Port(config, listener, tls=ClientTls.of(config.tls))
        metrics_listener = await trio.to_thread.run_sync(_open_metrics_port, config)
        endpoint = Endpoint()
        with helper_chores(endpoint, metrics_listener) as helpers:
            proxy = Child("proxy", lambda: Core(_supervisor(port)))
            supervisor = process_supervisor(helpers, proxy)
            endpoint.sources = [ProxyMonitor(supervisor.tree)]
            _import_modules()
            process.freeze_heap()
            process.announce_ready(addresses=[_address_of(listener)])
            await serve_process(supervisor)


async def serve_in_broker(
    config: ProxyConfig,
    listener: socket.socket,
    local_servers: LocalServers | None = None,
    task_status: trio.TaskStatus[Supervisor] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run the proxy as a chore until cancelled, and pass its supervisor to `task_status`."""
    port = _Port(config, listener, local_servers, starts_on_demand=True)
    proxy = Chore("proxy", partial(_BuiltInProxy, port))
    supervisor = Supervisor("process", [chore_branch("grpc", [proxy])], max_restarts=0)
    task_status.started(supervisor)
    with listener:
        await supervisor.serve()


@define(eq=False)
class _BuiltInProxy(ChoreTask):
    """One incarnation of the proxy in a broker's process."""

    _port: _Port
    _supervisor: Supervisor = field(factory=lambda: Supervisor("proxy", ()), init=False)

    async def work(self) -> None:
        port = self._port
        # Load the certificates now, because a renewal could leave the files unusable by the time
        # the first connection arrives.
        if port.tls is None:
            port.tls = await trio.to_thread.run_sync(ClientTls.of, port.config.tls)
        self._supervisor = _supervisor(port)
        with raising_cause():
            await self._supervisor.serve()

    def tree(self) -> TreeNode:
        return self._supervisor.tree()


@define(eq=False)
class _GrpcCore:
    """Runs the service and its gRPC server. At a stop, open calls get a short time to finish."""

    _port: _Port
    _supervisor: Supervisor = field(factory=lambda: Supervisor("service", ()), init=False)
    """The supervisor of the service's chores. There are none before the first connection."""
    _scope: trio.CancelScope = field(factory=trio.CancelScope, init=False)
    _stop: trio.Event = field(factory=trio.Event, init=False)
    _is_serving: bool = field(default=False, init=False)

    async def run(self, inbox: Inbox[Never]) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._stop_when_closed, inbox)
            inbox.ready()
            with self._scope:
                if self._port.starts_on_demand:
                    await trio.lowlevel.wait_readable(self._port.listener)
                    await trio.to_thread.run_sync(_import_modules)
                await self._serve()

    def tree(self) -> TreeNode:
        return self._supervisor.tree()

    async def _stop_when_closed(self, inbox: Inbox[Never]) -> None:
        await inbox.wait_closed()
        self._stop.set()
        timeout_s = SHUTDOWN_TIMEOUT_S if self._is_serving else 0
        self._scope.deadline = trio.current_time() + timeout_s

    async def _serve(self) -> None:
        from dledger_py.grpc.limits import GrpcLimits
        from dledger_py.grpc.server import GrpcServer
        from dledger_py.grpc.tls import TlsAcceptor
        from dledger_py.proxy.service import open_service

        config, tls, local_servers = self._port.config, self._port.tls, self._port.local_servers
        if tls is not None:
            await trio.to_thread.run_sync(tls.files.reload_and_log)
        async with open_service(
            config.namesrv,
            access=config.access,
            tls=tls,
            local_servers=local_servers,
            environment=local_environment(config.local_brokers),
        ) as service:
            server = GrpcServer(
                service,
                TlsAcceptor(tls, config.data_dir / SELF_SIGNED_FILE),
                GrpcLimits(memory_bytes=config.memory_bytes),
                authenticates=config.access.enforces,
                proxy_protocol_from=config.proxy_protocol_from,
                reached=service.proxy.reached,
            )
            if local_servers is not None:
                # Otherwise responses would wait while the broker starts its next round.
                local_servers.around_delivery = server.cork
            self._supervisor, self._is_serving = service.supervisor, True
            await server.run(self._port.listener, self._stop)


def open_port(config: ProxyConfig, setting: str) -> socket.socket:
    """Open the proxy's listening socket. This function blocks on DNS and on the disk.

    **Raises** CannotListen if the address is unavailable, and SettingsError if the key file is
    unusable.
    """
    host, port = config.listen_address
    config.access.read_keys()
    listener = listen_at(ListenAddress(setting=setting, host=host, port=port))
    log.info("proxy.started", address=_address_of(listener))
    return listener


def _open_metrics_port(config: ProxyConfig) -> socket.socket | None:
    """Open `metrics.listen`. There is no default, because a machine may run many proxies."""
    if not config.metrics.listen:
        return None
    host, port = config.listen_address
    return config.metrics.open_port(host, 0, protected=True, own_ports=[port])


def _address_of(listener: socket.socket) -> str:
    return join_address(*listener.getsockname()[:2])


def _import_modules() -> None:
    importlib.import_module("dledger_py.grpc.server")
    importlib.import_module("dledger_py.proxy.service")
