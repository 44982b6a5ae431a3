"""A scenario that sends bad jobs to `dledger worker` processes, and then kills workers and leaders.

Each round kills one worker with SIGKILL, stops another with SIGTERM, and kills the leader together
with a worker. The workers alternate between asyncio and Trio.

See also: `chaos.workloads.worker_app` has the handlers, and `chaos.checkers.workers` the checks.
"""

import signal
from itertools import count
from pathlib import Path
from typing import Final

import trio
from attrs import frozen

from chaos.checkers.messages import write_gaps
from chaos.checkers.workers import abandoned, misjudged, overtaken, unhandled
from chaos.load import QUEUES, TOPIC, Load, Say
from chaos.nemesis.members import kill, recover
from chaos.nemesis.workers import Workers
from chaos.recorder import Recorder
from chaos.server_logs import unexpected_errors
from chaos.verdict import Verdict
from chaos.workloads import bad_jobs
from chaos.workloads.bad_jobs import BadJobs, read_dead_letters
from chaos.workloads.messages import Workload
from chaos.workloads.worker_journal import JOURNAL, Journal
from dledger_py.admin import Admin
from dledger_py.client import Client, SendRefused, SendUncertain, connect
from dledger_py.cluster.local import LocalCluster

KEYED_TOPIC: Final = "ChaosKeyed"
ORDERED_HANDLERS: Final = ("ordered", bad_jobs.HOT_KEY, bad_jobs.ORDERED_POISON)

KEYS: Final = 8
KEY_PAUSE_S: Final = 0.1
"""The pause between the sends of one key. It lets the ordered handler catch up after a fault."""


@frozen(kw_only=True)
class Plan:
    """The number of rounds, and the size of the broker group."""

    times: int = 3
    nodes: int = 3


async def run(directory: Path, plan: Plan, *, say: Say) -> Verdict:
    """Run the scenario on a new cluster.

    **Raises** TimeoutError if the cluster or a worker does not recover.
    """
    recorder, keyed = Recorder(), set[str]()
    journal = Journal(directory / JOURNAL)
    cluster = LocalCluster(directory, nodes=plan.nodes)
    async with cluster.running():
        await cluster.wait_leaders()
        journal.path.write_bytes(b"")
        for topic in bad_jobs.HANDLERS:
            await Admin(cluster.namesrv_address).update_topic(topic, read_queues=1, write_queues=1)
        async with connect(cluster.namesrv_address) as client, trio.open_nursery() as processes:
            workers = Workers(processes, cluster.namesrv_address, journal)
            jobs = BadJobs(client=client, journal=journal)
            load, stopped = _load(cluster, client, recorder, say), trio.Event()
            async with trio.open_nursery() as producers:
                producers.start_soon(load.workload.produce, "p0", stopped)
                for number in range(KEYS):
                    producers.start_soon(_produce_keyed, client, f"k{number}", keyed, stopped)
                await load.wait_for_sends()
                await workers.start()
                await workers.start()
                await _send_bad_jobs(jobs, workers, say)
                await _inject_faults(cluster, load, workers, plan.times)
                stopped.set()
            plain = recorder.acknowledged
            sent = {"async": plain, "plain": plain, "ordered": keyed, **jobs.good}
            await journal.wait_until(lambda: all(sent[h] <= journal.finished[h] for h in sent))
            while workers.running:
                await workers.end_oldest(signal.SIGTERM)
            letters = await read_dead_letters(client, list(sent))
    journal.read()
    steps = journal.steps
    findings = [
        *workers.findings,
        *jobs.findings,
        *misjudged(letters, jobs.poison),
        *(text for name in sent for text in unhandled(steps, name, sent[name])),
        *(text for name in ORDERED_HANDLERS for text in overtaken(steps, name, sent[name])),
        *abandoned(steps, workers.graceful_pids),
    ]
    finishes = sum(step.is_finish for step in steps)
    interrupted = sum(journal.unfinished_by_pid[pid] for pid in workers.killed_pids)
    if not interrupted:
        findings.append("idle: no kill interrupted a handler")
    repeats = finishes - sum(map(len, journal.finished.values()))
    return Verdict(
        findings=(*findings, *unexpected_errors(directory)),
        gaps=write_gaps(recorder.history()),
        acknowledged=len(plain) + len(keyed) + sum(map(len, jobs.good.values())) + len(jobs.poison),
        received=len(steps) - finishes,
        duplicates=None,
        figures=(
            *jobs.figures,
            f"{workers.crashes} workers crashed by poison, {len(letters)} dead letters",
            f"{interrupted} handlers interrupted by SIGKILL, {repeats} finished again",
        ),
    )


async def _send_bad_jobs(jobs: BadJobs, workers: Workers, say: Say) -> None:
    """Cause one kind of trouble at a time. The two backlogs are handled during the later faults."""
    await jobs.suffer_outage()
    say("a service was down")
    await jobs.run_slowly()
    say("two handlers outlasted their leases, and one of them held the GIL")
    await jobs.heat_key()
    say("one key was hot")
    await jobs.crash()
    await workers.wait_busy()
    say(f"poison messages crashed {workers.crashes} workers")


async def _inject_faults(cluster: LocalCluster, load: Load, workers: Workers, times: int) -> None:
    for number in range(1, times + 1):
        await workers.pause_oldest_in_handler()
        for signal_number in (signal.SIGKILL, signal.SIGTERM):
            await workers.end_oldest(signal_number)
            await workers.start()
        victims = await kill(cluster, load, number, all_members=False)
        during_election = signal.SIGTERM if number % 2 else signal.SIGKILL
        await workers.end_oldest(during_election)
        await recover(cluster, load, victims)
        await workers.start()
        load.say(
            f"round {number} of {times}: SIGKILL and SIGTERM to workers, then SIGKILL to "
            f"{', '.join(victims)} and {during_election.name} to a worker"
        )


def _load(cluster: LocalCluster, client: Client, recorder: Recorder, say: Say) -> Load:
    workload = Workload(
        name_server=cluster.namesrv_address,
        client=client,
        topic=TOPIC,
        group="",  # The workers are the only consumers.
        brokers=cluster.layout.broker_names,
        queues=QUEUES,
        recorder=recorder,
    )
    return Load(recorder=recorder, workload=workload, say=say)


async def _produce_keyed(
    client: Client, key: str, acknowledged: set[str], stopped: trio.Event
) -> None:
    """Send the messages of one key, one at a time, until `stopped` is set."""
    for number in count():
        if stopped.is_set():
            return
        value = f"{key}-{number:06d}"
        try:
            await client.send(KEYED_TOPIC, value.encode(), group=key)
        except SendRefused, SendUncertain:
            pass  # Nothing is promised for this message.
        else:
            acknowledged.add(value)
        await trio.sleep(KEY_PAUSE_S)
