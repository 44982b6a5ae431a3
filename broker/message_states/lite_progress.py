"""Measures the progress of lite groups, whose offsets are stored with each lite topic.

A *lite group* is a consumer group that is bound to a parent topic.

Invariant: A function that visits every lite topic, subscription or pop yields to the event loop
regularly. It therefore sees each row at a slightly different time.
"""

from collections.abc import Callable, Iterable
from typing import Final

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.lite_topics import LiteTopic
from dledger_py.broker.state.tables import Tables
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.lite import QUEUE_NAME_PREFIX

ROWS_PER_STEP: Final = 4
"""How many rows of a table count as one step of a `Yielder`. A row takes about a microsecond."""

LOOKUP_STEPS: Final = 20
"""The cost of finding a message in the lite index, which may follow 63 links."""


def offset_sums(state: Tables, group: str, parent: str) -> tuple[int, int]:
    """Return the sums of the group's offsets and of the end offsets in all lite topics."""
    totals = state.lite_topics.parents.get(parent)
    end = 0 if totals is None else totals.messages
    return end - state.lite_topics.lag(group, parent), end


def offset_in(state: Tables, group: str, parent: str, row: LiteTopic) -> int:
    """Return the group's offset in a lite topic. A group without an offset starts at 0."""
    return (state.lite_topics.parents[parent].offset(group, row) or 0) if row.offsets else 0


async def scan_lite_topics(
    state: Tables, parent: str, visit: Callable[[str, LiteTopic], int]
) -> None:
    """Call `visit` for each lite topic. It returns the number of extra steps that it took."""
    yielder = Yielder()
    for number in state.lite_topics.rows.bucket_numbers():
        rows = state.lite_topics.in_bucket(parent, number)
        extra_steps = sum(visit(name, row) for name, row in rows.items())
        await yielder.step(1 + len(rows) // ROWS_PER_STEP + extra_steps)


async def count_in_flight(state: Tables, groups: Iterable[str]) -> tuple[int, int]:
    """Return the numbers of lite topics and messages that these groups have in flight."""
    topics, messages, yielder = 0, 0, Yielder()
    for group in groups:
        for key in state.pops.queues_of_group(group):
            if key[1].startswith(QUEUE_NAME_PREFIX) and (queue := state.pops.get(key)):
                topics += 1
                messages += queue.in_flight
            await yielder.step()
    return topics, messages


async def has_subscribed_lag(broker: BrokerContext, group: str, parent: str) -> bool:
    """Check whether any lite topic with a subscriber in the group has unconsumed messages."""
    state, yielder = broker.state, Yielder()
    if state.groups.options(group).is_wildcard:
        return state.lite_topics.lag(group, parent) > 0
    for client in state.lite_subscriptions.clients_of_group(group):
        for name in state.lite_subscriptions.names(client, parent):
            row = state.lite_topics.get(parent, name)
            if row is not None and offset_in(state, group, parent, row) < row.next_offset:
                return True
            await yielder.step(2)
    return False
