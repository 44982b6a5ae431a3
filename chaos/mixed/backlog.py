"""Consumer groups that fall so far behind that they have to read from the bucket.

Our client has a group that starts late and a group that stops for a long time. Each of Apache's
clients has a group that stops too. They all continue while faults are still being injected.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio
from attrs import define, evolve, field

from chaos.apache.kinds import KindWorkload
from chaos.checkers.history import History, Received
from chaos.checkers.messages import displaced, phantom, undelivered
from chaos.load import RECOVERY_TIMEOUT_S
from chaos.recorder import Recorder
from chaos.workloads.messages import Workload
from dledger_py.admin import Admin, retention
from dledger_py.client import ClientError

LATE_GROUP: Final = "chaos-late"
STOPPED_GROUP: Final = "chaos-stopped"
POLL_INTERVAL_S: Final = 0.5


@define(eq=False, kw_only=True)
class Backlog:
    """The groups, and what those of our client have received."""

    admin: Admin
    workload: Workload
    java: Sequence[KindWorkload]
    archived: dict[str, int] = field(factory=dict)
    """How many messages each topic had in the archive when its groups continued."""
    recorders: dict[str, Recorder] = field(
        factory=lambda: {LATE_GROUP: Recorder(), STOPPED_GROUP: Recorder()}
    )

    async def start_and_stop(self) -> None:
        """Let the groups that will stop consume for a moment, and then stop them."""
        with trio.fail_after(RECOVERY_TIMEOUT_S):
            async with trio.open_nursery() as session:
                session.start_soon(self._consume, STOPPED_GROUP)
                await self._wait_offsets(STOPPED_GROUP, self.workload.topic)
                session.cancel_scope.cancel()
            for workload in self.java:
                await self._wait_offsets(workload.name, workload.name)
                await workload.close_consumer()

    async def resume(self) -> None:
        """Start each group when its topic has archived messages, and consume until cancelled."""
        async with trio.open_nursery() as nursery:
            await self._wait_archived(self.workload.topic)
            for group in self.recorders:
                nursery.start_soon(self._consume, group)
            for workload in self.java:
                await self._wait_archived(workload.name)
                await workload.open_consumer()

    async def wait_delivered(self) -> None:
        """Wait for our client's groups. The checkers report anything that is still missing."""
        acknowledged = self.workload.recorder.acknowledged
        with trio.move_on_after(RECOVERY_TIMEOUT_S):
            while any(acknowledged - other.received for other in self.recorders.values()):  # noqa: ASYNC110 - several recorders
                await trio.sleep(POLL_INTERVAL_S)

    def findings(self, history: History) -> list[str]:
        """Check the deliveries of each of our client's groups against the run's sends."""
        sends = [event for event in history.events if not isinstance(event, Received)]
        findings = []
        for group, recorder in self.recorders.items():
            group_history = History((*sends, *recorder.history().events))
            for checker in (undelivered, displaced, phantom):
                found = checker(group_history)
                findings += [
                    f"{checker.__name__}: {group}: {first} ({len(found)} such findings)"
                    for first in found[:1]
                ]
        return findings

    async def _consume(self, group: str) -> None:
        workload = evolve(self.workload, group=group, recorder=self.recorders[group])
        while True:
            with suppress(ClientError):  # A consumer cannot start during an outage.
                await workload.consume(group)
            await trio.sleep(POLL_INTERVAL_S)

    async def _wait_offsets(self, group: str, topic: str) -> None:
        while True:
            with suppress(ClientError):
                progress = await self.admin.consumer_progress(group, topic=topic)
                if progress.queues and all(queue.consumer_offset for queue in progress.queues):
                    return
            await trio.sleep(POLL_INTERVAL_S)

    async def _wait_archived(self, topic: str) -> None:
        while topic not in self.archived:
            with suppress(ClientError):
                statuses = await retention.status(self.admin, topic)
                counts = [s.storage.archive_messages if s.storage else 0 for s in statuses]
                if all(counts):
                    self.archived[topic] = sum(counts)
            await trio.sleep(POLL_INTERVAL_S)
