"""Sends workers the jobs that fail, pile up, run for long or crash, together with good ones.

Each kind has its own handler in `chaos.workloads.worker_app`, and a topic of the same name with one
queue, so that the good jobs cannot avoid the bad ones. A handler is in trouble only while a file
with its name exists. A run therefore ends even if the workers cannot cope.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import trio
from attrs import define, field

from chaos.checkers.workers import DeadLetter, repeated
from chaos.load import RECOVERY_TIMEOUT_S
from chaos.workloads.messages import value_of
from chaos.workloads.worker_journal import POLL_INTERVAL_S, Journal
from dledger_py.admin.messages.dead_letters import dead_letters
from dledger_py.client import Client

OUTAGE, HOT_KEY, SLOW = "outage", "hot-key", "slow"
POISON, ORDERED_POISON = "poison", "ordered-poison"
HANDLERS: Final = (OUTAGE, HOT_KEY, SLOW, POISON, ORDERED_POISON)

BACKLOG: Final = 10_500
"""More messages than a queue may have in flight, or may record for its message groups."""
BATCH_SIZE: Final = 500
GOOD_JOBS: Final = 20

OUTAGE_BACKOFF_S: Final = 60
"""Long enough for the whole backlog to wait at the same time. It returns during later faults."""

POISON_TIMEOUT_S: Final = 3 * RECOVERY_TIMEOUT_S  # About 15 workers crash, one after another.
GOOD_JOBS_TIMEOUT_S: Final = 5.0
"""How long good jobs may wait after a backlog. This allows for a busy machine."""

REASONS: Final = {"crash": "consumer died", "raise": "ValueError: the job is invalid"}
"""The first word of each poison message, and the reason that its dead letter must give."""


@define(eq=False, kw_only=True)
class BadJobs:
    """The jobs that have been sent, and what has gone wrong while the handlers were in trouble."""

    client: Client
    journal: Journal
    good: defaultdict[str, set[str]] = field(factory=lambda: defaultdict(set))
    """The values that each handler must finish."""
    poison: dict[tuple[str, str], str] = field(factory=dict)
    """The expected reason for each handler and value that must become a dead letter."""
    findings: list[str] = field(factory=list)
    figures: list[str] = field(factory=list)

    async def suffer_outage(self) -> None:
        """Let a backlog fail because a service is down, and send jobs that do not need it."""
        began_s = trio.current_time()
        with self._trouble(OUTAGE):
            await self._send_backlog(OUTAGE, "dependent")
            failed = self.journal.failed[OUTAGE]
            while len(failed) < BACKLOG and await self._more_fail(failed):
                pass
            await self._expect_progress(OUTAGE, f"{len(failed)} messages that wait for a retry")
        if trio.current_time() - began_s > OUTAGE_BACKOFF_S:
            self.findings.append("idle: the first retries were due before the outage had ended")

    async def _more_fail(self, failed: set[str]) -> bool:
        count = len(failed)
        return await self.journal.wait_until(lambda: len(failed) > count, GOOD_JOBS_TIMEOUT_S)

    async def heat_key(self) -> None:
        """Give a slow key a backlog, and send jobs with other keys."""
        with self._trouble(HOT_KEY):
            await self._send_backlog(HOT_KEY, "hot", group="hot")
            await self._expect_progress(HOT_KEY, f"{BACKLOG} messages of a hot key")

    async def run_slowly(self) -> None:
        """Send jobs that outlast their leases, and check that they run only once."""
        for value in ("sleep-0", "gil-0"):
            await self._send(SLOW, value)
        await self._wait_finished(SLOW, self.good[SLOW])
        self.findings += repeated(self.journal.steps, SLOW)

    async def crash(self) -> None:
        """Send poison among good jobs, and wait until it has become dead letters."""
        values = [f"k{number % 4}-{number:02d}" for number in range(GOOD_JOBS)]
        values[5:5] = [f"{word}-0" for word in REASONS]
        with self._trouble(POISON), self._trouble(ORDERED_POISON):
            await self.client.send_batch(POISON, values)
            for value in values:
                key = "k0" if _first_word(value) in REASONS else _first_word(value)
                await self.client.send(ORDERED_POISON, value, group=key)
            for handler in (POISON, ORDERED_POISON):
                self.poison |= {(handler, f"{word}-0"): text for word, text in REASONS.items()}
                self.good[handler] |= {v for v in values if (handler, v) not in self.poison}
            with trio.move_on_after(POISON_TIMEOUT_S) as waiting:
                while not await self._is_poison_dead():  # noqa: ASYNC110 - polls the brokers
                    await trio.sleep(10 * POLL_INTERVAL_S)
            if waiting.cancelled_caught:
                self.findings.append(f"stalled: poison was not dead after {POISON_TIMEOUT_S:g} s")

    async def _is_poison_dead(self) -> bool:
        letters = await read_dead_letters(self.client, (POISON, ORDERED_POISON))
        return self.poison.keys() <= {(letter.handler, letter.value) for letter in letters}

    async def _expect_progress(self, handler: str, obstacle: str) -> None:
        values, began_s = {f"good{number}-0" for number in range(GOOD_JOBS)}, trio.current_time()
        for value in sorted(values):
            await self._send(handler, value)
        if await self._wait_finished(handler, values, GOOD_JOBS_TIMEOUT_S):
            elapsed_s = trio.current_time() - began_s
            self.figures.append(f"{GOOD_JOBS} good jobs took {elapsed_s:.2f} s after {obstacle}")
        else:
            count = len(values - self.journal.finished[handler])
            self.findings.append(
                f"starved: {count} good jobs waited for {GOOD_JOBS_TIMEOUT_S:g} s after {obstacle}"
            )

    async def _wait_finished(
        self, handler: str, values: set[str], timeout_s: float = RECOVERY_TIMEOUT_S
    ) -> bool:
        finished = self.journal.finished[handler]
        return await self.journal.wait_until(lambda: values <= finished, timeout_s)

    async def _send(self, handler: str, value: str) -> None:
        await self.client.send(handler, value, group=value if handler == HOT_KEY else None)
        self.good[handler].add(value)

    async def _send_backlog(self, handler: str, word: str, group: str | None = None) -> None:
        values = [f"{word}-{number:06d}" for number in range(BACKLOG)]
        for start in range(0, BACKLOG, BATCH_SIZE):
            await self.client.send_batch(handler, values[start : start + BATCH_SIZE], group=group)
        self.good[handler].update(values)

    @contextmanager
    def _trouble(self, handler: str) -> Iterator[None]:
        path = self.journal.path.with_name(handler)
        path.touch()
        try:
            yield
        finally:
            path.unlink()


async def read_dead_letters(client: Client, handlers: Sequence[str]) -> list[DeadLetter]:
    """Return the dead letters of these handlers, whose consumer groups have the same names."""
    letters = []
    for handler in handlers:
        async for message in dead_letters(client, handler):
            reason = message.dead_letter_reason or ""
            letters.append(DeadLetter(handler=handler, value=value_of(message.body), reason=reason))
    return letters


def _first_word(value: str) -> str:
    return value.partition("-")[0]
