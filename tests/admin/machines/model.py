"""A model of a cluster that reports a layout as real members do, and to which plans apply."""

from attrs import define, field

from dledger_py.admin.machines.layout import Group, Layout, machines_of
from dledger_py.admin.machines.planning import plan
from dledger_py.admin.machines.steps import Change, Discard, Drop, Lead, Move
from dledger_py.admin.records import MemberState

GIB = 1 << 30


@define
class Model:
    members: dict[str, list[str]]
    """The members of each group. The first one leads."""
    machines: list[str]
    standby: set[str] = field(factory=set)
    down: set[str] = field(factory=set)
    arrivals: dict[str, tuple[str, str | None]] = field(factory=dict)
    wiped: set[tuple[str, str]] = field(factory=set)
    leftovers: set[tuple[str, str]] = field(factory=set)
    reports: dict[str, dict[str, str]] = field(factory=dict)
    """Statistics that replace the usual ones, by machine."""
    hosts: dict[str, str] = field(factory=dict)

    @classmethod
    def of(cls, groups, machines=3, **fields):
        """Return groups on the first three machines, with their leaders spread."""
        members = {f"g{k:02}": [f"n{(k + i) % 3}" for i in range(3)] for k in range(groups)}
        return cls(members, [f"n{number}" for number in range(machines)], **fields)

    def plan(self, add="", remove="", site=None):
        change = Change(
            joining=frozenset(add.split()), leaving=frozenset(remove.split()), site=site
        )
        return plan(self.layout(), change)

    def change(self, *arguments, **options):
        result = self.plan(*arguments, **options)
        assert not result.obstacles
        for step in result.steps:
            self.apply(step)
        return [str(step) for step in result.steps]

    def apply(self, step):
        members, key = self.members[step.group], (step.group, step.node)
        match step:
            case Drop():
                self.wiped.discard(key)
                if step.node in members:
                    members.remove(step.node)
                else:
                    del self.arrivals[step.group]
                    self.leftovers.add(key)
            case Discard():
                assert step.node not in members
                self.leftovers.discard(key)
            case Lead():
                members.remove(step.node)
                members.insert(0, step.node)
            case Move():
                assert step.node not in {*members, *self.down}
                assert key not in self.leftovers
                assert self.arrivals.pop(step.group, None) in (None, (step.node, step.replaces))
                members.append(step.node)
                if step.site != "main":
                    self.standby.add(step.node)
                if step.replaces is not None:
                    assert (step.replaces in self.standby) == (step.node in self.standby)
                    members.remove(step.replaces)
                    members.sort(key=lambda node: node in self.standby | self.down)

    def counts(self, *, leaders=False):
        seats = [nodes[:1] if leaders else nodes for nodes in self.members.values()]
        return {node: sum(node in nodes for nodes in seats) for node in self.machines}

    def layout(self):
        processes = {
            (group, node): self._process(group, node)
            for group in self.members
            for node in self.machines
        }
        return Layout(
            machines=machines_of(processes.values()),
            groups={name: Group(processes[name, nodes[0]]) for name, nodes in self.members.items()},
        )

    def _process(self, group, node):
        leader = self.members[group][0]
        statuses = {n: "standby" if n in self.standby else "voter" for n in self.members[group]}
        new, old = self.arrivals.get(group, (None, None))
        if new is not None:
            statuses[new] = "standby" if new in self.standby else "learner"
        sites = {name: "west" if name in self.standby else "main" for name in statuses}
        is_wiped = (group, node) in self.wiped
        has_data = (node in statuses and not is_wiped) or (group, node) in self.leftovers
        runtime = {
            "raftRole": "leader" if node == leader else "follower",
            "raftMembership": ",".join(f"{name}:{status}" for name, status in statuses.items()),
            "raftSites": ",".join(f"{name}={site}" for name, site in sites.items()),
            "raftDirectoryIds": ",".join(f"{name}=a{name[1:]}" for name in statuses),
            "raftDirectoryId": "ff" if is_wiped else f"a{node[1:]}",
            "raftFingerprint": group,
            "raftReplaces": f"{new}={old}" if old else "",
            "raftPreferredLeader": leader,
            "raftLastIndex": "9" if has_data else "0",
            "raftCopyBytesPerSecond": str(GIB // 32),
            "storedBytes": str(GIB),
            "diskFreeBytes": str(100 * GIB),
        }
        return MemberState(
            cluster="c",
            broker_name=group,
            broker_id=1,
            address=f"{self.hosts.get(node, 'host-' + node)}:1",
            node=node,
            membership=statuses.get(node, ""),
            site=sites.get(node, ""),
            failure="refused" if node in self.down else None,
            runtime={} if node in self.down else runtime | self.reports.get(node, {}),
        )
