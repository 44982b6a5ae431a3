"""Derives the settings of each broker group's process from `group_count`.

Invariants: The first group keeps its name, ports and directory, so the count can be raised. No
limit that deletes messages depends on the count.

See also: docs/reference/membership.md lists what is derived.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Final

from attrs import evolve

from dledger_py.broker.settings.membership import PORT_MAX, normalise_address, vip_port
from dledger_py.broker.settings.rules import Unwritten
from dledger_py.remoting.memory_budget import default_limit_bytes
from dledger_py.runtime.addresses import join_address
from dledger_py.runtime.group_layout import GROUP_STEP, group_address, numbered_groups
from dledger_py.runtime.machine_memory import memory_bytes

if TYPE_CHECKING:
    from dledger_py.broker.settings.config import BrokerConfig

CLIENT_MEMORY_MIN_BYTES: Final = 32 << 20
"""A group's share of the client memory has room for a few of the largest messages."""


def derive_groups(machine: BrokerConfig) -> tuple[BrokerConfig, ...]:
    """Return the configuration of each process. **Raises** ValueError if one is invalid."""
    _check_ports(machine)
    names = numbered_groups(machine.broker_name, machine.group_count)
    addresses = {name: group_address(machine.advertised, n) for n, name in enumerate(names)}
    return tuple(_derive(machine, number, addresses) for number in range(len(names)))


def default_leader(config: BrokerConfig, voters: Collection[str]) -> str:
    """Return the node that the settings prefer as the leader, or an empty string.

    The voters come from the log, because `members` may differ between machines.
    """
    if config.preferred_leader or config.group_number is None or not voters:
        return config.preferred_leader
    in_order = sorted(voters, key=lambda node: (len(node), node))
    return in_order[config.group_number % len(in_order)]


def describe_groups(machine: BrokerConfig) -> Iterator[str]:
    """Yield a line with the derived settings of each group, if there are several processes."""
    for group in machine.by_group() if machine.is_supervisor else ():
        values = {
            "listen": group.listen,
            "peer address": group.ledger.listen or group.ledger.peers.get(group.node),
            "stable_address": group.stable_address,
            "metrics port": group.metrics.enabled and group.metrics_port,
            "data_dir": group.data_dir,
            "client_memory_bytes": group.client_memory_bytes,
            "disk_floor_bytes": group.disk_floor_bytes,
            "ledger.scrub_max_bytes_per_s": group.ledger.scrub_max_bytes_per_s,
        }
        shown = ", ".join(f"{name} {value}" for name, value in values.items() if value)
        yield f"{group.broker_name}: {shown}"


def _derive(machine: BrokerConfig, number: int, addresses: Mapping[str, str]) -> BrokerConfig:
    name, count, ledger = list(addresses)[number], machine.group_count, machine.ledger
    client_bytes = machine.client_memory_bytes or default_limit_bytes(memory_bytes())
    floor_bytes = machine.disk_floor_bytes

    def moved(table: Mapping[str, str]) -> dict[str, str]:
        return {node: group_address(address, number) for node, address in table.items()}

    return evolve(
        machine,
        group_number=number,
        machine_groups=tuple(addresses.items()),
        broker_name=name,
        data_dir=machine.data_dir / name if number else machine.data_dir,
        listen=group_address(machine.listen, number),
        members=moved(machine.members),
        stable_address=group_address(machine.stable_address, number),
        preferred_leader="" if number else machine.preferred_leader,
        client_memory_bytes=max(client_bytes // count, min(client_bytes, CLIENT_MEMORY_MIN_BYTES)),
        # All groups see the same free space, and each needs room below the floor.
        disk_floor_bytes=floor_bytes * count if isinstance(floor_bytes, Unwritten) else floor_bytes,
        ledger=evolve(
            ledger,
            peers=moved(ledger.peers),
            listen=group_address(ledger.listen, number),
            scrub_max_bytes_per_s=-(-ledger.scrub_max_bytes_per_s // count),
        ),
        metrics=evolve(machine.metrics, listen=group_address(machine.metrics.listen, number)),
        grpc=evolve(machine.grpc, enabled=machine.grpc.enabled and not number),
    )


def _check_ports(machine: BrokerConfig) -> None:
    """Check that the further groups' ports exist, and that no setting already uses them."""
    moving = dict(_addresses_per_group(machine))
    fixed = {"namesrv": machine.namesrv, "grpc.listen": filter(None, [machine.grpc.listen])}
    owners = {normalise_address(one): name for name, several in fixed.items() for one in several}
    owners |= {normalise_address(address): setting for setting, address in moving.items()}
    names = numbered_groups(machine.broker_name, machine.group_count)
    for setting, address in moving.items():
        host, first_port = normalise_address(address)
        for number in range(1, len(names)) if first_port else ():
            port = first_port + number * GROUP_STEP
            if port > PORT_MAX or (host, port) in owners:
                problem = "is out of range" if port > PORT_MAX else f"{owners[host, port]} uses"
                raise ValueError(
                    f"group_count = {machine.group_count}: each group adds {GROUP_STEP} to the "
                    f"port of {setting} ({address}), so {names[number]} needs port {port}, which "
                    f"{problem}; choose other ports"
                )


def _addresses_per_group(machine: BrokerConfig) -> Iterator[tuple[str, str]]:
    """Yield the settings whose port differs between the groups, with the first group's address."""
    clients = {f"members.{node}": address for node, address in machine.members.items()}
    clients |= {"listen": machine.listen, "stable_address": machine.stable_address}
    others = {f"ledger.peers.{node}": address for node, address in machine.ledger.peers.items()}
    others |= {"ledger.listen": machine.ledger.listen, "metrics.listen": machine.metrics.listen}
    for setting, address in (clients | others).items():
        if address:
            yield setting, address
            host, port = normalise_address(address)
            if setting in clients and machine.vip and (vip := vip_port(port)):
                yield f"the VIP channel of {setting}", join_address(host, vip)
