"""Runs every workload on a small log with a bucket, and injects rounds of overlapping faults.

The cluster starts on the previous release and is upgraded during the faults.

See also: docs/internals/chaos.md
"""

import logging
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from random import Random
from typing import Final

import trio
from attrs import frozen

from chaos import semantics
from chaos.apache.kinds import KindWorkload, java_load, open_java_clients
from chaos.checkers import order, pops, retries, sequences, timers, transactions
from chaos.checkers.history import History
from chaos.checkers.kinds import KindStream, batches_torn, kind_findings
from chaos.load import QUEUES, TOPIC, Say, under_load
from chaos.mixed import release, schedule, situations
from chaos.mixed.backlog import Backlog
from chaos.mixed.coverage import Coverage, with_trimmed_reads_as_final
from chaos.mixed.faults import Nemesis
from chaos.mixed.situations import Situation
from chaos.nemesis.bucket import BucketProxy, open_bucket_proxy
from chaos.nemesis.network import Network, open_network
from chaos.nemesis.server import (
    MODULES,
    connect_clients_to_followers,
    keep_members_behind_proxies,
    set_release,
)
from chaos.recorder import Recorder
from chaos.server_logs import entries, unexpected_errors
from chaos.verdict import Verdict
from dledger_py.admin import Admin, retention
from dledger_py.client import Client, ClientError, connect
from dledger_py.cluster.layout import NAMESRV, node_names
from dledger_py.cluster.local import LocalCluster
from toolchain.seaweed import open_seaweed

FILLER_TOPIC: Final = "ChaosFiller"
FILLER_BYTES: Final = 32 * 1024
FILLER_INTERVAL_S: Final = 0.1
LITE_LAG_MAX_S: Final = 10.0
SEND_PAUSE_S: Final = 0.04
"""The plain producers are slower than usual, so that the filler determines how the log grows."""

LOG_BYTES: Final = 10 * 1024 * 1024
"""The broker groups share this size limit, as they share the traffic."""

SETTINGS: Final = semantics.SETTINGS | {
    "ledger.segment_size_bytes": str(1024 * 1024),
    "ledger.snapshot_every_bytes": str(1024 * 1024),
    "archive.timeout_s": "2",
    "archive.upload_timeout_s": "4",
}
"""The log holds about 25 s of traffic, which is enough for the consumers of lite topics, whose
messages are not archived. Requests to the bucket time out within a round.
"""

RULES: Final = {
    TOPIC: "1d",
    timers.TOPIC: "forever",
    transactions.TOPIC: "1d, 1GiB",
    order.TOPIC: "forever",
    retries.TOPIC: "forever",
    retries.DEAD_TOPIC: "1d",
    pops.TOPIC: "1GiB",
    sequences.KEYED_TOPIC: "until consumed, 1d",
    sequences.PRIORITY_TOPIC: "until consumed, 1d",
    FILLER_TOPIC: "2MiB",
}
TOPICS_WITHOUT_RULE: Final = (transactions.EXPIRED_TOPIC, retries.RETRY_TOPIC, pops.RETRY_TOPIC)


@frozen(kw_only=True)
class Plan:
    """The situations and the faults of each round, and the seed that they were drawn from."""

    seed: int
    nodes: int
    situations: Sequence[Situation]
    rounds: Sequence[Sequence[schedule.Fault]]

    @property
    def groups(self) -> int:
        return 2 if Situation.TWO_GROUPS in self.situations else 1


async def run(directory: Path, plan: Plan, *, say: Say) -> Verdict:
    """Run the scenario on a new cluster. The release and the Java programs must already be built.

    **Raises** TimeoutError or NoLeader if the cluster does not recover after a round.
    """
    recorder, exits = Recorder(), list[str]()
    log_client_warnings(directory)
    for server in (NAMESRV, *node_names(plan.nodes)):
        set_release(directory, server, release.FOLDER)
    keep_members_behind_proxies(directory)
    if Situation.FOLLOWERS in plan.situations:
        connect_clients_to_followers(directory)
    async with (
        open_seaweed(directory / "seaweed") as seaweed,
        open_bucket_proxy(seaweed.ports["s3.port"]) as bucket,
        open_network() as network,
    ):
        archive = seaweed.settings | {"endpoint": bucket.endpoint}
        settings = SETTINGS | {f"archive.{key}": value for key, value in archive.items()}
        settings["retention_bytes"] = str(LOG_BYTES // plan.groups)
        settings["keep_unfinished"] = "false"
        cluster = LocalCluster(
            directory,
            nodes=plan.nodes,
            groups=plan.groups,
            stable_address=True,
            modules=MODULES,
            dialled=network.dialled,
            settings=settings,
            on_exit=lambda name, code: exits.append(f"crashed: {name} exited with code {code}"),
        )
        try:
            if Situation.INITIAL_GAP in plan.situations:
                await situations.leave_gaps(cluster, recorder)
            async with cluster.running():
                await cluster.wait_leaders()
                await cluster.wait_preferred()
                await cluster.wait_peers()
                result = await _run_workloads(cluster, network, bucket, recorder, plan, say)
        except Exception:
            for finding in (*exits, *unexpected_errors(directory)):
                say(finding)  # These may explain why the run could not finish.
            raise
        finally:
            semantics.write_history(directory, recorder.history())
    return _check(recorder.history(), result, [*exits, *unexpected_errors(directory)])


@frozen(kw_only=True)
class _Result:
    """What a run observed in addition to its history."""

    streams: Sequence[KindStream]
    backlog: Backlog
    coverage: Coverage


async def _run_workloads(
    cluster: LocalCluster,
    network: Network,
    bucket: BucketProxy,
    recorder: Recorder,
    plan: Plan,
    say: Say,
) -> _Result:
    duration_s = len(plan.rounds) * schedule.ROUND_S
    async with (
        connect(cluster.namesrv_address) as client,
        open_java_clients(cluster, recorder, cluster.directory / "clients") as java,
        semantics.feature_workloads(cluster, recorder, say, far=True) as features_stopped,
        java_load(java, client, duration_s=duration_s) as java_stopped,
        trio.open_nursery() as background,
    ):
        async with under_load(cluster, recorder, say, pause_s=SEND_PAUSE_S, batches=True) as load:
            await _set_rules(cluster.admin())
            stopping = [workload for workload in java if workload.kind == "backlog"]
            backlog = Backlog(admin=cluster.admin(), workload=load.workload, java=stopping)
            nemesis = Nemesis(
                cluster=cluster, network=network, bucket=bucket, load=load, random=Random(plan.seed)
            )
            await backlog.start_and_stop()
            say(f"all clients are running on release {release.VERSION}")
            sends, forwarded = len(recorder.acknowledged), await situations.count_forwarded(cluster)
            async with _filling(client, java):
                await _run_rounds(plan, nemesis, backlog, background)
            features_stopped.set()
            java_stopped.set()
            downloads = bucket.served["GET"]  # The final inspection reads the bucket too.
            say("waiting for the last deliveries")
        await backlog.wait_delivered()
        background.cancel_scope.cancel()
    topics = (TOPIC, *(workload.name for workload in stopping))
    coverage = Coverage(
        first_version=release.VERSION,
        situations=plan.situations,
        evidence=situations.observe(recorder.history(), sends=sends, forwarded=forwarded),
        levels=await situations.feature_levels(cluster),
        log=list(entries(cluster.directory)),
        spans=nemesis.spans,
        uploads=bucket.served["PUT"],
        downloads=downloads,
        failed_requests=bucket.failed.total(),
        archived={topic: backlog.archived.get(topic, 0) for topic in topics},
    )
    return _Result(
        streams=[workload.stream for workload in java],
        backlog=backlog,
        coverage=coverage,
    )


def _check(history: History, result: _Result, errors: Sequence[str]) -> Verdict:
    history = with_trimmed_reads_as_final(history, TOPICS_WITHOUT_RULE)
    return semantics.check(
        history,
        findings=[
            *errors,
            *result.coverage.findings(),
            *(f"batches_torn: {finding}" for finding in batches_torn(history)),
            *(finding for stream in result.streams for finding in kind_findings(stream)),
            *result.backlog.findings(history),
        ],
        figures=[*map(figures_of, result.streams), *result.coverage.figures()],
    )


def log_client_warnings(directory: Path) -> None:
    """Our client warns about every retry, which would hide the progress of the run."""
    directory.mkdir(parents=True, exist_ok=True)
    logging.basicConfig(filename=directory / "client.log", format="%(asctime)s %(message)s")


async def _run_rounds(
    plan: Plan, nemesis: Nemesis, backlog: Backlog, background: trio.Nursery
) -> None:
    load = nemesis.load
    for number, faults in enumerate(plan.rounds, 1):
        if number - 1 == schedule.resume_round(len(plan.rounds)):
            background.start_soon(backlog.resume)
        descriptions = await nemesis.run_round(faults)
        load.say(f"round {number} of {len(plan.rounds)}: {', '.join(descriptions)}")
        await load.wait_for_sends()
    if plan.groups > 1:
        load.say(f"outage: {await nemesis.run_outage()}")
        await load.wait_for_sends()


async def _set_rules(admin: Admin) -> None:
    for topic, queues in ((TOPIC, QUEUES), (FILLER_TOPIC, 1), (retries.DEAD_TOPIC, 1)):
        await admin.update_topic(topic, read_queues=queues, write_queues=queues)
    for topic, rule in RULES.items():
        await retention.set_rule(admin, topic, rule)


@asynccontextmanager
async def _filling(client: Client, java: Sequence[KindWorkload]) -> AsyncIterator[None]:
    """Push the other messages out of the log, with messages that no consumer reads.

    The filler waits while Java's lite consumer is far behind. That consumer can take long to
    reconnect, and trimming would rightly delete its messages.
    """
    (lite,) = (workload.stream for workload in java if workload.kind == "lite")

    def is_behind() -> bool:
        return any(
            time.time() - lite.acknowledged[key] > LITE_LAG_MAX_S for key in lite.undelivered
        )

    async def fill() -> None:
        body = Random(0).randbytes(FILLER_BYTES)
        while True:
            if not is_behind():
                with suppress(ClientError):
                    await client.send(FILLER_TOPIC, body)
            await trio.sleep(FILLER_INTERVAL_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(fill)
        yield
        nursery.cancel_scope.cancel()


def figures_of(stream: KindStream) -> str:
    counts = {
        "acknowledged": len(stream.acknowledged),
        "failed": len(stream.failed),
        "withdrawn": len(stream.withdrawn),
        "retried": len(stream.failed_on_purpose),
        "delivered twice": stream.duplicate_count,
    }
    return f"{stream.name}: " + ", ".join(f"{n} {what}" for what, n in counts.items() if n)
