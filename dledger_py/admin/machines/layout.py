"""Describes which members are on which machine. This module does no I/O.

A machine is a node name. It runs a *process* for every broker group, which is either a member of
that group or waits to become one.
"""

from collections.abc import Iterable, Mapping
from functools import cached_property

from attrs import evolve, frozen

from dledger_py.admin.records import MemberState, RaftState, raft_states
from dledger_py.admin.requests.membership import (
    fingerprint_of,
    parse_names,
    parse_pairs,
    permanent_learners,
)

VOTING = ("voter", "joining", "leaving")

UNEXPORTED = (
    "it may have messages that a promotion lost; save them with `dledger site export`, and then "
    "run `dledger site rejoin`"
)


@frozen(kw_only=True)
class Machine:
    """The processes that have one node name and one host."""

    node: str
    host: str
    processes: Mapping[str, MemberState]
    """The processes by broker group. The `membership` of a waiting process is empty."""

    @property
    def members(self) -> list[MemberState]:
        return [process for process in self.processes.values() if process.membership]

    @property
    def leaders(self) -> list[MemberState]:
        return [member for member in self.members if not member.failure and member.role == "leader"]

    @property
    def states(self) -> tuple[RaftState, ...]:
        return raft_states(self.members)

    @property
    def site(self) -> str:
        """The site of the machine's members, or empty if it has none."""
        return next((member.site for member in self.members), "")

    @property
    def addresses(self) -> set[str]:
        return {process.address for process in self.processes.values()} - {""}

    @property
    def is_down(self) -> bool:
        return all(process.failure for process in self.processes.values())

    @property
    def free_bytes(self) -> int | None:
        """The disk space above the floor at which sends are rejected, or None if it is unknown."""
        spaces = [
            max(0, free - (process.index("diskFloorBytes") or 0))
            for process in self.processes.values()
            if (free := process.index("diskFreeBytes")) is not None
        ]
        return min(spaces, default=None)


@frozen(slots=False)
class Group:
    """A broker group, as its leader describes it."""

    leader: MemberState

    @property
    def name(self) -> str:
        return self.leader.broker_name

    @cached_property
    def memberships(self) -> dict[str, str]:
        return self._pairs("raftMembership", ":")

    @cached_property
    def sites(self) -> dict[str, str]:
        return self._pairs("raftSites")

    @cached_property
    def addresses(self) -> dict[str, str]:
        return self._pairs("raftClientAddresses")

    @cached_property
    def directory_ids(self) -> dict[str, str]:
        ids = self._pairs("raftDirectoryIds")
        return {node: number for node, number in ids.items() if number.strip("0")}

    @cached_property
    def permanent_learners(self) -> set[str]:
        return permanent_learners(self.leader.runtime)

    @cached_property
    def arrivals(self) -> dict[str, str | None]:
        """The members that are still catching up, each with the member that it replaces."""
        learners = {node for node, status in self.memberships.items() if status == "learner"}
        learners |= parse_names(self.leader.runtime.get("raftArrivals", ""))
        return {
            **dict.fromkeys(sorted(learners - self.permanent_learners)),
            **self._pairs("raftReplaces"),
        }

    @property
    def voters(self) -> set[str]:
        return {node for node, status in self.memberships.items() if status in VOTING}

    @property
    def active_site(self) -> str:
        return self.sites[self.leader.node]

    @property
    def preferred_leader(self) -> str:
        return self.leader.runtime.get("raftPreferredLeader", "")

    @property
    def stored_bytes(self) -> int:
        return self.leader.index("storedBytes") or 0

    @property
    def configuration_index(self) -> int:
        return self.leader.index("raftConfigurationIndex") or 0

    @property
    def is_settled(self) -> bool:
        """Whether the membership is committed, and no change of the voters is in progress."""
        is_joint = not {"joining", "leaving"}.isdisjoint(self.memberships.values())
        committed = self.leader.index("raftCommittedIndex") or 0
        return not is_joint and self.configuration_index <= committed

    def has_lost_data(self, process: MemberState) -> bool:
        """Check whether a member responded, but without the data directory that the log names."""
        reported = process.runtime.get("raftDirectoryId")
        return reported not in (None, self.directory_ids.get(process.node, reported))

    def reason_to_keep_data(self, process: MemberState, *, is_leaving: bool) -> str | None:
        """Return why the data of a process that is not a member may still be needed, or None.

        Once all its peers have been replaced, nothing proves that a process was in this group. Its
        own belief is enough only if the operator has named its machine as leaving.
        """
        if process.is_outdated and not is_rejoining(process):
            return UNEXPORTED
        is_unused = process.runtime.get("isWaiting") == "true" or is_rejoining(process)
        if is_leaving and is_unused:
            return None
        own_view = Group(process)
        counts_itself_as_member = process.role == "leader" or (
            process.runtime.get("raftDirectoryId") in own_view.directory_ids.values()
        )
        if counts_itself_as_member and not fingerprint_of(self.leader) & fingerprint_of(process):
            advice = (
                f"run `dledger machine remove {process.address}`"
                if is_unused
                else "stop it and empty its data directory"
            )
            return (
                f"it may be from another broker group with the name {self.name}; if the data is "
                f"not needed, {advice}"
            )
        return None

    def _pairs(self, key: str, separator: str = "=") -> dict[str, str]:
        return parse_pairs(self.leader.runtime.get(key, ""), separator)


@frozen(kw_only=True, slots=False)
class Layout:
    """The machines and the broker groups of a cluster."""

    machines: tuple[Machine, ...]
    groups: dict[str, Group]
    leaderless: tuple[str, ...] = ()
    """The broker groups that are missing from `groups`, because they have no leader."""

    @cached_property
    def by_node(self) -> dict[str, Machine]:
        return {machine.node: machine for machine in self.machines}

    def with_site(self, name: str, site: str) -> Layout:
        """Return the layout in which all members of a group are at *site*."""
        group = self.groups[name]
        sites = ",".join(f"{node}={site}" for node in group.sites)
        leader = evolve(group.leader, runtime={**group.leader.runtime, "raftSites": sites})
        machines = machines_of(
            evolve(process, site=site) if process.broker_name == name and process.site else process
            for machine in self.machines
            for process in machine.processes.values()
        )
        return evolve(self, machines=machines, groups=self.groups | {name: Group(leader)})

    def process(self, group: str, node: str) -> MemberState | None:
        return self.by_node[node].processes.get(group) if node in self.by_node else None

    def responding(self, group: str, nodes: Iterable[str]) -> set[str]:
        """Return those of *nodes* whose process for *group* responded."""
        processes = (self.process(group, node) for node in nodes)
        return {process.node for process in processes if process and not process.failure}

    def hosts_at_site_of(self, node: str, added: Mapping[str, str]) -> dict[str, str]:
        """Return the hosts that a load balancer on *node* must know, by node name.

        A dead machine is included, unless a running or *added* one has taken over its host.
        **Raises** ValueError if *node* has no members, if an added name is taken, or if the
        machines use different ports.
        """
        if node not in self.by_node or not self.by_node[node].members:
            raise ValueError(
                f"{node} has no members, so its site is unknown; add it to the cluster first, or "
                "name the site's machines with --machines"
            )
        hosts: dict[str, str] = {}
        ports: dict[str, str] = {}
        for machine in self.machines:
            is_gone = self.is_rebuilt(machine) or (
                machine.is_down and machine.host in added.values()
            )
            if is_gone or machine.site != self.by_node[node].site:
                continue
            if not machine.is_down and added.get(machine.node, machine.host) != machine.host:
                raise ValueError(f"{machine.node} is already running at {machine.host}")
            hosts[machine.node] = machine.host
            for name, process in machine.processes.items():
                port = process.address.rpartition(":")[2]
                if port and ports.setdefault(name, port) != port:
                    raise ValueError(
                        f"all machines must use the same port for {name}, but {machine.node} uses "
                        f"{port} instead of {ports[name]}"
                    )
        return hosts

    def is_rebuilt(self, machine: Machine) -> bool:
        """Check whether a machine is gone, and one with another name runs at its address."""
        running = (other for other in self.machines if not other.is_down)
        return machine.is_down and any(other.addresses & machine.addresses for other in running)

    def has_lost_data(self, group: str, node: str) -> bool:
        return self.groups[group].has_lost_data(self.by_node[node].processes[group])

    def unfinished(self, name: str) -> dict[str, str | None]:
        """Return a group's `arrivals`, and the other standby members that take their first copy."""
        group = self.groups[name]

        def is_joining(node: str) -> bool:
            return (
                self.is_working(name, node)
                and self.by_node[node].processes[name].site_state == "joining"
            )

        standbys = {node for node, status in group.memberships.items() if status == "standby"}
        standbys -= {*group.permanent_learners, *group.arrivals.values()}
        return dict.fromkeys(filter(is_joining, sorted(standbys))) | group.arrivals

    def problems(self, machine: Machine) -> dict[str, str]:
        """Return why members of a machine do not serve, by broker group."""
        problems = {}
        for member in machine.members:
            name = member.broker_name
            if member.failure:
                problems[name] = "down"
            elif member.is_outdated:
                problems[name] = member.site_state
            elif name in self.groups and self.groups[name].has_lost_data(member):
                problems[name] = "data lost"
        return problems

    def is_working(self, group: str, node: str | None) -> bool:
        """Check whether a member responded and has its data. The result is false for None."""
        if node is None or not self.responding(group, [node]):
            return False
        return not self.has_lost_data(group, node)


def machines_of(processes: Iterable[MemberState]) -> tuple[Machine, ...]:
    """Group processes by machine. Those without a node name are left out."""
    named = [process for process in processes if process.node]
    # The address of a new member is unknown until it has connected to its group.
    known_addresses = {process.node: process.address for process in named if process.address}
    by_machine: dict[tuple[str, str], dict[str, MemberState]] = {}
    for process in sorted(named, key=lambda p: (len(p.node), p.node, p.broker_name)):
        host = (process.address or known_addresses.get(process.node, "")).rpartition(":")[0]
        by_machine.setdefault((process.node, host), {})[process.broker_name] = process
    return tuple(
        Machine(node=node, host=host, processes=processes)
        for (node, host), processes in by_machine.items()
    )


def has_data(process: MemberState) -> bool:
    """Check whether a process that responded has received any part of a log."""
    return bool(process.index("raftLastIndex") or process.index("raftCopiedBytes"))


def is_rejoining(process: MemberState) -> bool:
    """Check whether an operator has given up the log of a superseded process."""
    return process.runtime.get("isRejoining") == "true"


def down_if_displaced(process: MemberState) -> MemberState:
    """Treat a process as down if another one has taken over its address."""
    node = process.runtime.get("raftNode", process.node)
    group = process.runtime.get("brokerName", process.broker_name)
    if (node, group) == (process.node, process.broker_name):
        return process
    return evolve(process, runtime={}, failure=f"{node} of {group} responds at {process.address}")
