"""What happens to servers, machines and the network, and the offline tools that repair it."""

import shutil
from itertools import product
from typing import cast

import trio
from attrs import field, frozen
from attrs.validators import in_

from chaos.sim.nodes.members import Member
from chaos.sim.nodes.name_servers import NameServerNode
from chaos.sim.nodes.recovery import BACKUP, restore_files
from chaos.sim.nodes.scheduling import random_source
from chaos.sim.nodes.task_crashes import chores_of, crash_task, keep_crashing
from chaos.sim.search.actions.action import Action
from chaos.sim.search.cluster import GROUPS, Server
from chaos.sim.search.model.history import MEMBER_COMMANDS
from chaos.sim.search.programs import Request
from chaos.sim.search.stage import Stage
from dledger_py.backup.backup import BackupError, back_up
from dledger_py.client.transport.addresses import parse_address
from dledger_py.ledger.persistence.losses import record_lost_log
from dledger_py.ledger.repair.group_recovery import members_of

OUTAGES = ("kill", "stop", "freeze")
BAD_LINKS = ("block", "block-responses", "reset", "slow")
BACKUP_TRIES = 5
SHUTDOWN_S = 30.0
"""How long a member may take to stop after a crash in its core."""


@frozen(kw_only=True)
class Outage(Action):
    """Takes servers down (see `Cluster.servers`). A consumer can be frozen too."""

    target: str
    how: str = field(default="kill", validator=in_(OUTAGES))
    for_s: float = 1.0

    async def perform(self, stage: Stage) -> None:
        cluster = stage.cluster
        servers = cluster.servers(self.target)
        client = self.target * (self.target in stage.programs and self.how == "freeze")
        if not (servers or client):
            return stage.log("!", f"there is no {self.target} to {self.how}")
        with stage.fault(f"{self.how} of {self.target}", servers, client):
            if self.how == "freeze":
                processes = cluster.processes(servers)
                if client:
                    processes.append(stage.programs[client].process)
                processes = [p for p in processes if p.alive and not p.tasks.paused]
                for process in processes:
                    process.tasks.pause()
                await stage.sleep(self.for_s)
                for process in processes:
                    process.tasks.resume()
            else:
                with cluster.holding_down(servers):
                    await _end(servers, is_graceful=self.how == "stop")
                    await stage.sleep(self.for_s)


async def _end(servers: list[Server], *, is_graceful: bool = False) -> None:
    for server in servers:
        if isinstance(server, NameServerNode):
            server.kill()
        elif server.process is not None:
            server.process.scope.cancel() if is_graceful else server.process.die()
    for server in servers:
        if isinstance(server, Member):
            await server.ended.wait()


@frozen(kw_only=True)
class BadLink(Action):
    """Disturbs the network between some servers and other servers or a client."""

    source: str
    target: str = "servers"
    how: str = field(default="block", validator=in_(BAD_LINKS))
    """`block-responses` blocks only what the target sends."""
    for_s: float = 1.0

    async def perform(self, stage: Stage) -> None:
        network = stage.cluster.network
        sources, targets = (
            sorted({server.machine.address for server in stage.cluster.servers(name)})
            or [stage.host_of(name)]
            for name in (self.source, self.target)
        )
        links = [(b, a) for a, b in product(sources, targets) if b not in sources]
        if self.how != "block-responses":
            links += [(b, a) for a, b in links]
        # Servers that share a machine also share its links.
        hosts = {host for link in links for host in link}
        servers = [s for s in stage.cluster.servers("servers") if s.machine.address in hosts]
        client = "" if stage.cluster.servers(self.source) else self.source
        with stage.fault(f"{self.how} between {self.source} and {self.target}", servers, client):
            for link in links:
                if self.how == "reset":
                    network.break_connections(*link)
                elif self.how == "slow":
                    network.slow_down(link, (0.2, 1.2))
                else:
                    network.cut(link)
            if self.how != "reset":
                await stage.sleep(self.for_s)
                for link in links:
                    network.speed_up(link) if self.how == "slow" else network.reconnect(link)


@frozen(kw_only=True)
class Mishap(Action):
    """Starts an `Outage` of a broker or a `BadLink` to it just as a client sends it a request."""

    sender: str = ""
    """If this is set, only the requests of this client count."""
    request: int = 1
    """Which of the next requests it is. Each sender's code counts once, which favours rare ones."""
    after_s: float = 0.0
    how: str = field(default="block-responses", validator=in_(OUTAGES + BAD_LINKS))
    for_s: float = 1.0

    async def perform(self, stage: Stage) -> None:
        members = {parse_address(m.config.listen): m.config for m in stage.cluster.members}
        seen: dict[tuple[str, int], Request] = {}

        def watch(request: Request) -> None:
            if request.address in members and self.sender in ("", request.sender):
                seen.setdefault((request.sender, request.code), request)
            if len(seen) == self.request:
                waiting.cancel()

        with trio.CancelScope() as waiting:
            stage.watchers.append(watch)
            await stage.sleep()
        stage.watchers.remove(watch)
        if waiting.cancelled_caught:
            request = list(seen.values())[self.request - 1]
            config = members[request.address]
            target, how, for_s = f"{config.broker_name}/{config.node}", self.how, self.for_s
            await trio.sleep(self.after_s)
            await (
                Outage(target=target, how=how, for_s=for_s)
                if how in OUTAGES
                else BadLink(source=request.sender, target=target, how=how, for_s=for_s)
            ).perform(stage)


@frozen(kw_only=True)
class Crash(Action):
    """Raises an exception in a child of some members' supervision trees.

    The history records no fault for a chore, so the model excuses nothing because of its crash.
    """

    identity = ("task",)

    task: str
    target: str = "broker-a/leader"
    in_callbacks: bool = False
    """Whether the exception appears in a chore's callback, if one is called soon."""
    for_s: float = 0.0
    """How long a chore's successors crash too."""

    async def perform(self, stage: Stage) -> None:
        async with trio.open_nursery() as nursery:
            for server in stage.cluster.servers(self.target):
                if isinstance(server, Member):
                    nursery.start_soon(self._crash, stage, server)

    async def _crash(self, stage: Stage, member: Member) -> None:
        if (broker := member.broker) is None or not member.alive:
            return
        random = random_source(stage.cluster.seed, f"{member.name} {trio.current_time()}")
        if self.task in chores_of(broker):
            await keep_crashing(
                broker, self.task, random, self.for_s, in_callbacks=self.in_callbacks
            )
        elif await crash_task(broker, self.task, random):
            with (
                stage.fault(f"crash of {self.task} of {member.name}", [member]),
                trio.move_on_after(SHUTDOWN_S),
            ):
                await member.ended.wait()


@frozen(kw_only=True)
class StartGroup(Action):
    """Starts a new broker group."""

    group: str = field(validator=in_(GROUPS))

    async def perform(self, stage: Stage) -> None:
        if self.group not in stage.cluster.groups:
            stage.log("!", f"{self.group} is started")
            stage.cluster.start_group(self.group)


@frozen(kw_only=True)
class BackUp(Action):
    """Backs up the leader of a broker group. Like the command, it waits for its last entries."""

    group: str = "broker-a"
    """If there are several, separated by commas, they are copied one after another."""

    async def perform(self, stage: Stage) -> None:
        for group in self.group.split(","):
            await self._back_up(stage, group)

    async def _back_up(self, stage: Stage, group: str) -> None:
        is_empty = all(message.broker != group for message in stage.history.messages.values())
        if is_empty and stage.cluster.layout.nodes != stage.cluster.layout.founders:
            return
        leaders = cast(list[Member], stage.cluster.servers(f"{group}/leader"))
        started_s, written_index = trio.current_time(), 0
        for leader in leaders * BACKUP_TRIES:
            if not leader.alive:  # A restore may be emptying its disk.
                return
            disk, directory = leader.machine.disk.copy(seed=0), str(leader.config.data_dir)
            try:
                result = back_up(disk, directory, BACKUP, taken="", members_of=members_of)
            except BackupError as error:
                return stage.log("op", f"the backup of {group} failed: {error}")
            written_index = written_index or result.manifest.end.index + result.left_out
            if result.manifest.end.index >= written_index:
                stage.backups[group] = disk, started_s
                return
            await trio.sleep(0.6)


@frozen(kw_only=True)
class Restore(Action):
    """Stops broker groups, and restores their latest backups on the founders' machines."""

    group: str = "broker-a"
    """If there are several, separated by commas, they start in this order."""
    without: str = ""
    """One of these groups, which starts empty, as after `machine restore --without`."""
    for_s: float = 1.0
    gap_s: float = 0.0
    """The time between the starts of two groups."""
    name_servers: str = field(default="", validator=in_(("", "restarted", "emptied")))
    """What happens to the name servers. They are down for `for_s`."""

    async def perform(self, stage: Stage) -> None:
        groups = [group for group in self.group.split(",") if group in stage.cluster.groups]
        if not {*groups} <= {*stage.backups, self.without}:
            return
        async with trio.open_nursery() as nursery:
            for number, group in enumerate(groups):
                nursery.start_soon(self._restore, stage, group, self.for_s + number * self.gap_s)
            if self.name_servers:
                nursery.start_soon(self._restart_name_servers, stage)

    async def _restore(self, stage: Stage, group: str, for_s: float) -> None:
        cluster = stage.cluster
        backup, taken_s = (None, 0.0) if group == self.without else stage.backups[group]
        servers, founders = cluster.servers(group), cluster.layout.founders
        with stage.fault(f"restore of {group}", servers) as fault, cluster.holding_down(servers):
            fault.loses_since_s = taken_s
            await _end(servers)
            for member in cast(list[Member], servers):
                cluster.empty(member, joins=member.config.node not in founders)
                member.machine.disk.cancel_errors()  # An operator would repeat a failed restore.
                if backup is None:  # The record of the founding can be beside the directory.
                    member.machine.disk.empty(str(member.config.data_dir.parent))
                    record_lost_log(member.machine.disk, str(member.config.data_dir))
                elif member.config.node in founders:
                    random = random_source(cluster.seed, f"{member.name} {fault.began_s}")
                    restore_files(backup, member, founders, random)
                    member.machine.disk.empty(BACKUP)
            await stage.sleep(for_s)

    async def _restart_name_servers(self, stage: Stage) -> None:
        servers = stage.cluster.servers("namesrv")
        with stage.fault("kill of namesrv", servers), stage.cluster.holding_down(servers):
            await _end(servers)
            if self.name_servers == "emptied":
                for server in servers:
                    server.machine.disk.empty(str(server.config.data_dir))
                    shutil.rmtree(str(server.config.data_dir), ignore_errors=True)
            await stage.sleep(self.for_s)


@frozen(kw_only=True)
class LoseDisk(Action):
    """Restarts a member without its data, if `dledger health` shows that its group can bear it."""

    group: str = "broker-a"
    node: str = "n0"

    async def perform(self, stage: Stage) -> None:
        cluster = stage.cluster
        servers = cluster.servers(f"{self.group}/{self.node}")
        health = await stage.run("health")
        if not health.succeeded or stage.emptied_member:
            return
        voters = {group["brokerName"]: group["votersReady"] for group in health.result["groups"]}
        if voters.get(self.group, 0) < 3 or any(
            c.ended_s > health.began_s for c in stage.history.commands if c.name in MEMBER_COMMANDS
        ):
            return
        with (
            stage.fault(f"loss of the disk of {self.node}", servers),
            cluster.holding_down(servers),
        ):
            for member in cast(list[Member], servers):
                stage.emptied_member = member
                await _end(servers)
                cluster.empty(member, joins=True)
