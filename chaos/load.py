"""The load that the scenarios run: producers, consumers and an offset committer.

    async with under_load(cluster, recorder, say) as load:
        await load.wait_for_sends()
        …inject a fault…
        await load.wait_for_sends()

Leaving the block waits until every acknowledged message has been delivered, and then reads all
queues for the checkers.
"""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final, Protocol

import trio
from attrs import define

from chaos.checkers.history import Fault
from chaos.recorder import Recorder, now_ns
from chaos.workloads.messages import PAUSE_S, Workload
from dledger_py.admin import Admin
from dledger_py.client import connect

PRODUCERS: Final = 4
CONSUMERS: Final = 2
QUEUES: Final = 4
TOPIC: Final = "Chaos"
GROUP: Final = "chaos-consumers"
SENDS_AT_LEAST: Final = 200  # between two faults
RECOVERY_TIMEOUT_S: Final = 60.0  # A run that makes no progress for this long has failed.

Say = Callable[[str], None]


class _Layout(Protocol):
    @property
    def broker_names(self) -> Sequence[str]: ...


class Cluster(Protocol):
    """The part of a `LocalCluster` that the workloads need."""

    @property
    def namesrv_address(self) -> str: ...

    @property
    def cluster_name(self) -> str: ...

    @property
    def layout(self) -> _Layout: ...


@define(eq=False, kw_only=True)
class Load:
    """A scenario's interface to the running load."""

    recorder: Recorder
    workload: Workload
    say: Say

    def fault(self, what: str, *nodes: str) -> None:
        """Record a fault that is about to be injected into these nodes."""
        self.recorder.add(Fault(at_ns=now_ns(), what=what, nodes=nodes))

    async def wait_for_sends(self) -> None:
        """Wait for `SENDS_AT_LEAST` more acknowledged sends, or raise TimeoutError."""
        target = len(self.recorder.acknowledged) + SENDS_AT_LEAST
        await self.wait_until(
            lambda: len(self.recorder.acknowledged) >= target, what=f"{SENDS_AT_LEAST} more sends"
        )

    async def wait_until(self, condition: Callable[[], bool], *, what: str) -> None:
        """Wait until the recorded events satisfy `condition`, or raise TimeoutError."""
        with trio.move_on_after(RECOVERY_TIMEOUT_S) as timeout:
            await self.recorder.wait_until(condition)
        if timeout.cancelled_caught:
            self.say(f"stalled while waiting for {what}")
            raise TimeoutError(f"timed out after {RECOVERY_TIMEOUT_S:g} s waiting for {what}")


@asynccontextmanager
async def under_load(
    cluster: Cluster,
    recorder: Recorder,
    say: Say,
    *,
    body_bytes: int = 1024,
    pause_s: float | None = None,
    batches: bool = False,
) -> AsyncIterator[Load]:
    """Run the load on a running cluster.

    Each producer pauses for `pause_s` between sends, or for `PAUSE_S` by default. `batches` adds a
    producer of batches.

    **Raises** TimeoutError if the remaining messages are not delivered in time.
    """
    brokers = cluster.layout.broker_names
    async with connect(cluster.namesrv_address) as client:
        # An automatically created topic exists only on the broker groups that received the first
        # sends.
        if len(brokers) > 1:
            admin = Admin(cluster.namesrv_address)
            await admin.update_topic(
                TOPIC, cluster=cluster.cluster_name, read_queues=QUEUES, write_queues=QUEUES
            )
        workload = Workload(
            name_server=cluster.namesrv_address,
            client=client,
            topic=TOPIC,
            group=GROUP,
            brokers=brokers,
            queues=QUEUES,
            recorder=recorder,
            body_bytes=body_bytes,
            pause_s=PAUSE_S if pause_s is None else pause_s,
        )
        load = Load(recorder=recorder, workload=workload, say=say)
        stopped = trio.Event()
        async with trio.open_nursery() as consumers:
            for number in range(CONSUMERS):
                consumers.start_soon(workload.consume, f"c{number}")
            async with trio.open_nursery() as producers:
                for number in range(PRODUCERS):
                    producers.start_soon(workload.produce, f"p{number}", stopped)
                if batches:
                    producers.start_soon(workload.produce_batches, stopped)
                producers.start_soon(workload.commit_offsets_repeatedly, stopped)
                yield load
                stopped.set()
            await load.wait_until(
                lambda: recorder.acknowledged <= recorder.received,
                what="the delivery of all acknowledged messages",
            )
            consumers.cancel_scope.cancel()
        await workload.inspect()
