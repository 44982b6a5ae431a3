"""Reconstructs the history of a message from its copies, its traces and consumer offsets.

Retries and dead letters keep the message's unique id, so they can be found in the key index.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import trio
from attrs import define, field, frozen

from dledger_py.admin import Admin
from dledger_py.admin.message_states import original_topic
from dledger_py.admin.messages import lookups
from dledger_py.admin.requests.requester import map_concurrently
from dledger_py.client import Message
from dledger_py.client.errors import AccessDenied, ClientError, NoRoute
from dledger_py.console.formats import reason
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger_py.remoting.wire.properties import FIRST_POP_TIME

GROUPS_MAX: Final = 20  # Each consumer group requires up to three searches.
STEPS_MAX: Final = 100
TIMEOUT_S: Final = 4.0


@frozen(kw_only=True)
class Step:
    """One event in the history of a message."""

    at_ms: float
    title: str
    tone: str = "good"
    group: str = ""
    detail: str = ""
    copy: Message | None = None


@define(eq=False)
class Lifecycle:
    """A message's steps in chronological order, and the reasons why some steps may be missing."""

    steps: list[Step] = field(factory=list)
    tracks: tuple[lookups.Track, ...] = ()
    gaps: set[str] = field(factory=set)
    is_traced: bool = False

    def last_copy_for(self, group: str) -> Step | None:
        return next((s for s in reversed(self.steps) if s.group == group and s.copy), None)


async def follow(admin: Admin, message: Message) -> Lifecycle:
    """Return the history of a message.

    The search stops after `TIMEOUT_S`, and omits any steps that the user is not permitted to see.
    """
    search = _Search(admin, message)
    with trio.move_on_after(TIMEOUT_S) as deadline:
        await search.run()
    lifecycle = search.lifecycle
    if deadline.cancelled_caught:
        lifecycle.gaps.add(f"The search was stopped after {TIMEOUT_S:.0f} s.")
    lifecycle.steps.sort(key=lambda step: step.at_ms)
    if len(lifecycle.steps) > STEPS_MAX:
        del lifecycle.steps[1 : 1 - STEPS_MAX]
        lifecycle.gaps.add(f"Only {STEPS_MAX} steps are shown.")
    return lifecycle


@define(eq=False)
class _Search:
    admin: Admin
    message: Message
    lifecycle: Lifecycle = field(factory=Lifecycle)

    @property
    def topic(self) -> str:
        return original_topic(self.message)

    async def run(self) -> None:
        message, lifecycle = self.message, self.lifecycle
        is_copy = message.queue.topic != self.topic
        original = (*await self._copies(self.topic), message)[0] if is_copy else message
        self._add_copy(original, "Stored", "good")
        with self._recording_gaps():
            lifecycle.tracks = (await lookups.tracks(self.admin, original))[: GROUPS_MAX + 1]
        if len(lifecycle.tracks) > GROUPS_MAX:
            lifecycle.tracks = lifecycle.tracks[:GROUPS_MAX]
            lifecycle.gaps.add(f"Only the first {GROUPS_MAX} consumer groups were searched.")
        groups = {track.group for track in lifecycle.tracks}
        if message.queue.topic.startswith(DEAD_LETTER_PREFIX):
            groups.add(message.queue.topic.removeprefix(DEAD_LETTER_PREFIX))
        with self._recording_gaps():
            await self._add_traces()
        await map_concurrently(groups, self._add_failures)

    async def _add_failures(self, group: str) -> None:
        retry_topic, original_topic = RETRY_PREFIX + group, self.topic
        # This name is ambiguous. It could also be the pull retry topic of a consumer group named
        # `<group>_<topic>`.
        ambiguous_topic = f"{retry_topic}_{original_topic}"
        for topic in (retry_topic, ambiguous_topic, f"{retry_topic}+{original_topic}"):
            for copy in await self._copies(topic):
                if copy.reconsume_times and (
                    topic != ambiguous_topic or FIRST_POP_TIME in copy.properties
                ):
                    self._add_copy(copy, f"Retry {copy.reconsume_times}", "warn", group)
        for copy in await self._copies(DEAD_LETTER_PREFIX + group):
            self._add_copy(copy, "Dead letter", "bad", group)

    async def _add_traces(self) -> None:
        trace = await lookups.trace(self.admin, self.message.message_id)
        self.lifecycle.is_traced = bool(trace.consumed)
        for delivery in trace.consumed:
            outcome = "Handled in" if delivery.success else "Failed after"
            self.lifecycle.steps.append(
                Step(
                    at_ms=delivery.started_ms
                    + 0.5,  # Sort this after a copy with the same timestamp.
                    title="Delivered",
                    tone="good" if delivery.success else "warn",
                    group=delivery.group,
                    detail=f"{outcome} {delivery.cost_ms:,} ms"
                    if delivery.ended
                    else "No outcome yet",
                )
            )
        self.lifecycle.steps += [
            Step(at_ms=transaction.at_ms, title="Transaction ended", detail=transaction.state)
            for transaction in trace.transactions
        ]

    def _add_copy(self, copy: Message, title: str, tone: str, group: str = "") -> None:
        at_ms = round(copy.stored_at.timestamp() * 1000)
        self.lifecycle.steps.append(
            Step(at_ms=at_ms, title=title, tone=tone, group=group, copy=copy)
        )

    async def _copies(self, topic: str) -> tuple[Message, ...]:
        copies: tuple[Message, ...] = ()
        with self._recording_gaps():
            result = await lookups.search(self.admin, topic, self.message.message_id, unique=True)
            copies = result.messages
        return copies

    @contextmanager
    def _recording_gaps(self) -> Iterator[None]:
        try:
            yield
        except NoRoute:
            pass  # The topic does not exist until it receives its first message.
        except AccessDenied:
            self.lifecycle.gaps.add(
                "Steps in topics that you are not permitted to read are omitted."
            )
        except ClientError as error:
            self.lifecycle.gaps.add(reason(error))
