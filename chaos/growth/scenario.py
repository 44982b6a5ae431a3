"""Grows a cluster from three machines to five, and shrinks it to three other ones.

See also: docs/internals/chaos.md
"""

import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import trio
from attrs import evolve, frozen

from chaos import semantics
from chaos.apache.kinds import java_load, open_java_clients
from chaos.checkers.kinds import kind_findings
from chaos.growth.cluster import FOUNDERS, LOG_BYTES, NAMESRV, NEWCOMERS, STANDBYS, Machines
from chaos.growth.steps import Operator, draw
from chaos.growth.watcher import POLL_INTERVAL_S, Watcher, files_with, misplaced, too_few_voters
from chaos.load import RECOVERY_TIMEOUT_S, TOPIC, Load, Say, under_load
from chaos.mixed import scenario as mixed
from chaos.recorder import Recorder
from chaos.server_logs import entries, unexpected_errors
from chaos.verdict import Verdict, check_history
from chaos.workloads.kinds import open_our_clients
from dledger_py.admin import retention
from dledger_py.client import connect
from toolchain.children import wait_until

KINDS: Final = ("backlog", "ordered", "delayed", "transactional")
"""The kind `backlog` has plain messages. Its consumers do not stop in this scenario."""
DURATION_S: Final = 240.0
"""The longest delays are used only within this time, so that they do not prolong the run."""
SEND_PAUSE_S: Final = 0.1
FILLER_BYTES: Final = 256 * 1024
CHILD_EXITED: Final = "supervisor.exited"
OUTDATED_PEER: Final = "member.folder_unknown"
"""A removed member that still has its data causes this error on former peers that now wait."""


@frozen(kw_only=True)
class Plan:
    """The seed of the steps, and the kind of cluster."""

    seed: int
    groups: int
    secure: bool


async def run(directory: Path, plan: Plan, *, say: Say) -> Verdict:
    """Run the scenario on new machines. Build the Java programs and call `isolate` first.

    **Raises** ChildFailed if a command keeps failing, and TimeoutError if sends do not resume.
    """
    mixed.log_client_warnings(directory)
    recorder = Recorder()
    cluster = Machines(directory=directory, groups=plan.groups, secure=plan.secure)
    await cluster.found()
    try:
        async with (
            connect(cluster.namesrv_address) as client,
            open_java_clients(cluster, recorder, directory / "clients", only=KINDS) as java,
            open_our_clients(cluster, recorder, KINDS) as ours,
            java_load([*java, *ours], client, duration_s=DURATION_S) as stopped,
            under_load(cluster, recorder, say, pause_s=SEND_PAUSE_S) as load,
        ):
            await _fill(cluster, load)
            findings = await _move(cluster, load, plan)
            stopped.set()
            say("waiting for the last deliveries")
    finally:
        semantics.write_history(directory, recorder.history())
    for node in (*cluster.running(), NAMESRV):  # The directory cannot be deleted while they write.
        await cluster.machines[node].power_off()
    streams = [workload.stream for workload in (*java, *ours)]
    findings += [finding for stream in streams for finding in kind_findings(stream)]
    findings += unexpected_errors(directory, expected=[CHILD_EXITED, OUTDATED_PEER])
    findings += [
        f"crashed: {entry['group']} on {node} exited with code {entry['exit_code']}"
        for node, entry in entries(directory)
        if entry["event"] == CHILD_EXITED and entry["exit_code"] != 128 + signal.SIGKILL
    ]
    figures = [*map(mixed.figures_of, streams)]
    return check_history(recorder.history(), findings=findings, figures=figures)


async def _fill(cluster: Machines, load: Load) -> None:
    """Store messages that a new member must copy. With the archive, wait until it has some."""
    admin, filler = cluster.admin(), evolve(load.workload, body_bytes=FILLER_BYTES)
    if cluster.secure:
        await retention.set_rule(admin, TOPIC, "1d")
    for number in range(2 * cluster.groups * LOG_BYTES // FILLER_BYTES):
        await filler.send("filler", number)

    async def is_archived() -> bool:
        statuses = await retention.status(admin, TOPIC)
        return all(status.storage and status.storage.archive_messages for status in statuses)

    if cluster.secure:
        await wait_until(is_archived, what=f"archiving {TOPIC}", explain=str)


async def _move(cluster: Machines, load: Load, plan: Plan) -> list[str]:
    """Run the steps, and switch off the old machines, so that the final reads cannot use them."""
    watcher = Watcher(cluster)
    operator = Operator(cluster=cluster, watcher=watcher, load=load)
    expected = dict.fromkeys(NEWCOMERS, "voter") | ({STANDBYS[1]: "standby"} if plan.secure else {})
    old = (*FOUNDERS, STANDBYS[0]) if plan.secure else FOUNDERS
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watcher.run)
        for step in draw(plan.seed, standby=plan.secure):
            await operator.perform(step)
        load.say(await cluster.dledger("machine", "list"))
        findings = _misplaced_data(cluster, old=old, new=list(expected))
        for node in old:
            load.fault("switched off", node)
            await cluster.machines[node].power_off()
        await cluster.wait_healthy()
        await load.wait_for_sends()
        with trio.move_on_after(RECOVERY_TIMEOUT_S):  # A busy machine can cause an election.
            while wrong := misplaced(watcher.leaders(), cluster.layout.broker_names, expected):  # noqa: ASYNC110 - other processes
                await trio.sleep(POLL_INTERVAL_S)
        nursery.cancel_scope.cancel()
    if not operator.interrupted:
        findings.append("idle: no command was killed during a move")
    if not any("learner" in membership for _group, membership in watcher.seen):
        findings.append("idle: no process reported a membership with a learner")
    return [*findings, *wrong, *too_few_voters(watcher.seen)]


def _misplaced_data(cluster: Machines, *, old: Sequence[str], new: Sequence[str]) -> list[str]:
    """Search the data directories for the name of a topic, which each of its messages contains."""
    found = {node: files_with(TOPIC, cluster.directory / node / "broker") for node in (*old, *new)}
    return [
        *(f"left_behind: {node} still has {found[node][0]}" for node in old if found[node]),
        *(f"idle: the search found no data on {node}" for node in new if not found[node]),
    ]
