"""Runs one broker group at two sites, each of which has a name server."""

import os
import socket
import sys
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import trio
from attrs import field, frozen

from chaos.sites.network import MAIN, OPERATOR, SITES, WEST, Network
from dledger_py.admin import Admin, GroupSites
from dledger_py.admin.requests.requester import ask
from dledger_py.client import ClientError
from dledger_py.remoting.commands.capabilities import GetFeatureLevel
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.sites import GetSiteStatus, SiteStatus
from dledger_py.runtime.inherited_listeners import LISTENER_FDS
from toolchain.children import READY_TIMEOUT_S, ChildFailed, open_children, run_tool, wait_until

VOTERS: Final = 3
NAMESRV_PORT: Final = 9876
STABLE_PORT: Final = 10901
BROKER_NAME: Final = "broker-a"
POLL_INTERVAL_S: Final = 0.25
COMMAND_TIMEOUT_S: Final = 300.0

NAME_SERVERS: Final = {site: f"namesrv-{site}" for site in SITES}

_RUN_SERVER: Final = """
import runpy
from dledger_py.broker.retention import retention
assert retention.LAGGING_MEMBER_BYTES_MAX
retention.LAGGING_MEMBER_BYTES_MAX = 0
runpy.run_module("dledger_py.cli", run_name="__main__", alter_sys=True)
"""
"""An isolated site would otherwise have to store 1 GiB before it trims its log."""


def members_of(standbys: int = 3) -> Mapping[str, str]:
    """Return the site of each member."""
    return {f"n{n}": MAIN if n < VOTERS else WEST for n in range(VOTERS + standbys)}


@frozen
class _Layout:
    broker_names: Sequence[str] = (BROKER_NAME,)


@frozen(kw_only=True)
class TwoSites:
    """The running servers. Every wait raises ChildFailed if it times out."""

    directory: Path
    network: Network
    members: Mapping[str, str]
    """The site of each member."""
    settings: Mapping[str, Mapping[str, str]]
    """The settings of each site's members."""
    cluster_name: str = "DefaultCluster"
    layout: _Layout = _Layout()
    _listeners: dict[str, socket.socket] = field(factory=dict, init=False)
    """The socket of each site's stable address. As in a local cluster, its members share it."""

    @property
    def namesrv_address(self) -> str:
        return ";".join(map(self.name_server, SITES))

    def name_server(self, site: str) -> str:
        return f"{self.network.host(site)}:{NAMESRV_PORT}"

    def admin(self) -> Admin:
        return Admin(self.namesrv_address)

    def nodes(self, site: str) -> list[str]:
        return [node for node, at in self.members.items() if at == site]

    def port(self, node: str) -> int:
        return 10911 + 10 * list(self.members).index(node)

    def address(self, node: str) -> str:
        return f"{self.network.host(self.members[node])}:{self.port(node)}"

    def local_address(self, node: str) -> str:
        """Return an address of a member that is never cut off."""
        return f"{self.network.local_host(self.members[node])}:{self.port(node)}"

    def running(self, names: Collection[str]) -> list[str]:
        return [name for name in names if name in self.network.children]

    async def start(self, names: Collection[str]) -> None:
        """Start members and name servers, and wait until they accept connections."""
        ports = [self._start(name) for name in names]

        async def are_listening() -> bool:
            self.network.children.check()
            with suppress(OSError):
                for site, port in ports:
                    await (await trio.open_tcp_stream(self.network.local_host(site), port)).aclose()
                return True
            return False

        await wait_until(are_listening, what=f"starting {', '.join(names)}", explain=str)

    async def kill(self, names: Collection[str]) -> None:
        """Kill members and name servers. A site without members refuses its stable address."""
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(self.network.children.remove, name)
        for site in list(self._listeners):
            if not self.running(self.nodes(site)):
                self._listeners.pop(site).close()

    def _start(self, name: str) -> tuple[str, int]:
        """Start a server, and return its site and the first port that it opens."""
        if site := self.members.get(name, ""):
            program, port = "broker", self.port(name)
            settings = {**_addresses(self, name), **self.settings[site]}
        else:
            (site,) = (site for site in SITES if NAME_SERVERS[site] == name)
            program, port, settings = "namesrv", NAMESRV_PORT, {}
        settings |= {"listen": f"0.0.0.0:{port}", "data_dir": str(self.directory.absolute() / name)}
        settings.setdefault("access.mode", "disabled")
        descriptors = []
        if "stable_address" in settings:
            if site not in self._listeners:
                self._listeners[site] = self.network.listen(site, STABLE_PORT)
            descriptors.append(self._listeners[site].fileno())
        command = [*self.network.inside(site), sys.executable, "-c", _RUN_SERVER, program]
        for key, value in settings.items():
            command += ["--set", f"{key}={value}"]
        logs, env = self.directory / "logs", {LISTENER_FDS: ",".join(map(str, descriptors))}
        self.network.children.start(name, command, folder=logs, env=env, pass_fds=descriptors)
        with suppress(FileExistsError):
            (logs / f"{name}.log").symlink_to(f"{name}.out")  # This is where `server_logs` looks.
        return site, port + 1 if name in self.members else port

    async def shell(self, line: str) -> str:
        """Run an operator's command line, and return its output. Raise ChildFailed if it fails."""
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        return await run_tool(
            [*self.network.inside(OPERATOR), "sh", "-c", f"exec 2>&1; {line}"],
            timeout_s=COMMAND_TIMEOUT_S,
            folder=self.directory,
            env={"DLEDGER_NAMESRV": self.namesrv_address, "PATH": path},
        )

    async def status(self, node: str) -> SiteStatus:
        reply = await ask(self.admin(), self.local_address(node), GetSiteStatus())
        return decode_body(SiteStatus, reply.body)

    async def leader(self, node: str | None = None) -> SiteStatus:
        """Wait until there is a leader, or until `node` is the leader."""

        def is_elected(group: GroupSites) -> bool:
            return group.leader is not None and node in (None, group.leader.node)

        group = await self._wait(is_elected, f"the election of {node or 'a leader'}")
        assert group.leader is not None
        return group.leader

    async def wait_state(self, site: str, state: str) -> None:
        def is_reached(group: GroupSites) -> bool:
            nodes = {node for node, status in group.statuses.items() if status.state == state}
            return nodes.issuperset(self.nodes(site))

        await self._wait(is_reached, f"the state {state!r} at {site}")

    async def wait_replicated(self) -> None:
        """Wait until every running member has committed what the leader has committed now."""
        index = (await self.leader()).commit_index

        async def wait_for(node: str) -> None:
            async def has_entry() -> bool:
                with suppress(ClientError):
                    status = await self.status(node)
                    return status.state in ("active", "standby") and status.commit_index >= index
                return False

            await wait_until(has_entry, what=f"committing entry {index} on {node}", explain=str)

        async with trio.open_nursery() as nursery:
            for node in self.running(self.members):
                nursery.start_soon(wait_for, node)

    async def _wait(self, condition: Callable[[GroupSites], bool], what: str) -> GroupSites:
        seen = {}
        with trio.move_on_after(READY_TIMEOUT_S):
            while True:
                self.network.children.check()
                with suppress(ClientError):
                    (group,) = await self.admin().site_status()
                    if condition(group):
                        return group
                    seen = {node: (s.state, s.commit_index) for node, s in group.statuses.items()}
                await trio.sleep(POLL_INTERVAL_S)
        raise ChildFailed(f"timed out waiting for {what}; the states and commit indexes are {seen}")


@asynccontextmanager
async def open_sites(
    directory: Path,
    settings: Mapping[str, str],
    *,
    standbys: int = 3,
    standby_settings: Mapping[str, str] | None = None,
    stable_addresses: bool = False,
) -> AsyncIterator[TwoSites]:
    """Start the servers, and wait until the standby has caught up. Call `isolate` first."""
    by_site = {MAIN: {**settings}, WEST: {**settings, "ledger.join": "true"}}
    by_site[WEST] |= standby_settings or {}
    async with open_children() as children:
        network, members = Network(children), members_of(standbys)
        for site in SITES if stable_addresses else ():
            by_site[site]["stable_address"] = f"{network.host(site)}:{STABLE_PORT}"
        sites = TwoSites(directory=directory, network=network, members=members, settings=by_site)
        await network.create(directory / "logs")
        try:
            await sites.start([*NAME_SERVERS.values(), *members])
            await _add_standbys(sites)
            yield sites
            children.check()
        finally:
            with trio.CancelScope(shield=True):
                await sites.kill(sites.running(members))


def _addresses(sites: TwoSites, node: str) -> Mapping[str, str]:
    known = sites.nodes(MAIN) if sites.members[node] == MAIN else sites.members
    return {
        "node": node,
        "namesrv": sites.namesrv_address.replace(";", ","),
        "grpc.enabled": "false",
        "metrics.enabled": "false",
        **{f"members.{name}": sites.address(name) for name in known},
    }


async def _add_standbys(sites: TwoSites) -> None:
    preferred = sites.settings[MAIN].get("preferred_leader")
    admin, leader = sites.admin(), sites.address((await sites.leader(preferred)).node)

    async def has_all_features() -> bool:
        levels = (await ask(admin, leader, GetFeatureLevel())).header
        return levels.level == levels.highest

    await wait_until(has_all_features, what="raising the feature level", explain=str)
    for node in sites.nodes(WEST):
        peer = f"{sites.network.host(WEST)}:{sites.port(node) + 1}"
        await admin.add_member(node, peer, site=WEST)
    await sites.wait_replicated()
    await sites.wait_replicated()  # The earlier members must also have the last admission.
