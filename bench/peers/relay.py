"""A baseline for the benchmarks: a C program that only copies the received bytes to three files.

The relay shows the limits of the machine's sockets, page cache and disk. See `generator/relay.c`.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Literal

import trio
from attrs import frozen

from bench.peers.peer import NODES, RunningCluster
from bench.peers.workloads import GENERATOR
from dledger_py.cluster.ports import PortReservations
from toolchain.children import open_children, run_tool, wait_until


@frozen(kw_only=True)
class Relay:
    """The relay, with or without a sync before each response."""

    flush: Literal["sync", "async"]
    dialect: str = "remoting"
    batches: bool = True
    topics_max: int = 1_000
    uses_default_settings: bool = False

    @property
    def name(self) -> str:
        return f"relay-{self.flush}"

    @property
    def baseline_name(self) -> str:
        return f"ours-{self.flush}"

    @property
    def durability(self) -> str:
        durability = "fdatasync'ed" if self.flush == "sync" else "in the page cache"
        return f"{durability} on two of three nodes, as raw bytes; this is not a broker"

    async def prepare(self) -> None:
        await run_tool(["make", "-C", str(GENERATOR), "relay"], timeout_s=60)

    @asynccontextmanager
    async def running(self, scratch: Path) -> AsyncIterator[RunningCluster]:
        """See `System.running`."""
        with closing(PortReservations()) as reservations:
            ports = [str(reservations.reserve_any()) for _ in range(NODES)]
            names = {f"127.0.0.1:{port}": port for port in ports}
            *followers, leader = ports
            async with open_children() as children:
                for port in ports:
                    command = [str(GENERATOR / "relay"), self.flush, port]
                    command += followers if port == leader else []
                    children.start(port, command, folder=scratch / port)
                    log = trio.Path(scratch / port / "log")
                    await wait_until(
                        log.exists, what="relay: waiting for startup", explain=children.tails
                    )

                async def find_leader(_topic: str = "") -> str:
                    return f"127.0.0.1:{leader}"

                async def kill(address: str) -> None:
                    await children.kill(names[address])

                yield RunningCluster(
                    version="none",
                    names=names,
                    pids={address: children.pid(name) for address, name in names.items()},
                    find_client_address=find_leader,
                    find_leader=find_leader,
                    kill=kill,
                    one_producer_only=True,
                )
