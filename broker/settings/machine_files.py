"""Generates the files for HAProxy, keepalived and Prometheus from one machine's settings.

Invariants: Every machine is listed for every broker group, so moving a member changes no file. All
machines use the same ports. Only those in `proxy_protocol_from` can run the load balancer.

See also: `deploy/` has the result for the settings in docs/guide/operations/load-balancer.md.
"""

import socket
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

from attrs import frozen
from jinja2 import Environment, PackageLoader, StrictUndefined

from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.membership import VIP_PORT_DISTANCE
from dledger_py.ledger.config import split_address
from dledger_py.monitoring.settings import NAMESRV_METRICS_PORT
from dledger_py.remoting.proxy_protocol import TrustedBalancers
from dledger_py.runtime.port_checks import is_loopback

BALANCER_FILES: Final = ("haproxy.cfg", "keepalived.conf", "clients.nft")

PORT_DISTANCE: Final = 10
"""HAProxy serves gRPC and the name servers on their ports minus this value."""


@frozen(kw_only=True)
class _Group:
    name: str
    port: int
    stable_ports: tuple[int, ...]
    metrics_port: int


def generate_files(
    config: BrokerConfig, hosts: Mapping[str, str], *, interface: str = "eth0"
) -> dict[str, str]:
    """Return the content of each file by name. `hosts` maps node names to hosts.

    `BALANCER_FILES` are omitted if this machine runs no load balancer. **Blocks** on DNS.
    **Raises** ValueError if a setting is unsuitable.
    """
    configs = config.by_group()
    listeners = config.metrics.configured_addresses()
    if not listeners or is_loopback(listeners[0].host):
        raise ValueError(
            'other machines must reach the probes and metrics; set metrics.listen = "0.0.0.0:5557"'
        )
    for node, host in hosts.items():
        if not host:
            raise ValueError(f"the address of {node} is not known; give it with --add {node}=HOST")
    machines = {node: _resolve(host)[0] for node, host in hosts.items()}
    if config.node not in machines or len(set(machines.values())) < len(machines):
        raise ValueError(
            f"the machines ({', '.join(f'{node}={host}' for node, host in machines.items())}) must "
            f"have different addresses, and include this one, {config.node}"
        )
    name_servers = [split_address(address, owner="namesrv") for address in config.namesrv]
    values: dict[str, Any] = {
        "machines": machines,
        "groups": [_group(group) for group in configs],
        "name_servers": [(ip, port) for host, port in name_servers for ip in _resolve(host)],
        "namesrv_metrics_port": NAMESRV_METRICS_PORT,
    }
    names = ["prometheus.yml"]
    trusted = TrustedBalancers(config.proxy_protocol_from)
    if any(group.stable_address for group in configs) and machines[config.node] in trusted:
        names += BALANCER_FILES
        values |= _balancer_values(config, values["groups"]) | {"interface": interface}
        values["balancers"] = {node: host for node, host in machines.items() if host in trusted}
    templates = Environment(
        loader=PackageLoader("dledger_py.broker.settings"),
        undefined=StrictUndefined,
        trim_blocks=True,
        keep_trailing_newline=True,
    )
    return {name: templates.get_template(f"{name}.j2").render(values) for name in names}


def member_hosts(machine: BrokerConfig) -> dict[str, str]:
    """Return the hosts in `members` by node name. **Raises** ValueError if it is unsuitable."""
    configs = machine.by_group()
    if configs[0].ledger.join:
        raise ValueError(
            "with ledger.join, members is not a list of this site's machines; name them all with "
            "--machines"
        )
    hosts = {}
    for config in configs:
        for node, address in (config.members or {config.node: config.advertised}).items():
            hosts[node], port = split_address(address, owner=node)
            if port != _port(config.advertised):
                raise ValueError(
                    f"members.{node} = {address!r}: all machines must use the same port for "
                    f"{config.broker_name}, but {config.node} uses {_port(config.advertised)}"
                )
    return hosts


def _group(config: BrokerConfig) -> _Group:
    port = _port(config.stable_address) if config.stable_address else 0
    return _Group(
        name=config.broker_name,
        port=_port(config.advertised),
        stable_ports=(port, port - VIP_PORT_DISTANCE) if config.vip else (port,),
        metrics_port=config.metrics_port,
    )


def _balancer_values(config: BrokerConfig, groups: Sequence[_Group]) -> dict[str, Any]:
    configs = config.by_group()
    hosts = {group.stable_address.rpartition(":")[0] for group in configs}
    if len(hosts) > 1:
        raise ValueError("every broker group needs a stable_address, and all need the same host")
    proxy = config.proxy_config()
    grpc_port = _port(proxy.listen) if proxy else None
    grpc_frontend = grpc_port and grpc_port - PORT_DISTANCE
    namesrv_frontend = _port(config.namesrv[0]) - PORT_DISTANCE if config.namesrv else None
    stable_ports = [port for group in groups for port in group.stable_ports]
    client_ports = [*stable_ports, *filter(None, (grpc_frontend, namesrv_frontend))]
    peers_port = stable_ports[0] + 1
    server_ports = {port for group in configs for _, port in group.listen_addresses()}
    server_ports |= {_port(address) for group in configs for address in group.ledger.peers.values()}
    for port, uses in Counter([*client_ports, peers_port, *server_ports]).items():
        if uses > 1:
            raise ValueError(
                f"HAProxy needs port {port} on all addresses, but it has another use; give "
                f"stable_address the broker's port minus {PORT_DISTANCE}"
            )
    return {
        "node": config.node,
        "virtual_address": _resolve(hosts.pop())[0],
        "priority": _priority(int(config.node[1:])),
        "grpc_port": grpc_port,
        "grpc_frontend": grpc_frontend,
        "namesrv_frontend": namesrv_frontend,
        "stable_ports": stable_ports,
        "client_ports": client_ports,
        "peers_port": peers_port,
    }


def _priority(node_number: int) -> int:
    """Return 150, 100, 50, 176, 126 and so on. Any seven consecutive nodes are at least 24 apart.

    The priority does not depend on the other machines, so keepalived's file does not change.
    """
    return 1 + (149 - 50 * node_number) % 176


def _resolve(host: str) -> list[str]:
    try:
        results = socket.getaddrinfo(host, None, socket.AF_INET, socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise ValueError(f"cannot find an IPv4 address for {host!r}: {error}") from error
    return [str(address[0]) for *_, address in results]


def _port(address: str) -> int:
    return split_address(address, owner=address)[1]
