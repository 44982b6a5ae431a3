"""A scenario that fills the leader's disk, a follower's disk, or all disks.

Each member stores its data on a separate small disk, which the scenario fills under load. There are
two stages:

- Low: less than `disk_floor_bytes` is free, which appears in the broker status and in the log. If
  that applies to all members, the leader rejects sends with an explanation, but reads and offset
  commits continue. Otherwise sends continue too, and a leader with such a disk hands over.
- Full: no space is free. The member's next write fails, and the member exits with code 70. The
  member must not have acknowledged anything that it could not store. The scenario frees the space
  and restarts the member.

After each stage the space is freed, and the cluster must recover without further intervention.
"""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import trio
from attrs import define, field, frozen

from chaos.checkers.history import OffsetCommitted
from chaos.load import RECOVERY_TIMEOUT_S, TOPIC, Load, Say, under_load
from chaos.nemesis.disks import SmallDisk, small_disks
from chaos.recorder import Recorder
from chaos.verdict import Verdict, check_history
from dledger_py.actors.incarnation import EXIT_FAIL_STOP
from dledger_py.admin import Admin
from dledger_py.cluster.layout import node_names
from dledger_py.cluster.local import LocalCluster

CASES: Final = ("follower", "leader", "all")
DISK_BYTES: Final = 192 * 1024 * 1024
FLOOR_BYTES: Final = 32 * 1024 * 1024
PROBE_TIMEOUT_S: Final = 2.0
POLL_S: Final = 0.1
COMMITS_AT_LEAST: Final = 5  # Offset commits that must succeed while sends are rejected.


@frozen(kw_only=True)
class Plan:
    """The cases to run, in order, and the number of repetitions."""

    times: int = 1
    nodes: int = 3
    cases: tuple[str, ...] = CASES


async def run(directory: Path, plan: Plan, *, say: Say) -> Verdict:
    """Run the scenario on a new cluster.

    **Raises** CannotMount if the disks cannot be mounted, and TimeoutError or NoLeader if the
    cluster does not recover.
    """
    recorder = Recorder()
    paths = {node: directory / node for node in node_names(plan.nodes)}
    with small_disks(*paths.values(), size_bytes=DISK_BYTES) as disks:
        exits = Exits()
        cluster = LocalCluster(
            directory,
            nodes=plan.nodes,
            settings={"disk_floor_bytes": str(FLOOR_BYTES)},
            on_exit=exits.add,
        )
        async with cluster.running():
            await cluster.wait_leader()
            async with under_load(cluster, recorder, say) as load:
                await load.wait_for_sends()
                by_node = {node: disks[path] for node, path in paths.items()}
                scenario = _Scenario(cluster=cluster, disks=by_node, load=load, exits=exits)
                for _ in range(plan.times):
                    for case in plan.cases:
                        await scenario.run_low(case)
                        await scenario.run_full(case)
    return check_history(recorder.history(), findings=scenario.findings)


@define(eq=False)
class Exits:
    """The exit codes of the members that exited on their own."""

    codes: dict[str, int | None] = field(factory=dict)
    _added: trio.Event = field(factory=trio.Event)

    def add(self, node: str, code: int | None) -> None:
        self.codes[node] = code
        self._added.set()
        self._added = trio.Event()

    async def wait(self, node: str) -> None:
        """Wait until this member has exited."""
        while node not in self.codes:
            await self._added.wait()


@define(eq=False, kw_only=True)
class _Scenario:
    cluster: LocalCluster
    disks: dict[str, SmallDisk]
    load: Load
    exits: Exits
    findings: list[str] = field(factory=list)
    _probes: int = 0

    # --- low ----------------------------------------------------------------------------------

    async def run_low(self, case: str) -> None:
        leader, victims = await self._victims(case)
        self.load.fault("low on disk", *victims)
        for node in victims:
            self.disks[node].fill_until(FLOOR_BYTES * 3 // 4)
        for node in victims:
            await self._wait_status(node, "diskRefusesSends", "true", logged="disk.ran_low")
        if case == "all":
            reason = await self._wait_for_rejection()
            await self._check_consumers_continue()
            self.load.say(f"{case}: sends are rejected and consumers continue: {reason}")
        else:
            await self.load.wait_for_sends()
            self.load.say(f"{case}: sends continue while {', '.join(victims)} is low on disk")
        if case == "leader":
            successor = await self.cluster.wait_leader(other_than=leader)
            await self.load.wait_for_sends()
            self.load.say(f"{case}: {leader} handed over to {successor}, and sends continue")
        self.load.fault("given space", *victims)
        for node in victims:
            self.disks[node].remove_ballast()
        for node in victims:
            await self._wait_status(node, "diskRefusesSends", "false", logged="disk.recovered")
        await self.cluster.wait_leader()
        await self.load.wait_for_sends()

    async def _wait_status(self, node: str, key: str, value: str, *, logged: str) -> None:
        """Wait until the broker status shows the value, and check that the event was logged."""
        admin = Admin(self.cluster.namesrv_address)
        address = self.cluster.members[node].address

        async def is_shown() -> bool:
            (state,) = await admin.broker_status(broker_address=address)
            return state.table.get(key) == value

        await self._eventually(is_shown, f"{node} did not show {key} = {value}")
        if logged not in self.cluster.layout.log_path(node).read_text():
            self.findings.append(f"{node} has not logged {logged}")

    async def _wait_for_rejection(self) -> str:
        """Wait until a send is rejected for lack of disk space, and return the error message."""
        errors: list[str] = []

        async def is_rejected() -> bool:
            self._probes += 1
            error = await self.load.workload.send("probe", self._probes, timeout_s=PROBE_TIMEOUT_S)
            errors.append(str(error))
            return "with code 14 " in errors[-1] and "disk is nearly full" in errors[-1]

        await self._eventually(is_rejected, "sends were not rejected")
        _, _, reason = errors[-1].partition("with code ")
        return reason

    async def _check_consumers_continue(self) -> None:
        workload, recorder = self.load.workload, self.load.recorder
        before = _commits(recorder)
        await self.load.wait_until(
            lambda: _commits(recorder) >= before + COMMITS_AT_LEAST, what="offset commits"
        )
        result = await workload.client.pull(TOPIC, 0, await workload.client.min_offset(TOPIC, 0))
        if not result.messages:
            self.findings.append("messages cannot be read while sends are rejected")

    # --- full ---------------------------------------------------------------------------------

    async def run_full(self, case: str) -> None:
        _, victims = await self._victims(case)
        self.exits.codes.clear()
        self.load.fault("full", *victims)
        for node in victims:
            self.disks[node].fill()
        if case == "all":
            await self._eventually(self._sends_have_stopped, "sends to the full disks did not stop")
        else:
            with trio.fail_after(RECOVERY_TIMEOUT_S):
                await self.exits.wait(victims[0])
            await self.cluster.wait_leader(other_than=victims[0])
            await self.load.wait_for_sends()
        exited = dict(self.exits.codes)
        self.findings += [
            f"{node} exited with code {code} instead of {EXIT_FAIL_STOP}"
            for node, code in exited.items()
            if code != EXIT_FAIL_STOP
        ]
        self.load.fault("given space", *victims)
        for node in victims:
            self.disks[node].remove_ballast()
        await self._eventually(self._restart_and_check, "not all members recovered")
        await self.load.wait_for_sends()
        summary = f"{', '.join(exited)} exited with code 70" if exited else "no member exited"
        self.load.say(f"{case}: disk full, {summary}; all members recovered")

    async def _restart_and_check(self) -> bool:
        """Restart any exited members, and check whether all members are up and have a leader.

        Other members may still be exiting because of a write that failed before the space was
        freed.
        """
        down = [node for node, member in self.cluster.members.items() if member.state == "down"]
        async with trio.open_nursery() as nursery:
            for node in down:
                nursery.start_soon(self.cluster.start, node)
        return not down and await self.cluster.leader() is not None

    async def _sends_have_stopped(self) -> bool:
        """Check whether the cluster has stopped acknowledging sends.

        Each member either exits or detects the full disk early enough to give up leadership.
        """
        before = len(self.load.recorder.acknowledged)
        await trio.sleep(PROBE_TIMEOUT_S)
        return len(self.load.recorder.acknowledged) == before

    # --- both ---------------------------------------------------------------------------------

    async def _victims(self, case: str) -> tuple[str, tuple[str, ...]]:
        leader = await self.cluster.wait_leader()
        match case:
            case "leader":
                return leader, (leader,)
            case "follower":
                return leader, (next(node for node in self.disks if node != leader),)
            case _:
                return leader, tuple(self.disks)

    async def _eventually(self, condition: Callable[[], Awaitable[bool]], failure: str) -> None:
        with trio.move_on_after(RECOVERY_TIMEOUT_S) as timeout:
            while not await condition():  # noqa: ASYNC110 - state of another process, without events
                await trio.sleep(POLL_S)
        if timeout.cancelled_caught:
            raise TimeoutError(f"{failure} within {RECOVERY_TIMEOUT_S:g} s")


def _commits(recorder: Recorder) -> int:
    return sum(1 for _ in recorder.history().of(OffsetCommitted))
