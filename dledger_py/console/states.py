"""Fetches the message states that the brokers report, within a page's time limits.

Invariant: the console shows and adds up these states, but never derives one.
"""

from contextlib import suppress
from functools import partial
from typing import Final

import trio
from attrs import evolve, frozen

from dledger_py.admin import Admin, message_states
from dledger_py.admin.message_states import Locations
from dledger_py.admin.requests.requester import map_concurrently
from dledger_py.client.errors import ClientError
from dledger_py.console import summaries
from dledger_py.console.viewer import Viewer
from dledger_py.remoting.commands.message_states import MessageCounts, StateCounts
from dledger_py.remoting.commands.system_topics import TRACE_TOPIC

GROUPS_MAX: Final = 100  # Each consumer group needs one request to every broker group.
TOTALS_CACHE_S: Final = 10.0
TOTALS_TIMEOUT_S: Final = 2.0  # The overview must stay usable while a broker is slow.
LOCATE_TIMEOUT_S: Final = 4.0


@frozen(kw_only=True)
class Totals:
    """The counts of the applications' consumer groups."""

    by_group: dict[str, MessageCounts]
    group_count: int
    """The number of consumer groups, including those that were not counted."""

    @property
    def total(self) -> StateCounts:
        return StateCounts.sum_of(counts.total for counts in self.by_group.values())

    @property
    def is_complete(self) -> bool:
        return all(counts.is_complete for counts in self.by_group.values())

    @property
    def slowest_group(self) -> str:
        """The consumer group that has the oldest ready message."""
        return max(self.by_group, key=lambda name: self.by_group[name].total.oldest_ready_ms or 0)


async def totals(viewer: Viewer) -> Totals | None:
    """Return recent totals, or None if no consumer group could be counted."""
    return await viewer.get_cached("totals", TOTALS_CACHE_S, partial(_query_totals, viewer.reader))


async def _query_totals(admin: Admin) -> Totals | None:
    names: list[str] = []
    by_group: dict[str, MessageCounts] = {}

    async def count(group: str) -> None:
        with suppress(ClientError):
            if (counts := await message_states.counts(admin, group)) is not None:
                by_group[group] = counts

    with trio.move_on_after(TOTALS_TIMEOUT_S), suppress(ClientError):
        names = (await summaries.group_names(admin))["application"]
        await map_concurrently(names[:GROUPS_MAX], count)
    return Totals(by_group=by_group, group_count=len(names)) if by_group else None


async def scheduled(admin: Admin, topic: str) -> int | None:
    """Return the number of delayed messages that have not reached a topic, if brokers know it."""
    counts = await message_states.scheduled(admin, topic)
    return None if counts is None else counts.total.scheduled


async def locate(admin: Admin, id_or_key: str, topic: str) -> Locations | None:
    """Return the states of the matching messages, or None if the search failed or took too long."""
    with trio.move_on_after(LOCATE_TIMEOUT_S), suppress(ClientError):
        found = await message_states.locate(admin, id_or_key, topic=topic or None)
        # A trace has the id and the keys of the message that it describes.
        wanted = (m for m in found.messages if topic or m.topic != TRACE_TOPIC)
        return evolve(found, messages=tuple(wanted))
    return None
