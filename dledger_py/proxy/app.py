"""Runs the proxy, either inside a broker's process or as a standalone process.

Invariants:
- A broker imports the gRPC server and service in a worker thread when the first gRPC connection
  arrives.
- A failure in the proxy never stops a broker.
"""

import importlib
import socket
from typing import Final

import structlog
import trio

from dledger_py.actors import FailStop
from dledger_py.client.local_addresses import local_environment
from dledger_py.proxy.config import ProxyConfig
from dledger_py.remoting.local_socket import LocalServers
from dledger_py.runtime import descriptors, process
from dledger_py.runtime.addresses import join_address
from dledger_py.runtime.client_tls import ClientTls
from dledger_py.runtime.host import RealHost
from dledger_py.runtime.port_checks import CannotListen, ListenAddress, NameWaiter, listen_at

log = structlog.get_logger()

SELF_SIGNED_FILE: Final = "grpc-self-signed.pem"
SHUTDOWN_TIMEOUT_S: Final = 3.0  # the time for calls and the service to finish at shutdown
RESTART_DELAY_MIN_S: Final = 0.1
RESTART_DELAY_MAX_S: Final = 10.0


async def serve(config: ProxyConfig) -> None:
    """Run `dledger proxy` until cancelled.

    **Raises** FailStop if the port cannot be opened, and SettingsError if the settings are invalid.
    """
    descriptors.reserve()
    host, port = config.listen_address
    await NameWaiter().wait_local(ListenAddress(setting="listen", host=host, port=port))
    try:
        listener = await trio.to_thread.run_sync(open_port, config, "listen")
    except CannotListen as error:
        raise FailStop(f"the proxy {error}") from error
    with listener:
        tls = ClientTls.of(config.tls)
        _import_modules()
        trio.lowlevel.spawn_system_task(process.return_freed_memory)
        process.freeze_heap()
        process.announce_ready(addresses=[_address_of(listener)])
        await _run(config, listener, tls, None)


async def serve_in_broker(
    config: ProxyConfig, listener: socket.socket, local_servers: LocalServers | None = None
) -> None:
    """Run the proxy until cancelled, restarting it after a failure."""
    pause_s = RESTART_DELAY_MIN_S
    tls: ClientTls | None = None
    with listener:
        while True:
            try:
                # Load the certificates now, because a renewal could leave the files unusable by the
                # time the first connection arrives.
                if tls is None:
                    tls = await trio.to_thread.run_sync(ClientTls.of, config.tls)
                async with trio.open_nursery() as nursery:
                    if tls is not None:  # Each change is compared with the one before it.
                        nursery.start_soon(tls.files.watch, RealHost())
                    await trio.lowlevel.wait_readable(listener)
                    nursery.cancel_scope.cancel()
                await trio.to_thread.run_sync(_import_modules)
                await _run(config, listener, tls, local_servers)
            except* Exception:
                log.exception("proxy.failed", restart_in_s=pause_s)
            await trio.sleep(pause_s)
            pause_s = min(2 * pause_s, RESTART_DELAY_MAX_S)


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


def _address_of(listener: socket.socket) -> str:
    return join_address(*listener.getsockname()[:2])


def _import_modules() -> None:
    importlib.import_module("dledger_py.grpc.server")
    importlib.import_module("dledger_py.proxy.service")


async def _run(
    config: ProxyConfig,
    listener: socket.socket,
    tls: ClientTls | None,
    local_servers: LocalServers | None,
) -> None:
    """Serve until cancelled. The service is shielded briefly so that open calls can finish."""
    from dledger_py.grpc.limits import GrpcLimits
    from dledger_py.grpc.server import GrpcServer
    from dledger_py.grpc.tls import TlsAcceptor
    from dledger_py.proxy.service import open_service

    acceptor = TlsAcceptor(tls, config.data_dir / SELF_SIGNED_FILE)
    limits = GrpcLimits(memory_bytes=config.memory_bytes)
    stop, shield = trio.Event(), trio.CancelScope(shield=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_stop_when_cancelled, stop, shield)
        if tls is not None:
            await trio.to_thread.run_sync(tls.files.reload_and_log)
            nursery.start_soon(tls.files.watch, RealHost())
        with shield:
            async with open_service(
                config.namesrv,
                access=config.access,
                tls=tls,
                local_servers=local_servers,
                environment=local_environment(config.local_brokers),
            ) as service:
                server = GrpcServer(
                    service,
                    acceptor,
                    limits,
                    authenticates=config.access.enforces,
                    proxy_protocol_from=config.proxy_protocol_from,
                    reached=service.proxy.reached,
                )
                if local_servers is not None:
                    # Otherwise responses would wait while the broker starts its next round.
                    local_servers.around_delivery = server.cork
                await server.run(listener, stop)


async def _stop_when_cancelled(stop: trio.Event, shield: trio.CancelScope) -> None:
    try:
        await trio.sleep_forever()
    finally:
        stop.set()
        shield.deadline = trio.current_time() + SHUTDOWN_TIMEOUT_S
