"""A scenario that cuts the power of one member or of all members, with each flush policy.

SIGKILL keeps the page cache, so it cannot reveal a missing sync. Here each member has its own ext4
file system, which is shut down without writing anything more (see `nemesis.disks`).

With `flush = "sync"`, the workloads of all features run, and nothing acknowledged may be lost. With
`flush = "async"`, only the plain load runs, because the other checkers allow no loss. A failure of
all members may then lose the writes of its last half second. With both policies, every member must
start again, and all must have the same messages at the end. With `flush = "sync"`, some failures
must also strike a log that is overwriting its reserve (see `dledger_py.storage.appender`).
"""

from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Final, Literal

import trio
from attrs import define, evolve, field, frozen

from chaos import semantics
from chaos.agreement import disagreements
from chaos.checkers import messages
from chaos.checkers.history import Acknowledged, Event, History, OffsetCommitted, Received, Stored
from chaos.load import TOPIC, Load, Say, under_load
from chaos.nemesis.disks import LoopDisk, loop_disks
from chaos.recorder import Recorder, now_ns
from chaos.server_logs import unexpected_errors
from chaos.verdict import Verdict, check_history
from dledger_py.cluster.layout import node_names
from dledger_py.cluster.local import LocalCluster
from dledger_py.storage.formats import SEGMENT_SUFFIX, TRAILER_MAGIC

Flush = Literal["sync", "async"]

POLICIES: Final[tuple[Flush, ...]] = ("sync", "async")
CASES: Final = ("all", "leader", "follower", "staggered")
"""In the last case, all members lose power, and the old leader returns only after the others.

It may then have entries that the others have lost and replaced.
"""
LOSS_MAX_NS: Final = 500_000_000
FIRST_FAILURE_S: Final = (4.5, 5.5)
"""The first failure is aimed at ext4's first periodic commit, which follows after 5 s."""
BETWEEN_S: Final = (0.0, 2.0)
GAP_OFFSETS_MIN: Final = 1_000_000
"""The least number of offsets that the broker skips after a loss."""


@frozen(kw_only=True)
class Plan:
    """The flush policies and the cases to run, and the number of repetitions."""

    times: int = 1
    nodes: int = 3
    policies: tuple[Flush, ...] = POLICIES
    cases: tuple[str, ...] = CASES


@frozen
class Window:
    """The time in which acknowledged writes may be lost, around a failure of all members."""

    failed_ns: int
    restarted_ns: int
    """A client may process a response long after the failure, so the window ends only here."""

    def __contains__(self, at_ns: int) -> bool:
        return self.failed_ns - LOSS_MAX_NS <= at_ns <= self.restarted_ns


async def run(directory: Path, plan: Plan, *, say: Say) -> Verdict:
    """Run the scenario on a new cluster for each policy.

    **Raises** CannotMount if the disks cannot be created, ServerFailed if a member does not start,
    and TimeoutError or NoLeader if the cluster does not recover.
    """
    verdicts = {flush: await _run(directory / flush, plan, flush, say) for flush in plan.policies}
    return Verdict(
        findings=tuple(
            f"{flush}: {text}" for flush, verdict in verdicts.items() for text in verdict.findings
        ),
        gaps=tuple(gap for verdict in verdicts.values() for gap in verdict.gaps),
        acknowledged=sum(verdict.acknowledged for verdict in verdicts.values()),
        received=sum(verdict.received for verdict in verdicts.values()),
        duplicates=sum(verdict.duplicates or 0 for verdict in verdicts.values()),
        figures=tuple(
            f"{flush}: {text}" for flush, verdict in verdicts.items() for text in verdict.figures
        ),
    )


async def _run(directory: Path, plan: Plan, flush: Flush, say: Say) -> Verdict:
    recorder, exits = Recorder(), []
    cluster = LocalCluster(
        directory,
        nodes=plan.nodes,
        flush=flush,
        settings=semantics.SETTINGS,
        on_exit=lambda node, code: exits.append(f"crashed: {node} exited with code {code}"),
    )
    paths = {node: directory / node for node in node_names(plan.nodes)}
    with loop_disks(*paths.values()) as disks:
        async with cluster.running():
            await cluster.wait_leader()
            async with AsyncExitStack() as workloads:
                if flush == "sync":
                    features = semantics.feature_workloads(cluster, recorder, say, far=False)
                    await workloads.enter_async_context(features)
                load = await workloads.enter_async_context(under_load(cluster, recorder, say))
                nemesis = _Nemesis(cluster, load, {node: disks[paths[node]] for node in paths})
                await nemesis.run(plan)
            topics = (TOPIC, *semantics.TOPICS) if flush == "sync" else (TOPIC,)
            findings = [*await disagreements(cluster, topics), *exits]
    findings += unexpected_errors(directory)
    history = recorder.history()
    semantics.write_history(directory, history)
    if flush == "sync":
        say(f"{nemesis.trailers} logs ended with a trailer after a failure")
        findings += [] if nemesis.trailers else ["untested: no log was overwriting its reserve"]
        return semantics.check(history, findings=findings)
    return check_with_losses(history, nemesis.windows, findings)


@define(eq=False)
class _Nemesis:
    cluster: LocalCluster
    load: Load
    disks: Mapping[str, LoopDisk]
    windows: list[Window] = field(factory=list)
    trailers: int = 0

    async def run(self, plan: Plan) -> None:
        random, pause_s = Random(), FIRST_FAILURE_S
        await self.load.wait_until(lambda: bool(self.load.recorder.acknowledged), what="a send")
        for case in plan.cases * plan.times:
            await trio.sleep(random.uniform(*pause_s))
            await self._fail(case)
            pause_s = BETWEEN_S

    async def _fail(self, case: str) -> None:
        cluster, load = self.cluster, self.load
        leader = await cluster.wait_leader()
        followers = [node for node in self.disks if node != leader]
        victims = {"leader": [leader], "follower": followers[:1]}.get(case, [*followers, leader])
        load.fault(f"without power ({cluster.flush}, {case})", *victims)
        failed_ns = now_ns()
        for node in victims:
            cluster.pause(node)  # A process does not live to see the errors of its disk.
        for node in victims:
            self.disks[node].cut_power()
        for node in victims:
            await cluster.kill(node)
            await trio.to_thread.run_sync(self.disks[node].remount)
            self.trailers += _ends_with_trailer(cluster.directory / node)
        if len(victims) < len(self.disks):
            await load.wait_for_sends()
        elif cluster.flush == "async":
            self._allow_loss(Window(failed_ns, now_ns()))
        for nodes in (followers, [leader]) if case == "staggered" and followers else (victims,):
            async with trio.open_nursery() as nursery:
                for node in nodes:
                    nursery.start_soon(cluster.start, node)
            await load.wait_for_sends()
        load.say(f"{cluster.flush}, {case}: {', '.join(victims)} lost power and started again")

    def _allow_loss(self, window: Window) -> None:
        """Record the window, and stop the load from waiting for the delivery of its messages."""
        self.windows.append(window)
        recorder = self.load.recorder
        recorder.acknowledged -= {
            event.value for event in recorder.history().of(Acknowledged) if event.at_ns in window
        }


def _ends_with_trailer(directory: Path) -> bool:
    path = max(directory.glob(f"*{SEGMENT_SUFFIX}"))
    return path.read_bytes().rstrip(b"\0").endswith(TRAILER_MAGIC)


def check_with_losses(
    history: History, windows: Sequence[Window], findings: Sequence[str] = ()
) -> Verdict:
    """Run all checkers, but allow the loss of writes in these windows, and a gap for each."""
    stored = {event.value for event in history.of(Stored)}
    lost = [event for event in history.of(Acknowledged) if event.value not in stored]
    lost_values = {
        event.value for event in lost if any(event.at_ns in window for window in windows)
    }

    def is_excused(event: Event) -> bool:
        if isinstance(event, OffsetCommitted):
            return any(event.at_ns in window for window in windows)
        return isinstance(event, Acknowledged | Received) and event.value in lost_values

    ages_ns = [
        min(
            (w.failed_ns - event.at_ns for w in windows if event.at_ns <= w.restarted_ns), default=0
        )
        for event in lost
    ]
    verdict = check_history(
        History(tuple(event for event in history.events if not is_excused(event))),
        findings=[
            *findings,
            # Even the offset of a lost message must not be used again.
            *(f"reused: {finding}" for finding in messages.displaced(history)),
            *_unexplained_holes(history, len(windows)),
        ],
        figures=[
            f"{len(lost)} acknowledged messages lost in {len(windows)} failures of all members, "
            f"the oldest {max([0, *ages_ns]) / 1e6:.0f} ms before its failure"
        ],
    )
    holes = {f"holes: {finding}" for finding in messages.holes(history)}
    return evolve(verdict, findings=tuple(text for text in verdict.findings if text not in holes))


def _unexplained_holes(history: History, gaps_max: int) -> list[str]:
    findings = []
    for queue_id in sorted({event.queue_id for event in history.of(Stored)}):
        offsets = sorted(
            {event.offset for event in history.of(Stored) if event.queue_id == queue_id}
        )
        jumps = [(low, high) for low, high in pairwise([-1, *offsets]) if high > low + 1]
        if len(jumps) > gaps_max or any(high - low < GAP_OFFSETS_MIN for low, high in jumps):
            findings.append(f"holes: queue {queue_id} has no messages between the offsets {jumps}")
    return findings
