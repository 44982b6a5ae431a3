"""The parts that an archive run adds to a simulated cluster, and the checks at the end of the run.

A run passes only if it has archived kept and pending messages, trimmed and compacted (W24), so
clients continue to send after healing until all of that has happened.
"""

from collections.abc import Awaitable, Callable

import trio
from attrs import define, field

from chaos.sim.nodes.archive_checks import ArchiveChecks
from chaos.sim.nodes.archive_churn import Churn
from chaos.sim.nodes.archive_clients import ArchiveClients
from chaos.sim.nodes.archive_history import COMPACTED, FOREVER
from chaos.sim.nodes.bucket import Bucket
from chaos.sim.nodes.clients import Clients
from chaos.sim.nodes.crash_points import CrashPoints
from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.members import Member
from chaos.sim.nodes.scheduling import random_source

SETTLE_TIMEOUT_S = 60.0
"""The limit on each step after healing. It allows for a request that times out and is repeated."""

READ_TIMEOUT_S = 45.0
"""The limit on reading all kept messages from one member, which may first have to fetch chunks."""

POLL_INTERVAL_S = 0.5


@define(eq=False)
class ArchiveRun:
    """The clients, the bucket and the checks of one run."""

    members: dict[str, Member]
    machine: Clients
    seed: str
    fail: Callable[[Violation], None]
    bucket: Bucket
    checks: ArchiveChecks = field(init=False)
    clients: ArchiveClients = field(init=False)
    crash_points: CrashPoints = field(init=False)

    def __attrs_post_init__(self) -> None:
        churn = Churn(self.machine, random_source(self.seed, "churn"))
        self.checks = ArchiveChecks(self.members, self.bucket, self.fail, churn)
        rng = random_source(self.seed, "archive clients")
        self.clients = ArchiveClients(self.machine, tuple(self.members), rng, self.fail, churn)
        self.crash_points = CrashPoints(self.members)

    async def wait_exercised(self) -> None:
        """Wait until the run has archived, trimmed and compacted. **Raises** Violation."""

        async def omission() -> str | None:
            checks = self.checks
            topics = {chunk.topic for chunk in checks.recorded.values()}
            if not {FOREVER, COMPACTED} <= topics:
                return "the topics with rules were not archived"
            if not any(chunk.pending_only for chunk in checks.recorded.values()):
                return "no pending message was carried forward"
            if not checks.first_position:
                return "the log was not trimmed"
            return None if checks.compactions else "no chunk was compacted"

        await _wait_until_none("W24", omission)

    async def check(self, committed: bytearray) -> None:
        """Check the healed cluster. `committed` is the whole log, including what was trimmed.

        **Raises** Violation if a message or a chunk is lost.
        """

        async def missing_message() -> str | None:
            for name in self.members:
                with trio.move_on_after(READ_TIMEOUT_S) as timeout:
                    missing = await self.clients.read_everything(name)
                if timeout.cancelled_caught:
                    raise Violation(f"W18: {name} could not be read within {READ_TIMEOUT_S:g} s")
                if missing:
                    return f"{missing[0]} was not released on {name}"
            return None

        async def missing_redelivery() -> str | None:
            # Retries are not kept, so the copy is looked up in the log.
            lost = (
                value for value in self.clients.popped if committed.count(value.encode() + b".") < 2
            )
            return next((f"{value} was not redelivered" for value in lost), None)

        async def flaw() -> str | None:
            return next(self.checks.flaws(), None)

        await _wait_until_none("W20", missing_redelivery)
        await _wait_until_none("W20", missing_message, pause_s=10 * POLL_INTERVAL_S)
        await _wait_until_none("W22", flaw)
        await _wait_until_none("W20", missing_message)  # Compaction and collection have continued.


async def _wait_until_none(
    invariant: str,
    find_problem: Callable[[], Awaitable[str | None]],
    pause_s: float = POLL_INTERVAL_S,
) -> None:
    deadline = trio.current_time() + SETTLE_TIMEOUT_S
    while problem := await find_problem():
        if trio.current_time() >= deadline:
            raise Violation(f"{invariant}: {problem} within {SETTLE_TIMEOUT_S:g} s of healing")
        await trio.sleep(pause_s)
