"""A scenario that damages every kind of file on a minority, while all features are in use.

Each round stops one member, damages some of its files, and starts it again. The member then becomes
the leader, and must return the newest acknowledged messages. It must repair itself, except that it
may refuse to start without its term, vote or directory id. It must then say how to replace it, and
the scenario follows that advice. The log is small, so that it is trimmed into the archive.

The scenario fails if it finds a kind of file that it does not damage.
"""

import shutil
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Final

import trio
from attrs import define, evolve, field, frozen

from chaos import semantics
from chaos.agreement import POLL_S, disagreements, make_leader, read_from
from chaos.checkers import retries, sequences
from chaos.checkers.history import Acknowledged, Found, History
from chaos.load import QUEUES, RECOVERY_TIMEOUT_S, TOPIC, Load, Say, under_load
from chaos.nemesis.files import DAMAGES, UNKNOWN, damage, files_by_kind
from chaos.recorder import Recorder
from chaos.server_logs import UNSTRUCTURED, unexpected_errors
from chaos.verdict import Verdict
from chaos.workloads.messages import value_of
from dledger_py.admin import retention
from dledger_py.admin.broker_groups import settings
from dledger_py.client import connect
from dledger_py.cluster.errors import ServerFailed
from dledger_py.cluster.local import LocalCluster

ROUNDS: Final = (
    ("consume queue", "middle segment", "chunk"),
    ("snapshot",),
    ("lite index", "last segment"),
    ("timer queue", "summary", "hard state"),
    ("start configuration",),
    ("queue checksums", "directory id"),
    ("first segment",),
)
"""The kinds that are damaged together. One of them is never repaired by the repair of another."""
IN_EVERY_ROUND: Final = (
    "temporary file",
    "key index",
    "archive note",
    "saved time",
    "initial members",
    "founding mark",
    "saved settings",
    "flush state",
    "proof mark",
    "lock",
)
"""The kinds that a member can do without. They are damaged whenever they exist."""
IRREPLACEABLE: Final = {"hard state", "directory id"}
ALL_FILES_OF: Final = {"snapshot", "queue checksums", "consume queue", "timer queue"}
"""Damage to a single file of these kinds would probably never be read."""

LOG_BYTES: Final = 6 << 20
"""The log holds enough traffic for the consumers of lite topics, which are not archived."""
SETTINGS: Final = semantics.SETTINGS | {
    "retention_bytes": str(LOG_BYTES),
    "keep_unfinished": "false",
    "ledger.segment_size_bytes": str(512 << 10),
}
BODY_BYTES: Final = 256
FILLER_TOPIC: Final = "Filler"
FILLER_BYTES: Final = 128 << 10
ARCHIVED_TOPICS: Final = (
    TOPIC,
    FILLER_TOPIC,
    *semantics.TOPICS,
    retries.DEAD_TOPIC,
    sequences.KEYED_TOPIC,
    sequences.PRIORITY_TOPIC,
)
EXPECTED_ERRORS: Final = (
    "archive.damage_found",
    "member.folder_unknown",
    UNSTRUCTURED,
)
"""A reopening or a refusal to start logs the last two. An unexpected exit is reported anyway."""
NEWEST_OFFSETS: Final = 300
"""How much of each queue a round reads. The end of the run reads everything from every member."""


@frozen(kw_only=True)
class Plan:
    """The number of repetitions. Odd ones flip and truncate, and even ones empty and remove."""

    times: int = 1
    nodes: int = 3


async def run(directory: Path, plan: Plan, *, say: Say) -> Verdict:
    """Run the scenario on a new cluster.

    **Raises** ServerFailed if a member does not start although it should, and TimeoutError or
    NoLeader if the cluster does not recover.
    """
    if plan.nodes < 3:
        raise ValueError(f"one member is not a minority of {plan.nodes}; use at least 3 nodes")
    recorder, findings = Recorder(), []
    cluster = LocalCluster(
        directory,
        nodes=plan.nodes,
        settings=SETTINGS,
        ready_timeout_s=RECOVERY_TIMEOUT_S,
        on_exit=lambda node, code: findings.append(f"crashed: {node} exited with code {code}"),
    )
    async with cluster.running():
        await cluster.wait_leader()
        async with semantics.feature_workloads(cluster, recorder, say, far=False):
            await _prepare(cluster)
            async with under_load(cluster, recorder, say, body_bytes=BODY_BYTES) as load:
                await load.wait_for_sends()
                nemesis = _Nemesis(cluster, load, findings)
                for number in range(2 * plan.times):
                    for kinds in ROUNDS:
                        await nemesis.run_round(kinds, DAMAGES[number % len(DAMAGES)])
        findings += await disagreements(cluster, ARCHIVED_TOPICS)
    findings += [
        f"uncovered: no {kind} was damaged" for kind in sorted(nemesis.seen - nemesis.damaged)
    ]
    findings += unexpected_errors(directory, expected=EXPECTED_ERRORS)
    history = recorder.history()
    semantics.write_history(directory, history)
    figures = [f"damaged: {', '.join(sorted(nemesis.damaged))}"]
    return semantics.check(_with_trimmed_messages(history), findings=findings, figures=figures)


async def _prepare(cluster: LocalCluster) -> None:
    """Set rules, save a setting and fill the log, so that every kind of file exists."""
    admin = cluster.admin()
    for topic, queues in ((TOPIC, QUEUES), (FILLER_TOPIC, 1), (retries.DEAD_TOPIC, 1)):
        await admin.update_topic(topic, read_queues=queues, write_queues=queues)
    for topic in ARCHIVED_TOPICS:
        await retention.set_rule(admin, topic, "forever")
    await settings.update(admin, {"maxMessageSize": str(2 * FILLER_BYTES)})
    async with connect(cluster.namesrv_address) as client:
        for number in range(LOG_BYTES // FILLER_BYTES + 8):
            await client.send(FILLER_TOPIC, Random(number).randbytes(FILLER_BYTES))


def _with_trimmed_messages(history: History) -> History:
    """Count a message of a topic that cannot have a rule as stored if it was ever read."""
    return History(
        tuple(
            evolve(event, at_end=True)
            if isinstance(event, Found) and event.topic not in ARCHIVED_TOPICS
            else event
            for event in history.events
        )
    )


@define(eq=False)
class _Nemesis:
    cluster: LocalCluster
    load: Load
    findings: list[str]
    seen: set[str] = field(factory=set)
    damaged: set[str] = field(factory=set)
    _random: Random = field(factory=Random)

    async def run_round(self, kinds: Sequence[str], how: str) -> None:
        cluster, load = self.cluster, self.load
        node = self._random.choice(list(cluster.members))
        directory = cluster.layout.data_path(node)
        await self._wait_for_files(directory, kinds)
        load.fault(f"stopped, files {how}", node)
        await self._random.choice((cluster.stop, cluster.kill))(node)
        self._damage(directory, kinds, how)
        outcome = await self._start(
            node, may_refuse=how != "flipped" and bool(IRREPLACEABLE & {*kinds})
        )
        await self._check_newest_messages(node)
        load.say(f"{node}: {', '.join(kinds)} {how}; {outcome}")

    async def _wait_for_files(self, directory: Path, kinds: Sequence[str]) -> None:
        with trio.move_on_after(RECOVERY_TIMEOUT_S):
            while not files_by_kind(directory).keys() >= {*kinds}:  # noqa: ASYNC110 - files of another process
                await trio.sleep(POLL_S)
            return
        raise TimeoutError(f"{directory} does not have each of these files: {', '.join(kinds)}")

    def _damage(self, directory: Path, kinds: Sequence[str], how: str) -> None:
        files = dict(files_by_kind(directory))
        self.findings += [
            f"uncovered: {path} is of no known kind" for path in files.pop(UNKNOWN, ())
        ]
        self.seen |= files.keys()
        for kind in files.keys() & {*kinds, *IN_EVERY_ROUND}:
            for path in files[kind] if kind in ALL_FILES_OF else [self._random.choice(files[kind])]:
                damage(path, how, self._random)
            self.damaged.add(kind)

    async def _start(self, node: str, *, may_refuse: bool) -> str:
        """Start the member, follow the advice in its log, and return what was needed."""
        cluster, log_path = self.cluster, self.cluster.layout.log_path(node)
        log_start = log_path.stat().st_size
        outcome = "it repaired itself"

        def advises(command: str) -> bool:
            return f"dledger admin {command}".encode() in log_path.read_bytes()[log_start:]

        async def start_new_term_if_advised() -> None:
            nonlocal outcome
            while not advises("transferLeader"):  # noqa: ASYNC110 - the log of another process
                await trio.sleep(POLL_S)
            others = set(cluster.members) - {node, await cluster.wait_leader()}
            outcome = "it repaired itself after a transfer of the leadership"
            await make_leader(cluster, min(others))

        had_id = (cluster.layout.data_path(node) / "birth").exists()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(start_new_term_if_advised)
            try:
                await cluster.start(node)
            except ServerFailed:
                if not may_refuse:
                    raise
            nursery.cancel_scope.cancel()
        if had_id and cluster.members[node].state == "running":
            return outcome
        # A member without its id starts, and learns of the problem from its peers.
        with trio.move_on_after(RECOVERY_TIMEOUT_S):
            while not advises(f"replaceMember -m {node}"):  # noqa: ASYNC110
                await trio.sleep(POLL_S)
            await self._replace(node)
            return "it asked to be replaced"
        raise TimeoutError(f"{node} did not say how to replace it, or was not replaced in time")

    async def _replace(self, node: str) -> None:
        cluster = self.cluster
        await cluster.stop(node)
        shutil.rmtree(cluster.layout.data_path(node))
        await cluster.start(node)
        await cluster.wait_leader(other_than=node)
        await cluster.admin().replace_member(node)

    async def _check_newest_messages(self, node: str) -> None:
        await make_leader(self.cluster, node)
        acknowledged = list(self.load.recorder.history().of(Acknowledged))
        messages = await read_from(self.cluster, node, [TOPIC], last=NEWEST_OFFSETS)
        first_offsets: dict[int, int] = {}
        for _topic, queue_id, offset in messages:
            first_offsets.setdefault(queue_id, offset)
        for event in acknowledged:
            if event.offset >= first_offsets.get(event.queue_id, 0):
                message = messages.get((TOPIC, event.queue_id, event.offset))
                if message is None or value_of(message.body) != event.value:
                    self.findings.append(f"misread: {node} did not return {event.value}")
        await self.load.wait_for_sends()
