"""A scenario that kills leaders while the broker's advanced features are in use.

In addition to the usual load, the scenario exercises delayed messages and recalls, transactions
with and without transaction checks, queue handovers between ordered consumers, retries, pop
consumers, message groups, lite topics and priorities. At the end, the scenario reads the topics in
full. This shows whether a new leader dropped or repeated any of the old leader's pending work.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Final

import trio
from attrs import define, frozen

from chaos.checkers import order, pops, positions, retries, sequences, timers, transactions
from chaos.checkers.history import History
from chaos.load import RECOVERY_TIMEOUT_S, Cluster, Load, Say, under_load
from chaos.nemesis.members import hand_over, kill, pause, recover
from chaos.recorder import Recorder
from chaos.server_logs import unexpected_errors
from chaos.verdict import Checker, Verdict, check_history
from chaos.workloads.attempts import open_single_attempt_client
from chaos.workloads.order import LOCK_HOLD_S, LONG_LOCK_HOLD_S, OrderWorkload
from chaos.workloads.order import QUEUES as ORDER_QUEUES
from chaos.workloads.pops import QUEUES as POP_QUEUES
from chaos.workloads.pops import PopWorkload
from chaos.workloads.retries import QUEUES as RETRY_QUEUES
from chaos.workloads.retries import RetryWorkload, create_retry_group
from chaos.workloads.sequences import CLIENTS as SEQUENCE_CLIENTS
from chaos.workloads.sequences import TOPIC_TYPES, SequenceWorkload, create_topics_and_groups
from chaos.workloads.timers import QUEUES as TIMER_QUEUES
from chaos.workloads.timers import TimerWorkload
from chaos.workloads.topic_reader import TopicReader
from chaos.workloads.transactions import GROUP as TRANSACTION_GROUP
from chaos.workloads.transactions import QUEUES as TRANSACTION_QUEUES
from chaos.workloads.transactions import TransactionWorkload, enqueue_check
from dledger_py.admin import Admin
from dledger_py.client import ClientError, connect
from dledger_py.cluster.local import LocalCluster
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    HeartbeatData,
    ProducerData,
    tag_subscription,
)
from dledger_py.remoting.wire.frame import Frame

WHO: Final = ("leader", "all", "paused")
KILLS_PER_TRANSFER: Final = 3
"""Before every third kill, leadership is transferred to a member that would otherwise never be
elected.
"""
PAUSES_S: Final = (0.5, 1.1, 3.0)
ELECTION_TIMEOUT_MS: Final = 1000
SNAPSHOT_EVERY_BYTES: Final = 256 * 1024
"""Snapshots are frequent, so that a restarted member recovers its pending work partly from a
snapshot and partly from the log.
"""
CHECK_TIMEOUT_MS: Final = 1_000
CHECK_INTERVAL_MS: Final = 1_000
CHECKS_MAX: Final = 5
SETTINGS: Final = {
    "ledger.election_timeout_ms": str(ELECTION_TIMEOUT_MS),
    "ledger.snapshot_every_bytes": str(SNAPSHOT_EVERY_BYTES),
    "transaction_timeout_ms": str(CHECK_TIMEOUT_MS),
    "transaction_check_interval_ms": str(CHECK_INTERVAL_MS),
    "transaction_check_max": str(CHECKS_MAX),
}
ORDERED_CONSUMERS: Final = 4
POLL_INTERVAL_S: Final = 0.5
QUIET_PERIOD_S: Final = 2.0
"""How long to wait for late events at the end of a run.

Two kinds of event can be late: duplicate deliveries, and rollbacks of unacknowledged half messages.
"""

TOPICS: Final = {
    timers.TOPIC: TIMER_QUEUES,
    transactions.TOPIC: TRANSACTION_QUEUES,
    order.TOPIC: ORDER_QUEUES,
    retries.TOPIC: RETRY_QUEUES,
    pops.TOPIC: POP_QUEUES,
}
TOPICS_TO_READ: Final = (
    *TOPICS,
    transactions.EXPIRED_TOPIC,
    retries.RETRY_TOPIC,
    retries.DEAD_TOPIC,
    pops.RETRY_TOPIC,
)
HEARTBEAT: Final = HeartbeatData(
    client_id="chaos@semantics",
    producer_data_set=(ProducerData(group_name=TRANSACTION_GROUP),),
    consumer_data_set=(
        ConsumerData(
            group_name=order.GROUP, subscription_data_set=(tag_subscription(order.TOPIC, "*"),)
        ),
    ),
)
CHECKERS: Final[tuple[Checker, ...]] = (
    *positions.CHECKERS,
    *timers.CHECKERS,
    *transactions.CHECKERS,
    *order.CHECKERS,
    *retries.CHECKERS,
    *pops.CHECKERS,
    *sequences.CHECKERS,
)

PENDING_CHECKERS: Final[tuple[Checker, ...]] = (
    timers.timers_lost,
    transactions.committed_missing,
    transactions.unresolved,
    order.unhandled,
    retries.retries_lost,
    pops.pops_lost,
    sequences.sequences_lost,
)
"""The checkers whose findings may be temporary, because a missing message may still arrive."""


HISTORY_FILE: Final = "history.txt"
"""The file in the run's directory that lists all events, one per line."""


@frozen(kw_only=True)
class Plan:
    """How often to inject faults, and into which members."""

    times: int = 10
    who: str = "leader"
    nodes: int = 3
    groups: int = 1
    far: bool = True
    """Whether some delays exceed the range of the timer wheel's inner ring."""
    between_s: float = 3.0
    """The maximum delay between a recovery and the next fault. This delay lets pending work
    accumulate.
    """


async def run(directory: Path, plan: Plan, *, say: Say) -> Verdict:
    """Run the scenario on a new cluster.

    **Raises** TimeoutError or NoLeader if the cluster does not recover.
    """
    recorder = Recorder()
    cluster = LocalCluster(directory, nodes=plan.nodes, groups=plan.groups, settings=SETTINGS)
    async with cluster.running():
        await cluster.wait_leaders()
        await cluster.wait_preferred()
        async with (
            feature_workloads(cluster, recorder, say, far=plan.far),
            under_load(cluster, recorder, say) as load,
        ):
            await load.wait_for_sends()
            await _inject_faults(cluster, load, plan)
    history = recorder.history()
    write_history(directory, history)
    return check(history, findings=unexpected_errors(directory))


def write_history(directory: Path, history: History) -> None:
    (directory / HISTORY_FILE).write_text("".join(f"{event}\n" for event in history.events))


async def _inject_faults(cluster: LocalCluster, load: Load, plan: Plan) -> None:
    pause_kinds = cycle(
        [(seconds, pause_leader) for seconds in PAUSES_S for pause_leader in (True, False)]
    )
    random = Random()
    for number in range(1, plan.times + 1):
        await trio.sleep(random.uniform(0, plan.between_s))
        if plan.who == "paused":
            load.say(
                f"pause {number} of {plan.times}: {await pause(cluster, load, *next(pause_kinds))}"
            )
            continue
        if number % KILLS_PER_TRANSFER == 0:
            await hand_over(cluster, load, number)
        victims = await kill(cluster, load, number, all_members=plan.who == "all")
        await recover(cluster, load, victims)
        load.say(f"kill {number} of {plan.times}: {', '.join(victims)}")


def check(history: History, *, findings: Sequence[str], figures: Sequence[str] = ()) -> Verdict:
    """Run the checkers of all features, and add the scenario's own findings and figures."""
    wrongly_checked = transactions.wrongly_checked(
        history, timeout_ms=CHECK_TIMEOUT_MS, checks_max=CHECKS_MAX
    )
    return check_history(
        history,
        findings=[*findings, *(f"wrongly_checked: {finding}" for finding in wrongly_checked)],
        extra_checkers=CHECKERS,
        figures=[
            *(
                module.figures(history)
                for module in (timers, transactions, order, retries, pops, sequences)
            ),
            *figures,
        ],
    )


@asynccontextmanager
async def feature_workloads(
    cluster: Cluster, recorder: Recorder, say: Say, *, far: bool
) -> AsyncIterator[trio.Event]:
    """Run the feature workloads for the duration of the block.

    Set the yielded event to stop the producers earlier. Leaving the block waits until all pending
    work has completed, and then reads every topic.
    """
    namesrv, brokers = cluster.namesrv_address, cluster.layout.broker_names
    admin = Admin(namesrv)
    for topic, queues in TOPICS.items():
        await admin.update_topic(
            topic, cluster=cluster.cluster_name, read_queues=queues, write_queues=queues
        )
    await create_topics_and_groups(admin, cluster.cluster_name)
    await create_retry_group(admin, cluster.cluster_name)
    check_sender, checks = trio.open_memory_channel[Frame](10_000)
    async with (
        connect(namesrv) as client,
        open_single_attempt_client(
            namesrv,
            brokers,
            recorder,
            on_request=lambda connection, frame: enqueue_check(check_sender, connection, frame),
        ) as attempts,
        trio.open_nursery() as background,
    ):
        stopped = trio.Event()
        reader = TopicReader(client=client, recorder=recorder, topics=TOPICS_TO_READ)
        transaction_workload = TransactionWorkload(attempts=attempts, checks=checks)
        order_workload = OrderWorkload(attempts=attempts, client=client)
        retry_workload = RetryWorkload(attempts=attempts, client=client)
        pop_workload = PopWorkload(attempts=attempts)
        sequence_workload = SequenceWorkload(namesrv=namesrv, recorder=recorder)
        for number in range(SEQUENCE_CLIENTS):
            await background.start(sequence_workload.consume, f"worker{number}")
        background.start_soon(attempts.send_heartbeats, transactions.TOPIC, HEARTBEAT)
        background.start_soon(transaction_workload.respond_to_checks)
        background.start_soon(retry_workload.consume)
        background.start_soon(pop_workload.consume)
        background.start_soon(reader.follow, brokers, TOPICS)
        for number in range(ORDERED_CONSUMERS):
            hold_s = LOCK_HOLD_S if number else LONG_LOCK_HOLD_S
            background.start_soon(order_workload.consume, f"owner{number}", number, hold_s)
        async with trio.open_nursery() as producers:
            producers.start_soon(TimerWorkload(attempts=attempts, far=far).run, stopped)
            producers.start_soon(transaction_workload.produce, stopped)
            producers.start_soon(retry_workload.produce, stopped)
            producers.start_soon(pop_workload.produce, stopped)
            for topic in TOPIC_TYPES:
                producers.start_soon(sequence_workload.produce, client, topic, stopped)
            for key, queue in order_workload.key_assignments():
                producers.start_soon(order_workload.produce, key, queue, stopped)
            yield stopped
            stopped.set()
        await _PendingWorkWaiter(admin=admin, recorder=recorder, say=say).wait()
        background.cancel_scope.cancel()
    async with connect(namesrv) as client:
        await TopicReader(client=client, recorder=recorder, topics=TOPICS_TO_READ).read_all()


@define(eq=False, kw_only=True)
class _PendingWorkWaiter:
    """Waits for pending work to complete. The checkers report anything that is still missing."""

    admin: Admin
    recorder: Recorder
    say: Say

    async def wait(self) -> None:
        with trio.move_on_after(RECOVERY_TIMEOUT_S) as timeout:
            while await self._has_pending_work():  # noqa: ASYNC110 - state of other processes, without events
                await trio.sleep(POLL_INTERVAL_S)
            await trio.sleep(QUIET_PERIOD_S)
        if timeout.cancelled_caught:
            self.say(f"some work was still pending after {RECOVERY_TIMEOUT_S:g} s")

    async def _has_pending_work(self) -> bool:
        history = self.recorder.history()
        if any(checker(history) for checker in PENDING_CHECKERS):
            return True
        return await self._pending() > 0

    async def _pending(self) -> int:
        """Return the number of unresolved half messages, as reported by the leaders."""
        try:
            states = await self.admin.broker_status()
        except ClientError:
            return 1
        return sum(int(state.table["transactionsPending"]) for state in states)
