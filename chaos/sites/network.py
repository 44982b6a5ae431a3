"""A network namespace for each of two sites, and a slow link between them.

This process is the clients' machine, and a third namespace is the operator's. Both reach the two
sites without a delay.

Invariants: Everything is created inside the namespace that `isolate` enters, so the host's network
is neither changed nor reachable.
"""

import ctypes
import os
import shutil
import socket
import sys
import threading
from collections.abc import Collection, Sequence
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
CLIENTS: Final = "clients"
OPERATOR: Final = "operator"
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

_NAMESPACES: Final = (*SITES, OPERATOR)
_subnets = count()


@frozen
class Block:
    """A party cannot reach some ports of a site. A party is a site, the clients or the operator."""

    party: str
    site: str
    ports: range = range(1, 1 << 16)


LINK_DOWN: Final = (Block(MAIN, WEST), Block(WEST, MAIN))
MAIN_CUT_OFF: Final = (*LINK_DOWN, Block(CLIENTS, MAIN), Block(OPERATOR, MAIN))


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

    def inside(self, party: str) -> Sequence[str]:
        """Return the prefix that runs a command on a party's machine."""
        if party == CLIENTS:
            return ()
        return ["nsenter", "--net", f"--target={self.children.pid(party)}"]

    def listen(self, site: str, port: int) -> socket.socket:
        """Return a socket that listens at a site."""
        with (
            open("/proc/thread-self/ns/net") as own,
            open(f"/proc/{self.children.pid(site)}/ns/net") as other,
        ):
            _enter(other.fileno())
            try:
                return socket.create_server((self.host(site), port))
            finally:
                _enter(own.fileno())

    async def create(self, folder: Path) -> None:
        assert _is_apart(os.getppid()), "the devices must not be created in the host's network"
        children, ends = self.children, {site: f"from-{site}{self._subnet}" for site in SITES}
        for name in _NAMESPACES:
            children.start(name, ["unshare", "--net", "sleep", "infinity"], folder=folder)
        relay = [sys.executable, "-I", link.__file__, str(DELAY_S), *ends.values()]
        children.start(LINK, relay, folder=folder)

        async def exists() -> bool:
            children.check()
            devices = {name for _index, name in socket.if_nameindex()}
            pids = map(children.pid, _NAMESPACES)
            return devices >= {*ends.values()} and all(map(_is_apart, pids))

        await wait_until(exists, what="creating the namespaces", explain=children.tails)
        for site, other in (SITES, SITES[::-1]):
            device, pid = f"{site}{self._subnet}", children.pid(site)
            operator = self._source(OPERATOR, site)
            await _ip(
                (),
                "link set lo up",
                f"link add {device} up type veth peer name eth0 netns {pid}",
                f"address add {self._source(CLIENTS, site)}/24 dev {device}",
                f"link set {ends[site]} netns {pid}",
            )
            await _ip(
                self.inside(OPERATOR),
                f"link add {site} up type veth peer name eth1 netns {pid}",
                f"address add {operator}/24 dev {site}",
            )
            await _ip(
                self.inside(site),
                "link set lo up",
                "link set eth0 up",
                f"address add {self.host(site)}/24 dev eth0",
                f"address add {self.local_host(site)}/24 dev eth0",
                "link set eth1 up",
                f"route add {operator} dev eth1",
                f"link set {ends[site]} up mtu {link.MTU_BYTES}",
                f"route add {self.host(other)} dev {ends[site]} src {self.host(site)}",
            )

    async def round_trip_s(self, port: int) -> float:
        """Return the median duration of a TCP handshake from `main` to a port at `west`."""
        command = [sys.executable, "-c", _TIME_HANDSHAKES, self.host(WEST), str(port)]
        return float(await run_tool([*self.inside(MAIN), *command], timeout_s=TOOL_TIMEOUT_S))

    async def block(self, blocks: Collection[Block]) -> None:
        """Silently drop the packets of these connections, and let all others pass.

        Packets are dropped where they arrive, because a sender would notice its own filter.
        """
        rules = dict.fromkeys((*_NAMESPACES, CLIENTS), "")
        for block in blocks:
            source, host = self._source(block.party, block.site), self.host(block.site)
            ports = f"{block.ports[0]}-{block.ports[-1]}"
            rules[block.site] += f"ip saddr {source} ip daddr {host} tcp dport {ports} drop; "
            rules[block.party] += f"ip saddr {host} ip daddr {source} tcp sport {ports} drop; "
        table = f"table ip cut{self._subnet}"

        async def replace(party: str) -> None:
            chain = f"chain input {{ type filter hook input priority 0; {rules[party]}}}"
            script = f"add {table}\ndelete {table}\n{table} {{ {chain}; }}\n"
            await trio.run_process([*self.inside(party), "nft", "-f", "-"], stdin=script.encode())

        async with trio.open_nursery() as nursery:
            for party in rules:
                nursery.start_soon(replace, party)

    def _source(self, party: str, site: str) -> str:
        """Return the address from which a party connects to a site."""
        if party in SITES:
            return self.host(party)
        return self._address(site, 100 if party == CLIENTS else 101)

    def _address(self, site: str, number: int) -> str:
        return f"10.{self._subnet}.{SITES.index(site)}.{number}"


def _is_apart(pid: int) -> bool:
    """Check whether a process is in another network namespace than this one."""
    return Path(f"/proc/{pid}/ns/net").readlink() != Path("/proc/self/ns/net").readlink()


def _enter(namespace_fd: int) -> None:
    if ctypes.CDLL(None).setns(namespace_fd, CLONE_NEWNET) != 0:
        raise OSError("cannot enter a network namespace")


async def _ip(prefix: Sequence[str], *commands: str) -> None:
    await trio.run_process([*prefix, "ip", "-batch", "-"], stdin="\n".join(commands).encode())
