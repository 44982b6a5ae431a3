"""Checks the settings against this machine before anything is written: ports, addresses, folders.

Later, the broker would have founded its group already, and might have been elected.

See also: settings that contradict each other (`settings.membership`).
"""

import getpass
import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import structlog
import trio

from dledger_py.actors import FailStop
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.group_identity import WrongSettings, check_founders
from dledger_py.broker.settings.membership import same_host
from dledger_py.ledger.config import split_address
from dledger_py.monitoring.endpoint import open_name_waiter
from dledger_py.proxy.config import DEFAULT_PORT
from dledger_py.runtime.addresses import advertised_address_of, is_ip
from dledger_py.runtime.certificates import lacks_host
from dledger_py.runtime.owner_lookup import holder_of_lock
from dledger_py.runtime.port_checks import (
    CannotListen,
    ListenAddress,
    check_listening,
    is_here,
    is_loopback,
)
from dledger_py.storage import DirectoryInUse, RealFiles
from dledger_py.storage.recovery import LOCK_NAME

log = structlog.get_logger()

METRICS_PORT: Final = 5557  # RocketMQ's


async def wait_for_names(config: BrokerConfig) -> None:
    """Wait until the names that this process advertises, and those it listens at, can be used."""
    groups = config.by_group()
    async with open_name_waiter(partial(open_metrics_port, config)) as names:
        for group in groups:
            await names.wait_resolved(_advertised(group))
            if group.stable_address:  # message ids hold its IP address
                host, port = split_address(group.stable_address, of="stable_address")
                await names.wait_resolved(
                    ListenAddress(setting="stable_address", host=host, port=port)
                )
            if await trio.to_thread.run_sync(_other_node_here, group, abandon_on_cancel=True):
                return  # `check_start` reports it
        clients = [wanted for group in groups for wanted in _for_clients(group)]
        others = [*_for_peers(config), *_for_grpc(config), *config.metrics.given_addresses()]
        first_by_host = {wanted.host: wanted for wanted in reversed([*clients, *others])}
        for wanted in first_by_host.values():
            await names.wait_local(wanted)


def check_start(config: BrokerConfig) -> None:
    """Run all checks, without changing anything. **Blocks** for the resolver and the disk.

    **Raises** FailStop.
    """
    groups = config.by_group()
    for group in groups:
        _check_node(group)
    wanted = [each for group in groups for each in _for_clients(group)]
    try:
        check_listening([*wanted, *_for_peers(config), *_for_grpc(config)])
    except CannotListen as error:
        advice = f"; {_NAT}" if error.absent else ""
        raise FailStop(f"{config.node} {error}{advice}") from error
    _report_open_peer_port(config)
    for group in groups:
        config.access.check_start(*group.listen_addresses()[0])
        _check_folder(group.data_dir)
        check_founders(group)
        _report_registered(group)
        _report_families(group)
        _report_pair(group)
        _report_certificate(group)


def reason_against_proxy(config: BrokerConfig) -> str | None:
    """Why a broker with these valid settings runs without its gRPC port."""
    if config.tls.mode == "enforcing" and not config.tls.connect:
        return "the proxy is a client of this broker, which enforces TLS: set tls.connect = true"
    clients = (each for group in config.by_group() for each in _for_clients(group))
    for each in (*clients, *_for_peers(config)):
        if each.port == DEFAULT_PORT and not config.grpc.listen:
            return f"port {each.port} is that of {each.setting}: set grpc.listen"
    return None


def open_metrics_port(config: BrokerConfig) -> socket.socket | None:
    """See `MetricsSettings.open_port`."""
    clients = [each for group in config.by_group() for each in _for_clients(group)]
    return config.metrics.open_port(
        clients[0].host,
        METRICS_PORT,
        protected=config.access.mode != "disabled" or config.tls.mode == "enforcing",
        own_ports=[each.port for each in (*clients, *_for_peers(config), *_for_grpc(config))],
    )


# --- addresses -----------------------------------------------------------------------------------

_NAT = (
    "where clients reach it by another one, behind a NAT or in a container, set"
    ' listen = "0.0.0.0:10911"'
)


def _advertised(config: BrokerConfig) -> ListenAddress:
    setting = f"members.{config.node}" if config.node in config.members else "listen"
    host, port = split_address(config.advertised, of=setting)
    return ListenAddress(setting=setting, host=host, port=port)


def _for_clients(config: BrokerConfig) -> Iterator[ListenAddress]:
    follows = config.listen == config.members.get(config.node)
    settings = (f"members.{config.node}" if follows else "listen", "vip, two below listen")
    for setting, (host, port) in zip(settings, config.listen_addresses(), strict=False):
        yield ListenAddress(setting=setting, host=host, port=port)


def _for_peers(config: BrokerConfig) -> Iterator[ListenAddress]:
    ledger = config.ledger
    setting = "ledger.listen" if ledger.listen else f"ledger.peers.{config.node}"
    address = ledger.listen or ledger.peers.get(config.node)
    if address is not None:
        host, port = split_address(address, of=setting)
        yield ListenAddress(setting=setting, host=host, port=port)


def _for_grpc(config: BrokerConfig) -> Iterator[ListenAddress]:
    """Only a port that was asked for: without the default one, the broker starts all the same."""
    if config.grpc.enabled and config.grpc.listen:
        host, port = split_address(config.grpc.listen, of="grpc.listen")
        yield ListenAddress(setting="grpc.listen", host=host, port=port)


def _report_open_peer_port(config: BrokerConfig) -> None:
    if not config.access.enforces or config.ledger.tls is not None:
        return
    for port in _for_peers(config):
        if not is_loopback(port.host):
            log.warning(
                "access.peer_port_unprotected",
                listen=f"{port.host}:{port.port}",
                reason="every process that reaches this port can pose as a member and read the log;"
                " set ledger.tls_certificate (docs/operations/tls.md)",
            )


def _check_node(config: BrokerConfig) -> None:
    """Check that `node` was changed in a configuration file copied from another member."""
    if node := _other_node_here(config):
        raise WrongSettings(
            f"node = {config.node!r} is at {config.advertised} by members, and this machine has"
            f' the address of {node}, {config.members[node]}: set node = "{node}" here'
        )


def _other_node_here(config: BrokerConfig) -> str | None:
    """The member whose address this machine has, if it does not have that of `node`."""
    own = _advertised(config).host
    if is_here(own):
        return None
    for node, address in config.members.items():
        host, _ = split_address(address, of=node)
        if same_host(host) != same_host(own) and is_here(host):
            return node
    return None


def _report_families(config: BrokerConfig) -> None:
    """Warn if clients are sent to an IPv6 address of this machine, and it listens for IPv4 only."""
    host, (listen_host, port) = _advertised(config).host, config.listen_addresses()[0]
    if listen_host != "0.0.0.0" or not is_here(host):
        return
    if advertised_address_of(host).family == socket.AF_INET6:
        log.warning(
            "broker.not_reachable",
            registered=config.advertised,
            advice=f'{host} is an IPv6 host, and 0.0.0.0 is IPv4 only: set listen = "[::]:{port}"',
        )


def _report_registered(config: BrokerConfig) -> None:
    """Warn if this member registers a loopback address with other machines."""
    host, _ = split_address(config.advertised, of=config.node)
    if not is_loopback(host):
        return
    others = [address for node, address in config.members.items() if node != config.node]
    away = [each for each in (*config.namesrv, *others) if not _is_this_machine(each)]
    if away:
        log.warning(
            "broker.reached_from_here_only",
            registered=config.advertised,
            told=away,
            advice=f"only this machine reaches {config.node} at {host}: give it an address in"
            " members that the others can dial",
        )


def _report_pair(config: BrokerConfig) -> None:
    """Warn if the group has two members: it stops when either fails."""
    if len(config.ledger.peers) == 2 and not config.ledger.join:
        log.warning(
            "broker.no_failure_tolerated",
            group=config.broker_name,
            members=sorted(config.ledger.peers),
            advice="a group of two takes no messages while either member is down: with three, one"
            " may fail",
        )


def _report_certificate(config: BrokerConfig) -> None:
    """Warn if clients that verify host names would refuse this member at the stable address."""
    if not config.stable_address or config.tls.mode == "disabled":
        return
    host, _ = split_address(config.stable_address, of="stable_address")
    with suppress(OSError):  # loading the certificate reports it
        if lacks_host(config.tls.certificate, host):
            log.warning(
                "tls.stable_address_not_in_certificate",
                file=config.tls.certificate,
                stable_address=config.stable_address,
                advice="clients that verify host names cannot connect to the stable address: issue"
                f" a certificate that also has {'IP' if is_ip(host) else 'DNS'}:{host} in its"
                " subjectAltName",
            )


def _is_this_machine(address: str) -> bool:
    host, _ = split_address(address, of=address)
    return is_here(host)


# --- folders -------------------------------------------------------------------------------------


def _check_folder(folder: Path) -> None:
    """Check that this process can use or create the folder."""
    lock = folder / LOCK_NAME
    try:
        existing = next(
            each for each in (folder, *folder.absolute().parents) if os.path.exists(each)
        )
        if not existing.is_dir():
            raise _unusable(folder, f"{existing} is a file")
        if not os.access(existing, os.W_OK | os.X_OK):
            raise _unusable(folder, f"the user {getpass.getuser()} may not write in {existing}")
        if os.path.exists(lock):
            RealFiles().lock(str(lock)).release()
    except DirectoryInUse as error:
        holder = holder_of_lock(lock) or "another process"
        raise FailStop(
            f"the data folder is in use by {holder}: data_dir = '{folder}'; a broker needs its own"
        ) from error
    except OSError as error:
        raise _unusable(folder, error.strerror or str(error)) from error


def _unusable(folder: Path, reason: str) -> FailStop:
    verb = "used" if os.path.exists(folder) else "created"
    return FailStop(f"the data folder cannot be {verb}: data_dir = '{folder}': {reason}")
