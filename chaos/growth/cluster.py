"""Installs and runs the machines, each of which has a process for every broker group.

The name server has a machine of its own, which stays for the whole run.
"""

import json
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from string import ascii_lowercase
from typing import Final

import trio
import trustme
from attrs import define, field, frozen

from chaos.machines import guide
from chaos.machines.network import Machine, create_bridge, create_machine
from chaos.server_logs import entries
from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin import Admin
from dledger_py.client.credentials import FILE_VARIABLE
from dledger_py.client.transport.addresses import parse_address
from dledger_py.client.transport.tls import CA_VARIABLE
from dledger_py.remoting.secret_files import create_secret_file
from toolchain.children import READY_TIMEOUT_S, run_tool, wait_until

FOUNDERS: Final = ("n0", "n1", "n2")
NEWCOMERS: Final = ("n3", "n4", "n5")
STANDBYS: Final = ("n6", "n7")
NAMESRV: Final = "namesrv"
HOSTS: Final = {NAMESRV: "10.0.0.20"} | {
    node: f"10.0.0.{number}" for number, node in enumerate((*FOUNDERS, *NEWCOMERS, *STANDBYS), 1)
}
DIRECT_NAMESRV: Final = f"{HOSTS[NAMESRV]}:9876"
BALANCERS: Final = ("haproxy", "keepalived")
BALANCER_NETWORK: Final = "10.0.0.0/28"
MIB: Final = 1024 * 1024
LOG_BYTES: Final = 4 * MIB
"""With the archive, this is the size of each log, which holds about two minutes of traffic."""
DLEDGER: Final = (sys.executable, "-m", "dledger_py.cli")

Settings = dict[str, object]


def client_address(node: str, group: int = 0) -> str:
    return f"{HOSTS[node]}:{10911 + 100 * group}"


@frozen
class _Layout:
    broker_names: Sequence[str]


@define(eq=False, kw_only=True)
class Machines:
    """The machines that have been installed so far. The kernel stops them with this process."""

    directory: Path
    groups: int
    secure: bool
    """Whether access control, TLS and the archive are on. If not, there is a stable address."""
    cluster_name: str = "DefaultCluster"
    machines: dict[str, Machine] = field(factory=dict, init=False)
    _authority: trustme.CA = field(factory=trustme.CA, init=False)

    @property
    def layout(self) -> _Layout:
        return _Layout([f"broker-{letter}" for letter in ascii_lowercase[: self.groups]])

    @property
    def namesrv_address(self) -> str:
        return DIRECT_NAMESRV if self.secure else guide.NAMESRV

    @property
    def grpc_endpoints(self) -> str:
        """Without a stable address, clients know all machines, because none is restarted."""
        if self.secure:
            return ";".join(f"{HOSTS[node]}:8081" for node in (*FOUNDERS, *NEWCOMERS))
        return f"{guide.VIRTUAL_ADDRESS}:8071"

    def admin(self) -> Admin:
        return Admin(DIRECT_NAMESRV)

    def running(self) -> list[str]:
        """Return the machines whose brokers are running."""
        return [node for node, machine in self.machines.items() if machine.pid("broker")]

    async def found(self) -> None:
        """Start the first machines, and give this process's clients access to them."""
        await create_bridge()
        (self.directory / "logs").mkdir(parents=True)
        for name in [name for name in os.environ if name.startswith("DLEDGER_")]:
            del os.environ[name]
        os.environ["DLEDGER_NAMESRV"] = DIRECT_NAMESRV
        if self.secure:
            ClusterKeys.create(self.directory / "cluster.key")
            self._authority.cert_pem.write_to_path(self.directory / "ca.pem")
            os.environ[CA_VARIABLE] = str(self.directory / "ca.pem")
        await self._create(NAMESRV, "namesrv", {"listen": DIRECT_NAMESRV})
        await self.machines[NAMESRV].boot()
        for node in FOUNDERS:
            await self.install(node, FOUNDERS)
        if self.secure:
            await self.wait_healthy("--broker-config", f"{FOUNDERS[0]}/etc/dledger/broker.toml")
            await self.dledger("access", "init", "--key-file=cluster.key", "--save=admin.toml")
            os.environ[FILE_VARIABLE] = str(self.directory / "admin.toml")
        await self.wait_healthy()

    async def install(self, node: str, members: Sequence[str]) -> None:
        """Configure and boot a machine. `members` names the machines that will then be in use."""
        listed = members if node in FOUNDERS else (members[0], node)
        await self._create(node, "broker", self._broker_settings(node, listed))
        if not self.secure:
            self._write_balancer_files(node, members)
        await self.machines[node].boot()

    def update_balancers(self, members: Sequence[str]) -> None:
        """Make the load balancers on these machines serve exactly these machines."""
        for node in () if self.secure else members:
            self._write_balancer_files(node, members)
            if pid := self.machines[node].pid("haproxy"):
                os.kill(pid, signal.SIGUSR2)  # This is what `systemctl reload` sends.

    def kill_process(self, node: str, group: str) -> None:
        """Kill one group's process, which its supervisor restarts."""
        pids = [
            entry["pid"]
            for server, entry in entries(self.directory)
            if (server, entry["event"], entry.get("group")) == (node, "supervisor.started", group)
        ]
        os.kill(pids[-1], signal.SIGKILL)

    async def wait_listening(self, node: str) -> None:
        """Wait until all processes of a machine accept connections."""

        async def is_listening() -> bool:
            self.machines[node].check_services()
            with suppress(OSError):
                for group in range(self.groups):
                    address = parse_address(client_address(node, group))
                    await (await trio.open_tcp_stream(*address)).aclose()
                return True
            return False

        await wait_until(is_listening, what=f"starting {node}", explain=str)

    async def wait_healthy(self, *options: str) -> None:
        """Wait until `dledger health` succeeds. **Raises** ChildFailed otherwise."""
        groups = [f"--brokerName={name}" for name in self.layout.broker_names]
        wait = f"--wait={READY_TIMEOUT_S:g}"
        await self.dledger("health", wait, *groups, *options)

    async def dledger(self, *arguments: str) -> str:
        """Run a command as the operator. **Raises** ChildFailed if it fails."""
        command = [*DLEDGER, *arguments]
        return await run_tool(command, timeout_s=2 * READY_TIMEOUT_S, folder=self.directory)

    async def _create(self, node: str, server: str, settings: Settings) -> None:
        folder = self.directory / node
        (folder / "etc/dledger").mkdir(parents=True)
        settings |= self._security(node, folder) if self.secure else _behind_balancers(server)
        _write_toml(folder / f"etc/dledger/{server}.toml", settings)
        (self.directory / f"logs/{node}.log").symlink_to(folder / f"{server}.log")
        services = (server,) if self.secure or node == NAMESRV else (server, *BALANCERS)
        self.machines[node] = await create_machine(node, HOSTS[node], folder, services)

    def _broker_settings(self, node: str, members: Sequence[str]) -> Settings:
        settings: Settings = {
            "transaction_timeout_ms": 1000,
            "transaction_check_interval_ms": 10_000,  # Java over gRPC handles one check at a time.
            "transaction_check_max": 1000,  # No transaction may expire.
            "node": node,
            "group_count": self.groups,
            "namesrv": [DIRECT_NAMESRV],
            "ledger.join": node not in FOUNDERS,
            "ledger.segment_size_bytes": MIB,
            "ledger.snapshot_every_bytes": MIB,
            "ledger.fetch_max_bytes_per_s": 2 * MIB,  # A move lasts long enough to be interrupted.
            **{f"members.{member}": client_address(member) for member in members},
        }
        return settings | ({"retention_bytes": LOG_BYTES} if self.secure else {})

    def _security(self, node: str, folder: Path) -> Settings:
        """Issue one certificate for the machine's address and its node name."""
        issued = self._authority.issue_cert(HOSTS[node], node)
        issued.cert_chain_pems[0].write_to_path(folder / "server.pem")
        create_secret_file(folder / "server.key", issued.private_key_pem.bytes().decode())
        files = {
            "certificate": folder / "server.pem",
            "key": folder / "server.key",
            "ca": self.directory / "ca.pem",
        }
        prefixes = ("tls.",) if node == NAMESRV else ("tls.", "ledger.tls_")
        return {
            "access.mode": "enforcing",
            "access.key_file": str(self.directory / "cluster.key"),
            "tls.mode": "enforcing",
            "tls.connect": True,
            **{prefix + name: str(path) for prefix in prefixes for name, path in files.items()},
        }

    def _write_balancer_files(self, node: str, members: Sequence[str]) -> None:
        hosts = {member: HOSTS[member] for member in members}
        guide.write_balancer_files(self.directory / node / "etc", hosts)


def _behind_balancers(server: str) -> Settings:
    settings: Settings = {"access.mode": "disabled", "proxy_protocol_from": [BALANCER_NETWORK]}
    if server == "namesrv":
        return settings | {"metrics.listen": "0.0.0.0:5558"}
    stable_address = f"{guide.VIRTUAL_ADDRESS}:{guide.STABLE_PORT}"
    return settings | {"metrics.listen": "0.0.0.0:5557", "stable_address": stable_address}


def _write_toml(path: Path, settings: Mapping[str, object]) -> None:
    path.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items()))
