"""Faults of the members' power, disks and clocks.

A fault appears in the history only for as long as the manual allows clients to notice it. A wrong
clock or a damaged file on a minority is not such a fault until it makes a member stop or step down.
"""

import errno

import trio
from attrs import field, frozen
from attrs.validators import in_

from chaos.sim.nodes.damage import damage_chunk, damage_log, damage_snapshots
from chaos.sim.nodes.host import FAST_DISK_S, Process
from chaos.sim.nodes.members import Member
from chaos.sim.nodes.scheduling import random_source
from chaos.sim.search.actions.action import Action
from chaos.sim.search.stage import Stage

FAILING_CALLS = {"write error": "pwrite", "sync error": "fdatasync"}
DAMAGED_FILES = ("log", "newest snapshot", "snapshots", "chunk", "lost chunk", "queues")
WRITE_WAIT_S = 5.0
"""How long a fault waits for the write that it is meant to interrupt."""
CLOCK_TOLERANCE_S = 5.0
"""A leader steps down if its clock is further off than this."""
POLL_S = 0.1


@frozen(kw_only=True)
class PowerFailure(Action):
    """Cuts the power of some members' machines, which lose or tear their unsynced writes."""

    target: str = "broker-a"
    at_write: int = 0
    """If this is set, the power fails in the middle of that change to one of the disks."""
    for_s: float = 1.0

    async def perform(self, stage: Stage) -> None:
        members = _members(stage, self.target)
        if self.at_write:
            await _interrupt_a_write(stage, members, self.at_write)
        cluster = stage.cluster
        victims = [other for member in members for other in cluster.on_machine_of(member)]
        if victims:
            with (
                stage.fault(f"power failure of {self.target}", [*victims]),
                cluster.holding_down([*victims]),
            ):
                for process in cluster.processes([*victims]):
                    process.lose_power()
                await stage.sleep(self.for_s)


@frozen(kw_only=True)
class FullDisk(Action):
    """Leaves little or no free space on some members' disks."""

    target: str = "broker-a"
    free_bytes: int = 0
    for_s: float = 1.0

    async def perform(self, stage: Stage) -> None:
        if not (members := _members(stage, self.target)):
            return
        stage.injected.add("full disk")
        with stage.fault(f"full disk of {self.target}", [*members]):
            for member in members:
                disk = member.machine.disk
                disk.capacity_bytes = disk.used_bytes + self.free_bytes
            await stage.sleep(self.for_s)
            for member in members:
                member.machine.disk.capacity_bytes = None


@frozen(kw_only=True)
class SlowDisk(Action):
    """Delays each job of some members' disks."""

    target: str = "broker-a"
    delay_s: float = 0.5
    """The longest delay before and after a job."""
    for_s: float = 1.0

    async def perform(self, stage: Stage) -> None:
        if not (members := _members(stage, self.target)):
            return
        with stage.fault(f"slow disk of {self.target}", [*members]):
            for member in members:
                member.machine.disk_delay_s = self.delay_s
            await stage.sleep(self.for_s)
            for member in members:
                member.machine.disk_delay_s = FAST_DISK_S


@frozen(kw_only=True)
class DiskError(Action):
    """Makes one call fail on each of some members' disks. A failed sync drops its data."""

    target: str = "broker-a"
    how: str = field(default="write error", validator=in_(FAILING_CALLS))
    after_calls: int = 0

    async def perform(self, stage: Stage) -> None:
        stage.injected.add(self.how)
        async with trio.open_nursery() as nursery:
            for member in _members(stage, self.target):
                nursery.start_soon(self._fail, stage, member)

    async def _fail(self, stage: Stage, member: Member) -> None:
        disk = member.machine.disk
        disk.fail(FAILING_CALLS[self.how], errno.EIO, after=self.after_calls)
        with stage.recording_stops(member, self.how):
            await stage.sleep(WRITE_WAIT_S)
            disk.cancel_errors()


@frozen(kw_only=True)
class Damage(Action):
    """Damages a member's files, unless another member of its group already has damaged files."""

    group: str = "broker-a"
    node: str = "n0"
    files: str = field(default="log", validator=in_(DAMAGED_FILES))
    is_running: bool = False
    """Whether the member keeps running, and must notice the damage by itself."""

    async def perform(self, stage: Stage) -> None:
        members = _members(stage, f"{self.group}/{self.node}")
        if not members:
            return
        (member,) = members
        # A member rebuilds its consume queues from its own log, so it needs no other member.
        if self.files != "queues":
            if stage.cluster.layout.members < 3:
                return
            if stage.damaged_members.setdefault(self.group, member) is not member:
                return
        stage.injected.update(("corruption", "damaged chunk"))
        kind = f"damage to the {self.files} of {member.name}"
        if self.is_running and self.files != "queues":
            stage.log("!", kind)
            self._damage(stage, member)
        else:
            with stage.fault(kind, [member]), stage.cluster.holding_down([member]):
                for process in stage.cluster.processes([member]):
                    process.die()
                await member.ended.wait()
                self._damage(stage, member)
        if self.files == "log":  # The member may read the damaged entry at any later time.
            stage.cluster.nursery.start_soon(self._watch, stage, member, kind)

    @staticmethod
    async def _watch(stage: Stage, member: Member, kind: str) -> None:
        with stage.recording_stops(member, kind):
            await trio.sleep_forever()

    def _damage(self, stage: Stage, member: Member) -> None:
        random = random_source(stage.cluster.seed, f"damage {trio.current_time()}")
        if self.files == "log":
            damage_log(member, random)
        elif self.files == "queues":
            stage.cluster.folders.empty(member.config.data_dir / "consumequeue")
        elif self.files.endswith("chunk"):
            damage_chunk(member, random, deletes=self.files == "lost chunk")
        else:
            damage_snapshots(member, random, only_newest=self.files == "newest snapshot")


@frozen(kw_only=True)
class ClockJump(Action):
    """Sets the wall clock of a machine wrong, if its members are a minority of their groups."""

    target: str = "broker-a/leader"
    by_s: float = 3600.0
    for_s: float = 1.0

    async def perform(self, stage: Stage) -> None:
        cluster, members = stage.cluster, _members(stage, self.target)
        is_any_wrong = any(member.machine.clock_offset_s for member in cluster.members)
        if cluster.layout.members < 3 or is_any_wrong or not members:
            return
        members = cluster.on_machine_of(members[0])
        stage.log("!", f"the clock of {members[0].name} jumps by {self.by_s:g} s")
        async with trio.open_nursery() as nursery:
            for member in members:
                member.machine.clock_offset_s = self.by_s
                if abs(self.by_s) > CLOCK_TOLERANCE_S:
                    nursery.start_soon(_record_handovers, stage, member)
            await stage.sleep(self.for_s)
            for member in members:
                member.machine.clock_offset_s = 0.0
        stage.log("!", f"the clock of {members[0].name} is right again")


async def _record_handovers(stage: Stage, member: Member) -> None:
    """Record a fault while a member leads with a wrong clock, because it must then step down."""
    machine = member.machine
    while machine.clock_offset_s:
        if member.leads:
            with stage.fault(f"handover by {member.name}", [member]):
                while machine.clock_offset_s and member.leads:  # noqa: ASYNC110 - the state of another process
                    await trio.sleep(POLL_S)
        await trio.sleep(POLL_S)


def _members(stage: Stage, target: str) -> list[Member]:
    return [server for server in stage.cluster.servers(target) if isinstance(server, Member)]


async def _interrupt_a_write(stage: Stage, members: list[Member], at_write: int) -> None:
    """Wait until one of these members has lost power during a write, or until that is unlikely."""

    def lose_power(process: Process) -> None:
        process.lose_power()
        waiting.cancel()

    with trio.CancelScope() as waiting:
        for process in stage.cluster.processes([*members]):
            process.machine.disk.stop_after(at_write - 1)
            process.on_power_cut = lose_power
        await stage.sleep(WRITE_WAIT_S)
