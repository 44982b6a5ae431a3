"""Runs one broker group at two sites, each of which has a name server."""

import os
import sys
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import trio
from attrs import frozen

from chaos.sites.network import MAIN, SITES, WEST, Network
from dledger_py.admin import Admin, GroupSites
from dledger_py.client import ClientError
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.operations import GetFeatureLevel
from dledger_py.remoting.commands.sites import GetSiteStatus, SiteStatus
from toolchain.children import READY_TIMEOUT_S, ChildFailed, open_children, run_tool, wait_until

VOTERS: Final = 3
NAMESRV_PORT: Final = 9876
BROKER_NAME: Final = "broker-a"
POLL_INTERVAL_S: Final = 0.25
COMMAND_TIMEOUT_S: Final = 300.0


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
    cluster_name: str = "DefaultCluster"
    layout: _Layout = _Layout()

    @property
    def namesrv_address(self) -> str:
        return ";".join(f"{self.network.host(site)}:{NAMESRV_PORT}" for site in SITES)

    def admin(self) -> Admin:
        return Admin(self.namesrv_address)

    def nodes(self, site: str) -> list[str]:
        return [node for node, at in self.members.items() if at == site]

    def port(self, node: str) -> int:
        return 10911 + 10 * list(self.members).index(node)

    def address(self, node: str) -> str:
        return f"{self.network.host(self.members[node])}:{self.port(node)}"

    async def shell(self, line: str) -> str:
        """Run an operator's command line, and return its output. Raise ChildFailed if it fails."""
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        return await run_tool(
            ["sh", "-c", f"exec 2>&1; {line}"],
            timeout_s=COMMAND_TIMEOUT_S,
            folder=self.directory,
            env={"DLEDGER_NAMESRV": self.namesrv_address, "PATH": path},
        )

    async def status(self, node: str) -> SiteStatus:
        reply = await self.admin().ask(self.address(node), GetSiteStatus())
        return decode_body(SiteStatus, reply.body)

    async def leader(self) -> SiteStatus:
        group = await self._wait(lambda group: group.leader is not None, "a leader")
        assert group.leader is not None
        return group.leader

    async def wait_state(self, site: str, state: str) -> None:
        def is_reached(group: GroupSites) -> bool:
            nodes = {node for node, status in group.statuses.items() if status.state == state}
            return nodes.issuperset(self.nodes(site))

        await self._wait(is_reached, f"the state {state!r} at {site}")

    async def wait_replicated(self) -> None:
        """Wait until every member has committed what the leader has committed now."""
        index = (await self.leader()).commit_index

        def is_replicated(group: GroupSites) -> bool:
            return len(self.members) == sum(
                status.state in ("active", "standby") and status.commit_index >= index
                for status in group.statuses.values()
            )

        await self._wait(is_replicated, f"entry {index} on all members")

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
) -> AsyncIterator[TwoSites]:
    """Start the servers, and wait until the standby has caught up. Call `isolate` first."""
    members = {f"n{n}": MAIN if n < VOTERS else WEST for n in range(VOTERS + standbys)}
    async with open_children() as children:
        sites = TwoSites(directory=directory, network=Network(children), members=members)
        await sites.network.create(directory / "logs")
        for site in SITES:
            _start(sites, site, "namesrv", f"namesrv-{site}", {"listen": f"0.0.0.0:{NAMESRV_PORT}"})
        by_site = {MAIN: {}, WEST: {"ledger.join": "true", **(standby_settings or {})}}
        for node, site in members.items():
            own = {**_addresses(sites, node), **settings, **by_site[site]}
            _start(sites, site, "broker", node, own)
        await _add_standbys(sites)
        yield sites
        children.check()


def _addresses(sites: TwoSites, node: str) -> Mapping[str, str]:
    return {
        "node": node,
        "namesrv": sites.namesrv_address.replace(";", ","),
        "listen": f"0.0.0.0:{sites.port(node)}",
        "grpc.enabled": "false",
        "metrics.enabled": "false",
        **{f"members.{name}": sites.address(name) for name in (*sites.nodes(MAIN), node)},
    }


def _start(
    sites: TwoSites, site: str, program: str, name: str, settings: Mapping[str, str]
) -> None:
    command = [*sites.network.inside(site), sys.executable, "-m", "dledger_py.cli", program]
    for key, value in {**settings, "data_dir": sites.directory.absolute() / name}.items():
        command += ["--set", f"{key}={value}"]
    logs = sites.directory / "logs"
    sites.network.children.start(name, command, folder=logs)
    (logs / f"{name}.log").symlink_to(f"{name}.out")  # This is where `server_logs` looks.


async def _add_standbys(sites: TwoSites) -> None:
    admin, leader = sites.admin(), sites.address((await sites.leader()).node)

    async def has_all_features() -> bool:
        levels = (await admin.ask(leader, GetFeatureLevel())).header
        return levels.level == levels.highest

    await wait_until(has_all_features, what="raising the feature level", explain=str)
    for node in sites.nodes(WEST):
        peer = f"{sites.network.host(WEST)}:{sites.port(node) + 1}"
        await admin.add_member(node, peer, site=WEST)
    await sites.wait_replicated()
