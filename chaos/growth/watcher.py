"""Polls every broker process for the membership of its group, and checks the placement."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Final

import trio
from attrs import define, field

from chaos.growth.cluster import HOSTS, NAMESRV, Machines, client_address
from chaos.recorder import Recorder
from chaos.workloads.attempts import open_single_attempt_client
from dledger_py.client import ClientError
from dledger_py.client.transport.pool import Pool
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.operations import GetBrokerRuntime
from dledger_py.remoting.commands.statistics import KeyValueTable

VOTERS: Final = 3
POLL_INTERVAL_S: Final = 0.25
POLL_TIMEOUT_S: Final = 2.0

Roles = Mapping[str, str]
"""The role of each member of a group, as in `raftStatus`."""


@define(eq=False)
class Watcher:
    """The memberships that the processes have reported."""

    cluster: Machines
    seen: set[tuple[str, str]] = field(factory=set, init=False)
    """Each group and membership that any process has ever reported."""
    _tables: dict[tuple[str, str], Mapping[str, str]] = field(factory=dict, init=False)
    """The latest runtime table of each group's process on each machine, if it responds."""

    async def run(self) -> None:
        """Poll until cancelled."""
        namesrv, groups = self.cluster.namesrv_address, self.cluster.layout.broker_names
        async with (
            open_single_attempt_client(namesrv, groups, Recorder()) as client,
            trio.open_nursery() as nursery,
        ):
            for node in HOSTS.keys() - {NAMESRV}:
                for number, group in enumerate(groups):
                    address = client_address(node, number)
                    nursery.start_soon(self._poll, client.pool, group, node, address)

    def leaders(self) -> dict[str, tuple[str, Roles]]:
        """Return the leader and the members of each group that has a leader."""
        tables = sorted(self._tables.items(), key=lambda item: int(item[1].get("raftTerm", 0)))
        return {
            group: (node, parse_roles(table.get("raftMembership", "")))
            for (group, node), table in tables
            if table.get("raftRole") == "leader"
        }

    def moving_groups(self, standbys: Collection[str]) -> list[str]:
        """Return the groups that have a member besides their voters and these standby members."""
        return [
            group
            for group, (_leader, roles) in sorted(self.leaders().items())
            if len(roles.keys() - standbys) > VOTERS
        ]

    async def _poll(self, pool: Pool, group: str, node: str, address: str) -> None:
        while True:
            table: Mapping[str, str] = {}
            try:
                if node in self.cluster.running():
                    connection = await pool.get(address)
                    reply = await connection.call(GetBrokerRuntime(), timeout_s=POLL_TIMEOUT_S)
                    table = decode_body(KeyValueTable, reply.body).table
            except ClientError:
                pass  # The process is down, or it waits and therefore has no users.
            self._tables[group, node] = table
            if int(table.get("raftConfigurationIndex", 0)):  # Otherwise, the process waits.
                self.seen.add((group, table["raftMembership"]))
            await trio.sleep(POLL_INTERVAL_S)


def parse_roles(membership: str) -> Roles:
    return dict(pair.split(":") for pair in membership.split(",") if pair)


def too_few_voters(seen: Collection[tuple[str, str]]) -> list[str]:
    """Check that both sides of every membership change had three voters."""
    findings = []
    for group, membership in sorted(seen):
        counts = Counter(parse_roles(membership).values())
        if counts["voter"] + min(counts["joining"], counts["leaving"]) < VOTERS:
            findings.append(f"too_few_voters: {group} had the members {membership}")
    return findings


def misplaced(
    leaders: Mapping[str, tuple[str, Roles]], groups: Sequence[str], expected: Roles
) -> list[str]:
    """Check that every group has the expected members, and that the leaders are spread evenly."""
    findings = []
    for group in groups:
        if group not in leaders:
            findings.append(f"misplaced: {group} has no leader")
        elif (roles := leaders[group][1]) != expected:
            findings.append(f"misplaced: {group} has the members {roles}")
    led = Counter(leader for leader, _roles in leaders.values())
    counts = {node: led[node] for node, role in expected.items() if role == "voter"}
    if max(counts.values()) - min(counts.values()) > 1:
        findings.append(f"misplaced: the numbers of leaders are {counts}")
    return findings


def files_with(text: str, folder: Path) -> list[Path]:
    """Return the files below `folder` that contain `text`."""
    found = []
    for path in sorted(folder.rglob("*")):
        try:
            if text.encode() in path.read_bytes():
                found.append(path)
        except FileNotFoundError, IsADirectoryError:  # A running member deletes files.
            continue
    return found
