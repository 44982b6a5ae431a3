"""Simulates machines as namespaces connected by a bridge, and runs their services.

Invariants:
- Everything is created inside the namespaces that `isolate` enters. The host's network and files
  are therefore not changed, and the kernel kills all child processes when this process exits.
- This process acts as the client machine, and uses the address of the bridge.
"""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final, NoReturn

import trio
from attrs import define, field

from chaos.machines.guide import ADDRESSES, NAMES, VIRTUAL_ADDRESS, write_configuration

CLIENT_ADDRESS: Final = "10.0.0.100"
BRIDGE: Final = "switch"
ISOLATED_VARIABLE: Final = "CHAOS_ISOLATED"
PROGRAMS: Final = ("haproxy", "keepalived", "nft", "curl", "ip", "unshare", "nsenter")
SERVICES: Final = ("namesrv", "broker", "haproxy", "keepalived")

_PREPARE_SCRIPT: Final = """
mount -t tmpfs tmpfs /run
mkdir -p /run/haproxy etc/haproxy etc/keepalived
mount --bind etc/haproxy /etc/haproxy
mount --bind etc/keepalived /etc/keepalived
if [ -e ../hosts ]; then mount --bind ../hosts /etc/hosts; fi
echo prepared
exec sleep infinity
"""


def check_host() -> None:
    """Exit with an error message if a required program or privilege is missing."""
    if missing := [program for program in PROGRAMS if shutil.which(program) is None]:
        sys.exit(
            f"this scenario needs {', '.join(missing)} in PATH"
            " (Debian: apt install haproxy keepalived nftables curl iproute2)"
        )
    if os.geteuid() != 0:
        sys.exit("this scenario creates network namespaces, so it must be run as root")


def is_isolated() -> bool:
    return ISOLATED_VARIABLE in os.environ


def isolate() -> NoReturn:
    """Replace this process with the same command running in new namespaces."""
    unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    # The shell reaps orphaned processes. This is needed because keepalived cannot restart while one
    # of its old child processes is still a zombie.
    init = ["sh", "-c", '"$@"; exit', "init"]
    os.execvpe("unshare", [*unshare, *init, *sys.orig_argv], os.environ | {ISOLATED_VARIABLE: "1"})


@define(eq=False, kw_only=True)
class Machine:
    """One machine. `folder` contains its configuration, its data and a log for each service."""

    node: str
    address: str
    folder: Path
    services: Sequence[str]
    """The services that start when the machine boots."""
    _namespaces: trio.Process
    _services: dict[str, trio.Process] = field(factory=dict, init=False)

    async def start(self, service: str) -> None:
        """Start a service as its systemd unit does, without waiting until it is ready."""
        with (self.folder / f"{service}.log").open("ab") as log:
            self._services[service] = await trio.lowlevel.open_process(
                self._inside(self._command(service)),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                env=_environment(),
            )

    async def run(self, line: str) -> None:
        """Run a command from the guide. **Raises** CalledProcessError if it fails."""
        match line.replace("/etc/dledger/", "etc/dledger/").split():
            case ["systemctl", "disable", "--now", *units]:
                async with trio.open_nursery() as nursery:
                    for unit in units:
                        nursery.start_soon(self.stop, unit.removeprefix("dledger-"))
            case ["systemctl", "restart", *services]:
                for service in services:
                    await self.start(service)
            case ["systemctl", "reload", "haproxy"]:
                self._services["haproxy"].send_signal(signal.SIGUSR2)
            case ["dledger", *arguments]:
                await self._run_program([sys.executable, "-m", "dledger_py.cli", *arguments])
            case command:
                assert command[0] in ("cp", "nft"), f"the scenario cannot run {line!r}"
                await self._run_program(command)

    def pid(self, service: str) -> int | None:
        """Return the id of a service's main process, or None if the service is not running."""
        return self._services[service].pid if service in self._services else None

    async def stop(self, service: str) -> None:
        """Stop a service with SIGTERM, and wait until it has exited."""
        process = self._services.pop(service)
        process.terminate()
        await process.wait()

    async def kill(self, service: str) -> None:
        """Kill all processes of a service."""
        process = self._services.pop(service)
        os.killpg(process.pid, signal.SIGKILL)
        await process.wait()

    def check_services(self) -> None:
        """Raise ChildProcessError if a service has exited unexpectedly."""
        for service, process in self._services.items():
            if (status := process.poll()) is not None:
                log = self.folder / f"{service}.log"
                raise ChildProcessError(f"{service} exited with status {status}; see {log}")

    async def disconnect(self) -> None:
        """Silently drop all packets to and from this machine, while its link stays up."""
        await _ip(f"link set {self.node} nomaster")

    async def connect(self) -> None:
        """Attach this machine to the bridge."""
        await _ip(f"link set {self.node} master {BRIDGE} up")

    async def has_virtual_address(self) -> bool:
        return f" {VIRTUAL_ADDRESS}/" in await self._ip("address show eth0")

    async def boot(self) -> None:
        """Create the machine's network interface, and start all services."""
        # The other machines' ARP caches must stay valid when this machine boots again.
        mac = f"02:00:00:00:01:{int(self.address.rpartition('.')[2]):02x}"
        peer = f"name eth0 address {mac} netns {self._namespaces.pid}"
        await _ip(f"link add {self.node} type veth peer {peer}")
        await self.connect()
        await self._ip("link set lo up")
        await self._ip(f"address add {self.address}/24 dev eth0")
        await self._ip("link set eth0 up")
        for service in self.services:
            await self.start(service)

    async def power_off(self) -> None:
        """Kill every process, and remove the interface."""
        self.check_services()
        for service in list(self._services):
            await self.kill(service)
        await _ip(f"link delete {self.node}")

    async def delete(self) -> None:
        """Delete the namespaces of a machine that has been powered off."""
        self._namespaces.kill()
        await self._namespaces.wait()

    def _command(self, service: str) -> Sequence[str]:
        if service == "haproxy":
            return ["haproxy", "-W", "-db", "-f", "/etc/haproxy/haproxy.cfg"]
        if service == "keepalived":
            return ["keepalived", "--dont-fork", "--log-console", "--no-syslog"]
        config = self.folder / "etc" / "dledger" / f"{service}.toml"
        options = ["--config", str(config), "--set", f"data_dir={self.folder / service}"]
        return [sys.executable, "-m", "dledger_py.cli", service, *options]

    async def _run_program(self, command: Sequence[str]) -> None:
        with (self.folder.parent / "commands.txt").open("a") as log:
            print(f"{self.node}#", *command, file=log, flush=True)
            inside = self._inside(["env", f"--chdir={self.folder.absolute()}", *command])
            await trio.run_process(inside, stdout=log, stderr=log, env=_environment())

    def _inside(self, command: Sequence[str]) -> list[str]:
        return ["nsenter", "--net", "--mount", f"--target={self._namespaces.pid}", *command]

    async def _ip(self, arguments: str) -> str:
        completed = await trio.run_process(
            self._inside(["ip", *arguments.split()]), capture_stdout=True
        )
        return completed.stdout.decode()


@asynccontextmanager
async def open_machines(directory: Path) -> AsyncIterator[list[Machine]]:
    """Create the three machines and start their services. Call `isolate` first."""
    await create_bridge()
    await trio.Path(directory).mkdir(parents=True, exist_ok=True)
    # All machines share this file as /etc/hosts, which stands in for DNS.
    (directory / "hosts").write_text("".join(f"{host} {name}\n" for name, host in NAMES.items()))
    machines = []
    for node, address in ADDRESSES.items():
        write_configuration(node, directory / node / "etc")
        machines.append(await create_machine(node, address, directory / node, SERVICES))
    for machine in machines:
        await machine.boot()
    yield machines
    for machine in machines:
        await machine.power_off()
        await machine.delete()
    await _ip(f"link delete {BRIDGE}")


async def create_bridge() -> None:
    """Create the network, and connect this process to it. Call `isolate` first."""
    assert is_isolated(), "the bridge must not be created in the host's network"
    await _ip("link set lo up")
    # Without an explicit MAC address, a bridge changes its address when a port is removed.
    await _ip(f"link add {BRIDGE} address 02:00:00:00:00:01 up type bridge")
    await _ip(f"address add {CLIENT_ADDRESS}/24 dev {BRIDGE}")


async def create_machine(node: str, address: str, folder: Path, services: Sequence[str]) -> Machine:
    """Create a machine without booting it. The directory `etc` in `folder` stands in for /etc."""
    namespaces = await trio.lowlevel.open_process(
        ["unshare", "--net", "--mount", "sh", "-ec", _PREPARE_SCRIPT],
        cwd=folder,
        stdout=subprocess.PIPE,
    )
    assert namespaces.stdout is not None
    if not await namespaces.stdout.receive_some():
        raise OSError(f"cannot set up the namespaces for {node}; see the message above")
    return Machine(
        node=node, address=address, folder=folder, services=services, namespaces=namespaces
    )


def _environment() -> dict[str, str]:
    # The servers would mistake the variables of this process's clients for their own settings.
    return {name: text for name, text in os.environ.items() if not name.startswith("DLEDGER_")}


async def _ip(arguments: str) -> None:
    await trio.run_process(["ip", *arguments.split()])
