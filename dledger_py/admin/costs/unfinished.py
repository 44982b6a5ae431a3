"""Returns the costs of the changes that affect all the work of a topic, a group or a broker."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from dledger_py.admin.costs.check import Consequence, Cost, or_unknown
from dledger_py.admin.definitions.definition_files import Settings
from dledger_py.admin.requests.requester import Requester, ask_each_for
from dledger_py.admin.wording import listing
from dledger_py.client.errors import AccessDenied, ResponseError
from dledger_py.remoting.commands.attribute_names import LITE_PARENT, ORDER_SCOPE
from dledger_py.remoting.commands.message_states import COUNTED_STATES, StateCounts
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX
from dledger_py.remoting.commands.unfinished_work import GetUnfinishedWork, UnfinishedWork
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.runtime.property_settings import flag

GROUPS_SHOWN_MAX: Final = 5  # A description has to fit on a few lines.

LOG_LIMITS: Final = ("fileReservedTime", "retentionBytes")
"""The broker settings that delete unfinished work if `keepUnfinished` is false. 0 is no limit."""


async def of_topic_deletion(
    requester: Requester, addresses: Collection[str], topic: str
) -> list[Consequence]:
    """Return what deleting a topic from these brokers drops."""
    return await of_work(requester, addresses, f"Deleting topic {topic}", "drops", topic=topic)


async def of_group_deletion(
    requester: Requester, addresses: Collection[str], group: str, *, clean: bool
) -> list[Consequence]:
    """Return what deleting a consumer group gives up. With *clean*, it loses its dead letters."""
    change = f"Deleting consumer group {group}"
    verb = "drops" if clean else "stops keeping"

    async def count() -> list[Cost]:
        work = await count_work(requester, addresses, group=group)
        if clean:
            with suppress(AccessDenied):  # Then the user may not delete the dead letters either.
                letters = await count_work(requester, addresses, topic=DEAD_LETTER_PREFIX + group)
                work = _sum_of([work, letters])
        return costs_of(change, verb, work)

    return await or_unknown(change, count())


async def of_unsubscribing(
    requester: Requester, addresses: Collection[str], group: str, topic: str
) -> list[Consequence]:
    """Return what unsubscribing a consumer group from a topic gives up."""
    change = f"Unsubscribing {group} from {topic}"
    return await of_work(requester, addresses, change, "gives up", group=group, topic=topic)


async def of_group_changes(
    requester: Requester, group: str, changes: Mapping[str, tuple[Settings, Settings]]
) -> list[Consequence]:
    """Return the costs of replacing a group's old settings with new ones, at each address."""
    addresses: dict[_Risk, list[str]] = {}
    for address, (old, new) in changes.items():
        for risk in _group_risks(group, old, new):
            addresses.setdefault(risk, []).append(address)
    return [
        cost
        for risk, affected in addresses.items()
        for cost in await of_work(
            requester, affected, risk.change, risk.verb, group=group, new_parent=risk.new_parent
        )
    ]


class _Risk(NamedTuple):
    """A part of a change that affects a group's work, and the verb for its effect."""

    change: str
    verb: str
    new_parent: str | None = None


def _group_risks(group: str, old: Settings, new: Settings) -> Iterator[_Risk]:
    before, after = old["attributes"], new["attributes"]
    if before.get(LITE_PARENT) != after.get(LITE_PARENT):
        yield _Risk(f"Changing {LITE_PARENT} of {group}", "strands", after.get(LITE_PARENT))
    if old["consumeMessageOrderly"] and not new["consumeMessageOrderly"]:
        yield _Risk(f"Turning off consumeMessageOrderly of {group}", "may reorder")
    elif old["consumeMessageOrderly"] and (
        after.get(ORDER_SCOPE) == "message_group" != before.get(ORDER_SCOPE)
    ):
        yield _Risk(f"Keeping only the order of message groups for {group}", "may reorder")


async def of_broker_settings(
    requester: Requester, current: Mapping[str, Mapping[str, str]], changes: Mapping[str, str]
) -> list[Consequence]:
    """Return what *changes* expose to the log's limits, given each address's *current* settings."""
    addresses = [address for address, old in current.items() if _keeps_less(old, changes)]
    if not addresses:
        return []
    change = f"Changing {' and '.join(changes)}"
    return await of_work(requester, addresses, change, "lets the log's limits delete")


def _keeps_less(old: Mapping[str, str], changes: Mapping[str, str]) -> bool:
    """Check whether unfinished work may be kept for a shorter time.

    An empty value restores that of the configuration file, which may be anything.
    """
    keeps = changes.get("keepUnfinished", old.get("keepUnfinished", ""))
    with suppress(ValueError):
        if flag(keeps):
            return False
    if "keepUnfinished" in changes and old.get("keepUnfinished") != "false":
        return True
    for key in changes.keys() & LOG_LIMITS:
        before, after = old.get(key, ""), changes[key]
        if not (before.isdecimal() and after.isdecimal()):
            return True
        if int(after) and not 0 < int(before) <= int(after):
            return True
    return False


async def of_work(
    requester: Requester,
    addresses: Collection[str],
    change: str,
    verb: str,
    *,
    group: str | None = None,
    topic: str | None = None,
    new_parent: str | None = None,
) -> list[Consequence]:
    """Return the cost of a *change* whose effect on the selected work is described by *verb*."""

    async def count() -> list[Cost]:
        work = await count_work(
            requester, addresses, group=group, topic=topic, new_parent=new_parent
        )
        return costs_of(change, verb, work)

    return await or_unknown(change, count())


async def count_work(
    requester: Requester,
    addresses: Collection[str],
    *,
    group: str | None = None,
    topic: str | None = None,
    new_parent: str | None = None,
) -> UnfinishedWork:
    """Add up the unfinished work at these brokers. See `GetUnfinishedWork` for the selection."""
    request = GetUnfinishedWork(consumer_group=group, topic=topic, new_parent=new_parent)
    try:
        return _sum_of(await ask_each_for(requester, addresses, request, UnfinishedWork))
    except ResponseError as error:
        if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            error.args = ("counting requires brokers of dledger-py 0.12.0 or later",)
        raise


def costs_of(change: str, verb: str, work: UnfinishedWork) -> list[Cost]:
    """Return a sentence about the work, or nothing if there is certainly none."""
    backlogs = sorted(work.by_group.items(), key=lambda item: (-_total(item[1]), item[0]))
    described = [_describe_backlog(group, counts) for group, counts in backlogs if _total(counts)]
    parts = [listing(described, GROUPS_SHOWN_MAX)] if described else []
    parts += [
        counted(count, noun) + suffix
        for count, noun, suffix in (
            (work.unread, "message", " that no consumer has read"),
            (work.scheduled, "scheduled message", ""),
            (work.transactions, "open transaction", ""),
            (work.dead_letters, "dead letter", ""),
        )
        if count
    ]
    if not work.is_complete:
        parts.append("any messages that the broker has had no time to count")
    if not parts:
        return []
    *others, last = parts
    return [Cost(f"{change} {verb} {', '.join(others)}{' and ' * bool(others)}{last}.")]


def counted(count: int, noun: str) -> str:
    """Return a text such as `1,200 messages`."""
    return f"{count:,} {noun}{'s' * (count != 1)}"


def _describe_backlog(group: str, counts: StateCounts) -> str:
    states = (
        f"{counts.of(state):,} {state.label.lower()}"
        for state in COUNTED_STATES
        if counts.of(state)
    )
    return f"{counted(_total(counts), 'unfinished message')} of {group} ({', '.join(states)})"


def _total(counts: StateCounts) -> int:
    return sum(map(counts.of, COUNTED_STATES))


def _sum_of(parts: Sequence[UnfinishedWork]) -> UnfinishedWork:
    def counts_of(group: str) -> Iterable[StateCounts]:
        return (part.by_group[group] for part in parts if group in part.by_group)

    groups = {group for part in parts for group in part.by_group}
    return UnfinishedWork(
        by_group={group: StateCounts.sum_of(counts_of(group)) for group in groups},
        unread=sum(part.unread for part in parts),
        scheduled=sum(part.scheduled for part in parts),
        transactions=sum(part.transactions for part in parts),
        dead_letters=sum(part.dead_letters for part in parts),
        is_complete=all(part.is_complete for part in parts),
    )
