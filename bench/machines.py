"""Runs a name server and `dledger broker` for several machines, with their default settings."""

import shutil
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import trio
from attrs import frozen

from bench.cluster import TIMEOUT_S, create_topic
from bench.errors import LoadFailed
from bench.measure import child_pids
from bench.runner import Run
from dledger_py.admin import Admin
from dledger_py.client.errors import ClientError
from dledger_py.cluster.ports import ATTEMPTS_MAX, PORT_MAX, PortReservations
from dledger_py.cluster.servers import ServerProcess
from dledger_py.runtime.group_layout import GROUP_STEP
from toolchain.children import wait_until

HOST: Final = "127.0.0.1"

VIP, PEER, METRICS, GRPC = -2, 1, 2, 3
"""The offsets of a process's other ports from its client port."""


@frozen(kw_only=True)
class Machines:
    """The running machines, by node name."""

    admin: Admin
    namesrv: str
    group_count: int
    addresses: Mapping[str, str]
    """The client address of each machine's first broker group."""
    servers: Mapping[str, ServerProcess]

    def pids(self, node: str) -> list[int]:
        """Return the process that was started, and its children if it is a supervisor."""
        return [self.servers[node].pid, *child_pids(self.servers[node].pid)]

    async def leaders(self) -> Sequence[str]:
        """Wait until every broker group has a leader, and return their addresses."""
        leaders: list[str] = []

        async def have_leaders() -> bool:
            with suppress(ClientError):
                groups = (await self.admin.cluster_routes()).broker_addr_table
                addresses = (groups[name].broker_addrs.get(0) for name in sorted(groups))
                leaders[:] = filter(None, addresses)
            return len(leaders) == self.group_count

        await wait_until(have_leaders, what="electing the leaders", explain=str)
        return leaders

    async def by_role(self) -> Sequence[str]:
        """Return the nodes, starting with the leader of the first broker group."""
        leader, *_others = await self.leaders()
        return sorted(self.addresses, key=lambda node: self.addresses[node] != leader)

    async def create_topic(self, topic: str, queues: int) -> None:
        for leader in await self.leaders():
            await create_topic(self.admin, leader, topic, queues)


@asynccontextmanager
async def open_machines(
    run: Run, flush: str, *, founders: int, joining: int = 0, group_count: int = 1
) -> AsyncIterator[Machines]:
    """Run the machines `n0`, `n1` and so on, and remove their data afterwards."""
    directory, reservations = run.new_directory(), PortReservations(HOST)
    namesrv = f"{HOST}:{reservations.reserve_any()}"
    ports = {f"n{n}": _reserve(reservations, group_count) for n in range(founders + joining)}
    name_server = _server(directory, "namesrv", {"listen": namesrv, "metrics.enabled": "false"})
    servers = {}
    for number, (node, port) in enumerate(ports.items()):
        settings = {
            "node": node,
            "namesrv": namesrv,
            "flush": flush,
            "group_count": group_count,
            "listen": f"{HOST}:{port}",
            "metrics.listen": f"{HOST}:{port + METRICS}",
            "grpc.listen": f"{HOST}:{port + GRPC}",
            "ledger.join": str(number >= founders).lower(),
        }
        for member in {node, *list(ports)[:founders]}:
            settings[f"members.{member}"] = f"{HOST}:{ports[member]}"
            settings[f"ledger.peers.{member}"] = f"{HOST}:{ports[member] + PEER}"
        servers[node] = _server(directory, node, settings)

    async with trio.open_nursery() as watchers:

        async def start(server: ServerProcess) -> None:
            await server.start(watchers, timeout_s=TIMEOUT_S)

        try:
            await start(name_server)
            async with trio.open_nursery() as nursery:
                for server in servers.values():
                    nursery.start_soon(start, server)
            yield Machines(
                admin=Admin(namesrv),
                namesrv=namesrv,
                group_count=group_count,
                addresses={node: f"{HOST}:{port}" for node, port in ports.items()},
                servers=servers,
            )
        finally:
            with trio.CancelScope(shield=True):
                for server in (*servers.values(), name_server):
                    if server.running:
                        await server.kill()  # A graceful stop would write a snapshot.
            reservations.close()
    await trio.to_thread.run_sync(shutil.rmtree, directory, True)


def _server(directory: Path, name: str, settings: Mapping[str, object]) -> ServerProcess:
    module = "dledger_py.namesrv" if name == "namesrv" else "dledger_py.broker"
    settings = {"data_dir": directory / name, **settings}
    arguments = [f"--set={key}={value}" for key, value in settings.items()]
    return ServerProcess(name, module, arguments, directory / f"{name}.log")


def _reserve(reservations: PortReservations, group_count: int) -> int:
    """Reserve all the ports of a machine, and return the client port of its first group."""
    offsets = [
        GROUP_STEP * group + offset
        for group in range(group_count)
        for offset in (VIP, 0, PEER, METRICS, GRPC)
    ]
    for _ in range(ATTEMPTS_MAX):
        first = reservations.reserve_any()
        others = [first + offset for offset in offsets if offset]
        if max(others) <= PORT_MAX and reservations.reserve_if_free(others):
            return first
    raise LoadFailed(f"cannot find free ports for {group_count} broker groups")
