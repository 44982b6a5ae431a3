"""What became of one message: its stored copies, the traces of clients, and the groups' offsets.

Retries and dead letters keep the message's unique id, so the key index finds them.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import trio
from attrs import define, field, frozen

from dledger_py.admin import Admin, messages
from dledger_py.admin.dead_letters import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger_py.admin.requester import side_by_side
from dledger_py.client import Message
from dledger_py.client.errors import AccessDenied, ClientError, NoRoute
from dledger_py.console.formats import reason
from dledger_py.remoting.wire.properties import FIRST_POP_TIME

GROUPS_MAX: Final = 20  # each takes up to three searches
STEPS_MAX: Final = 100
TIMEOUT_S: Final = 4.0


@frozen(kw_only=True)
class Step:
    """One thing that happened to the message."""

    at_ms: float
    title: str
    tone: str = "good"
    group: str = ""
    detail: str = ""
    copy: Message | None = None


@define(eq=False)
class Lifecycle:
    """The steps in the order of time, and why some may be missing."""

    steps: list[Step] = field(factory=list)
    tracks: tuple[messages.Track, ...] = ()
    gaps: set[str] = field(factory=set)
    is_traced: bool = False

    def last_copy_for(self, group: str) -> Step | None:
        return next((s for s in reversed(self.steps) if s.group == group and s.copy), None)


async def follow(admin: Admin, message: Message) -> Lifecycle:
    """As much as the user may see, and as the brokers find within `TIMEOUT_S`."""
    search = _Search(admin, message)
    with trio.move_on_after(TIMEOUT_S) as deadline:
        await search.run()
    found = search.found
    if deadline.cancelled_caught:
        found.gaps.add(f"The search was stopped after {TIMEOUT_S:.0f} s.")
    found.steps.sort(key=lambda each: each.at_ms)
    if len(found.steps) > STEPS_MAX:
        del found.steps[1 : 1 - STEPS_MAX]
        found.gaps.add(f"Only {STEPS_MAX} steps are shown.")
    return found


@define(eq=False)
class _Search:
    admin: Admin
    message: Message
    found: Lifecycle = field(factory=Lifecycle)

    async def run(self) -> None:
        message, found = self.message, self.found
        is_copy = message.queue.topic != message.topic
        original = (*await self._copies(message.topic), message)[0] if is_copy else message
        self._add_copy(original, "Stored", "good")
        with self._noting_gaps():
            found.tracks = (await messages.tracks(self.admin, original))[: GROUPS_MAX + 1]
        if len(found.tracks) > GROUPS_MAX:
            found.tracks = found.tracks[:GROUPS_MAX]
            found.gaps.add(f"Only the first {GROUPS_MAX} consumer groups were searched.")
        groups = {each.group for each in found.tracks}
        if message.queue.topic.startswith(DEAD_LETTER_PREFIX):
            groups.add(message.queue.topic.removeprefix(DEAD_LETTER_PREFIX))
        with self._noting_gaps():
            await self._add_traces()
        await side_by_side(groups, self._add_failures)

    async def _add_failures(self, group: str) -> None:
        own, popped = RETRY_PREFIX + group, self.message.topic
        shared = f"{own}_{popped}"  # also the name for the pull retries of a group `group_topic`
        for topic in (own, shared, f"{own}+{popped}"):
            for copy in await self._copies(topic):
                if copy.reconsume_times and (topic != shared or FIRST_POP_TIME in copy.properties):
                    self._add_copy(copy, f"Retry {copy.reconsume_times}", "warn", group)
        for copy in await self._copies(DEAD_LETTER_PREFIX + group):
            self._add_copy(copy, "Dead letter", "bad", group)

    async def _add_traces(self) -> None:
        trace = await messages.trace(self.admin, self.message.message_id)
        self.found.is_traced = bool(trace.consumed)
        for each in trace.consumed:
            outcome = "Handled in" if each.success else "Failed after"
            self.found.steps.append(
                Step(
                    at_ms=each.begun_ms + 0.5,  # after a copy of the same millisecond
                    title="Delivered",
                    tone="good" if each.success else "warn",
                    group=each.group,
                    detail=f"{outcome} {each.cost_ms:,} ms" if each.ended else "No outcome yet",
                )
            )
        self.found.steps += [
            Step(at_ms=each.at_ms, title="Transaction ended", detail=each.state)
            for each in trace.transactions
        ]

    def _add_copy(self, copy: Message, title: str, tone: str, group: str = "") -> None:
        at_ms = round(copy.stored_at.timestamp() * 1000)
        self.found.steps.append(Step(at_ms=at_ms, title=title, tone=tone, group=group, copy=copy))

    async def _copies(self, topic: str) -> tuple[Message, ...]:
        copies: tuple[Message, ...] = ()
        with self._noting_gaps():
            result = await messages.search(self.admin, topic, self.message.message_id, unique=True)
            copies = result.messages
        return copies

    @contextmanager
    def _noting_gaps(self) -> Iterator[None]:
        try:
            yield
        except NoRoute:
            pass  # the topic is created with its first message
        except AccessDenied:
            self.found.gaps.add("Steps in topics that you may not read are left out.")
        except ClientError as error:
            self.found.gaps.add(reason(error))
