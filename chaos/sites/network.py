"""A network namespace for each of two sites, and a slow link between them.

This process is the clients' machine, and reaches both sites without a delay.

Invariants: Everything is created inside the namespace that `isolate` enters, so the host's network
is neither changed nor reachable.
"""

import ctypes
import os
import shutil
import socket
import sys
import threading
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from typing import Final

import trio
from attrs import field, frozen

from chaos.sites import link
from toolchain.children import Children, run_tool, wait_until

MAIN: Final = "main"
WEST: Final = "west"
SITES: Final = (MAIN, WEST)
LINK: Final = "link"
DELAY_S: Final = 0.04
"""The delay between the sites, in each direction."""

PROGRAMS: Final = ("ip", "nft", "unshare", "nsenter")
TOOL_TIMEOUT_S: Final = 30.0
CLONE_NEWNET: Final = 0x40000000

_TIME_HANDSHAKES: Final = """
import socket, sys, timeit
connect = lambda: socket.create_connection((sys.argv[1], int(sys.argv[2]))).close()
print(sorted(timeit.repeat(connect, number=1, repeat=9))[4])
"""

_subnets = count()


def isolate() -> None:
    """Move this process to an empty network namespace. Call this before any thread starts.

    **Raises** OSError if a program or a privilege is missing.
    """
    assert threading.active_count() == 1, "other threads would stay in the host's network"
    if missing := [program for program in PROGRAMS if shutil.which(program) is None]:
        raise OSError(f"two sites need {', '.join(missing)} (apt install nftables iproute2)")
    if ctypes.CDLL(None).unshare(CLONE_NEWNET) != 0:
        raise OSError("two sites need network namespaces, which only root can create")


@frozen
class Network:
    """The network of one pair of sites. It exists until the `children` are killed."""

    children: Children
    _subnet: int = field(factory=lambda: next(_subnets), init=False)

    def host(self, site: str) -> str:
        """Return the address of all servers at a site."""
        return self._address(site, 1)

    def local_host(self, site: str) -> str:
        """Return another address of a site, which is never cut off, for clients at that site."""
        return self._address(site, 2)

    def inside(self, site: str) -> Sequence[str]:
        """Return the prefix that runs a command at a site."""
        return ["nsenter", "--net", f"--target={self.children.pid(site)}"]

    async def create(self, folder: Path) -> None:
        assert _is_apart(os.getppid()), "the devices must not be created in the host's network"
        children, ends = self.children, {site: f"from-{site}{self._subnet}" for site in SITES}
        for site in SITES:
            children.start(site, ["unshare", "--net", "sleep", "infinity"], folder=folder)
        relay = [sys.executable, "-I", link.__file__, str(DELAY_S), *ends.values()]
        children.start(LINK, relay, folder=folder)

        async def exists() -> bool:
            children.check()
            devices = {name for _index, name in socket.if_nameindex()}
            return devices >= {*ends.values()} and all(_is_apart(children.pid(s)) for s in SITES)

        await wait_until(exists, what="creating the namespaces", explain=children.tails)
        for site, other in (SITES, SITES[::-1]):
            device, pid = f"{site}{self._subnet}", children.pid(site)
            await _ip(
                (),
                "link set lo up",
                f"link add {device} up type veth peer name eth0 netns {pid}",
                f"address add {self._client_host(site)}/24 dev {device}",
                f"link set {ends[site]} netns {pid}",
            )
            await _ip(
                self.inside(site),
                "link set lo up",
                "link set eth0 up",
                f"address add {self.host(site)}/24 dev eth0",
                f"address add {self.local_host(site)}/24 dev eth0",
                f"link set {ends[site]} up mtu {link.MTU_BYTES}",
                f"route add {self.host(other)} dev {ends[site]} src {self.host(site)}",
            )

    async def round_trip_s(self, port: int) -> float:
        """Return the median duration of a TCP handshake from `main` to a port at `west`."""
        command = [sys.executable, "-c", _TIME_HANDSHAKES, self.host(WEST), str(port)]
        return float(await run_tool([*self.inside(MAIN), *command], timeout_s=TOOL_TIMEOUT_S))

    async def cut_link(self) -> None:
        """Silently drop all packets between the sites."""
        await self._drop(self.inside(WEST), self.host(MAIN), self.host(WEST))
        await self._drop(self.inside(MAIN), self.host(WEST), self.host(MAIN))

    async def cut_clients(self) -> None:
        """Silently drop all packets between the clients and the main site."""
        await self._drop((), self.host(MAIN), self._client_host(MAIN))
        await self._drop(self.inside(MAIN), self._client_host(MAIN), self.host(MAIN))

    async def heal(self) -> None:
        """Undo both cuts."""
        for prefix in (*map(self.inside, SITES), ()):
            await trio.run_process([*prefix, "nft", f"delete table ip cut{self._subnet}"])

    async def _drop(self, prefix: Sequence[str], source: str, destination: str) -> None:
        """Drop packets where they arrive, because a sender would notice its own filter."""
        rule = f"type filter hook input priority 0; ip saddr {source} ip daddr {destination} drop;"
        table = f"table ip cut{self._subnet} {{ chain input {{ {rule} }}; }}\n"
        await trio.run_process([*prefix, "nft", "-f", "-"], stdin=table.encode())

    def _client_host(self, site: str) -> str:
        return self._address(site, 100)

    def _address(self, site: str, number: int) -> str:
        return f"10.{self._subnet}.{SITES.index(site)}.{number}"


def _is_apart(pid: int) -> bool:
    """Check whether a process is in another network namespace than this one."""
    return Path(f"/proc/{pid}/ns/net").readlink() != Path("/proc/self/ns/net").readlink()


async def _ip(prefix: Sequence[str], *commands: str) -> None:
    await trio.run_process([*prefix, "ip", "-batch", "-"], stdin="\n".join(commands).encode())
