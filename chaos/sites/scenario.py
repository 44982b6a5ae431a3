"""Follows the runbook through a drill, a disaster and the way back, under every kind of message.

See also: docs/development/chaos.md
"""

import logging
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import trio

from chaos import semantics
from chaos.apache.report import Report
from chaos.checkers.history import Checked, History, OffsetCommitted, OffsetRead, Popped, Received
from chaos.checkers.kinds import batches_torn
from chaos.checkers.messages import duplicates, write_gaps
from chaos.load import RECOVERY_TIMEOUT_S, TOPIC, Load, Say, under_load
from chaos.recorder import Recorder, now_ns
from chaos.server_logs import unexpected_errors
from chaos.sites import fork, runbook
from chaos.sites.cluster import TwoSites, open_sites
from chaos.sites.members import StrandedProducer, compare
from chaos.sites.network import MAIN, WEST
from chaos.verdict import Verdict, report
from chaos.workloads.sequences import TOPIC_TYPES
from chaos.workloads.timers import LEVELS_MS
from chaos.workloads.topic_reader import TopicReader
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body

TOPICS: Final = (TOPIC, *semantics.TOPICS, *TOPIC_TYPES)
IDLE_GROUP: Final = "chaos-idle"
SEND_PAUSE_S: Final = 0.06

FORK_S: Final = 1.5
"""How long all clients keep using the main site after the standby has lost contact with it."""

IN_TRANSIT_S: Final = 0.5
"""How long the clients may take to process the last responses of the main site."""

STOP_MAX_S: Final = 15.0
"""How long the old site may acknowledge sends after the network has healed. It must reconnect."""


class _ExcusingRecorder(Recorder):
    """Keeps the workloads from waiting for the work that a promotion has undone."""

    def history(self) -> History:
        return fork.excused(self.observed())

    def observed(self) -> History:
        return super().history()


async def run(directory: Path, cases: Sequence[str], *, say: Say) -> Report:
    """Run each case on new sites. Call `isolate` first.

    **Raises** ChildFailed if a command of the runbook fails, or a state is not reached.
    """
    await trio.Path(directory).mkdir(parents=True, exist_ok=True)
    logging.basicConfig(filename=directory / "client.log", format="%(asctime)s %(message)s")
    texts, findings = [], list[str]()
    for number, case in enumerate(cases, 1):
        recorder = _ExcusingRecorder()
        async with open_sites(directory / f"{number}-{case}", semantics.SETTINGS) as sites:
            try:
                verdict = await CASES[case](sites, recorder, say)
            finally:
                semantics.write_history(sites.directory, recorder.observed())
        texts.append(f"\n{case}\n{report(verdict)}")
        findings += verdict.findings
    texts.append(f"\nFAILED: {len(findings)} findings" if findings else "\nall cases passed")
    return Report(text="\n".join(texts), findings=tuple(findings))


async def _drill(sites: TwoSites, recorder: _ExcusingRecorder, say: Say) -> Verdict:
    async with (
        semantics.feature_workloads(sites, recorder, say, far=False),
        under_load(sites, recorder, say, pause_s=SEND_PAUSE_S, batches=True) as load,
    ):
        await _warm_up(load)
        for step in runbook.steps(runbook.DRILL):
            await _follow(sites, load, step)
    _contents, findings = await compare(sites, TOPICS)
    history = recorder.observed()
    findings += [f"batches_torn: {finding}" for finding in batches_torn(history)]
    return semantics.check(history, findings=[*findings, *unexpected_errors(sites.directory)])


async def _disaster(sites: TwoSites, recorder: _ExcusingRecorder, say: Say) -> Verdict:
    stranded = StrandedProducer(sites, recorder)
    async with (
        under_load(sites, recorder, say, pause_s=SEND_PAUSE_S, batches=True) as load,
        trio.open_nursery() as nursery,
    ):
        # These workloads finish before the resend, which would hide a loss from their checkers.
        async with semantics.feature_workloads(sites, recorder, say, far=False):
            await _warm_up(load)
            await _commit_idle_offset(sites, load)
            await _cut_off(sites, load)
            nursery.start_soon(stranded.run)
            for step in runbook.steps(runbook.DISASTER):
                await _follow(sites, load, step)
            await load.wait_for_sends()
            # What the workloads read just before the fork is in doubt, so read it again.
            client, topics = load.workload.client, semantics.TOPICS_TO_READ
            await TopicReader(client=client, recorder=recorder, topics=topics).catch_up()
        findings = await _way_back(sites, load, stranded)
        await _read_idle_offset(load)
        await trio.sleep(max(LEVELS_MS.values()) / 1000)  # Resent timers may still be pending.
    contents, disagreements = await compare(sites, TOPICS)
    history, stored = recorder.observed(), defaultdict(set)
    for (topic, _queue_id, _offset), (value, _stored_ms) in contents.items():
        stored[topic].add(value)
    errors = unexpected_errors(sites.directory)
    routed = [e for e in history.events if getattr(e, "producer", None) != fork.STRANDED]
    return Verdict(
        findings=(*errors, *findings, *disagreements, *fork.findings(history, stored)),
        gaps=write_gaps(History(routed)),
        acknowledged=len(recorder.acknowledged),
        received=sum(1 for _ in history.of(Received)),
        duplicates=duplicates(history),
        figures=tuple(f"{count} {what}" for what, count in fork.coverage(history).items()),
    )


async def _warm_up(load: Load) -> None:
    """Wait until transactions and pops time out. From then on, some of each are always pending."""

    def is_warm() -> bool:
        history = load.recorder.history()
        return any(history.of(Checked)) and any(pop.times for pop in history.of(Popped))

    with trio.fail_after(RECOVERY_TIMEOUT_S):
        while not is_warm():  # noqa: ASYNC110 - too expensive to check after every event
            await trio.sleep(semantics.POLL_INTERVAL_S)


async def _cut_off(sites: TwoSites, load: Load) -> None:
    load.fault(fork.LINK_CUT, MAIN)
    await sites.wait_replicated()  # Nothing that was recorded before the fault may be lost.
    await sites.network.cut_link()
    await trio.sleep(FORK_S)
    await sites.network.cut_clients()
    await trio.sleep(IN_TRANSIT_S)
    load.fault(fork.SITE_CUT, MAIN)
    load.say(f"{MAIN} is cut off, and keeps running")


async def _way_back(sites: TwoSites, load: Load, stranded: StrandedProducer) -> list[str]:
    """Reconnect the old site, follow the runbook, and return findings if the site did not stop."""
    superseded, *steps = runbook.steps(runbook.WAY_BACK)
    assert isinstance(superseded, runbook.Wait), "the runbook must first wait for the site to stop"
    load.fault("reconnected", MAIN)
    await sites.network.heal()
    healed_s = trio.current_time()
    await _follow(sites, load, superseded)
    findings = [f"not_stopped: {node} accepted a send" for node in await stranded.stop()]
    late_s = max(0, stranded.acknowledged_s - healed_s)
    load.say(text := f"{MAIN} acknowledged sends for {late_s:.1f} s after it was reconnected")
    if late_s > STOP_MAX_S:
        findings.append(f"not_stopped: {text}; the limit is {STOP_MAX_S:g} s")
    for step in steps:
        await _follow(sites, load, step)
    return findings


async def _follow(sites: TwoSites, load: Load, step: runbook.Command | runbook.Wait) -> None:
    if isinstance(step, runbook.Wait):
        load.say(f"waiting until the members of {MAIN} are {step.state}")
        await sites.wait_state(MAIN, step.state)
        return
    if target := step.line.partition("site switch ")[2]:
        load.fault("made active", target)
    load.say(f"$ {step.line}")
    load.say((await sites.shell(step.line)).rstrip())
    if target:
        await sites.wait_state(target, "active")
        await sites.wait_state(WEST if target == MAIN else MAIN, "standby")
        await load.wait_for_sends()


async def _commit_idle_offset(sites: TwoSites, load: Load) -> None:
    """Commit an offset only once. The other groups would soon overwrite a lost one."""
    config = encode_body(GroupConfig(group_name=IDLE_GROUP))
    await sites.admin().tell_masters(CreateGroup(), None, None, config)
    await load.workload.client.commit_offset(IDLE_GROUP, TOPIC, 0, 1)
    load.recorder.add(OffsetCommitted(at_ns=now_ns(), group=IDLE_GROUP, queue_id=0, offset=1))


async def _read_idle_offset(load: Load) -> None:
    began_ns, offset = now_ns(), await load.workload.client.committed_offset(IDLE_GROUP, TOPIC, 0)
    load.recorder.add(
        OffsetRead(began_ns=began_ns, at_ns=now_ns(), group=IDLE_GROUP, queue_id=0, offset=offset)
    )


CASES: Final = {"drill": _drill, "disaster": _disaster}
