"""Returns the consequences of changing the definitions of topics and consumer groups."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import compress

from dledger_py.admin import retention
from dledger_py.admin.base import BaseAdmin, new_topic_config, with_settings
from dledger_py.admin.consumers.subscriptions import connected_consumers, readers_at
from dledger_py.admin.consumers.unread_queues import unread_at
from dledger_py.admin.costs import unfinished
from dledger_py.admin.costs.check import Consequence, Cost, or_unknown
from dledger_py.admin.definitions.definition_files import GROUP, TOPIC, Settings
from dledger_py.admin.definitions.definitions import Change, Plan
from dledger_py.admin.queues import resizing
from dledger_py.admin.requests.requester import map_concurrently
from dledger_py.admin.wording import listing
from dledger_py.remoting.commands.attribute_names import LITE_EXPIRATION, MESSAGE_TYPE
from dledger_py.remoting.commands.heartbeats import ConsumeType, MessageModel
from dledger_py.remoting.commands.json_bodies import plain
from dledger_py.remoting.commands.topic_permissions import PERM_READ, PERM_WRITE
from dledger_py.remoting.commands.topics import TopicConfig

Changes = Mapping[str, Change]
"""The changes to one topic or consumer group, by the address of the broker."""


async def of_plan(admin: BaseAdmin, plan: Plan) -> list[Consequence]:
    """Return the consequences of `definitions.apply`."""
    consequences: list[Consequence] = []
    if any(change.may_delete for changes in plan.changes.values() for change in changes):
        shortenings = retention.preview_plan(admin, plan)
        consequences += await or_unknown("Changing a retention rule", shortenings)
    consequences += await resizing.preview_plan(admin, plan)
    subjects: dict[tuple[str, str], dict[str, Change]] = {}
    for address, changes in plan.changes.items():
        for change in changes:
            subjects.setdefault((change.kind.noun, change.name), {})[address] = change
    for costs in await map_concurrently(subjects.values(), lambda item: _of_subject(admin, item)):
        consequences += costs
    return consequences


async def of_topic_deletion(
    admin: BaseAdmin, cluster: str, addresses: Collection[str], topic: str
) -> list[Consequence]:
    """Return the consequences of deleting a topic from a cluster, whose brokers are given."""
    costs = await unfinished.of_topic_deletion(admin, addresses, topic)
    return [*costs, *await resizing.preview_removal(admin, cluster, topic)]


def topic_plan(
    topic: str,
    current: Mapping[str, TopicConfig | None],
    attributes: Mapping[str, str],
    **settings: int | None,
) -> Plan:
    """Describe an update of a topic, given its *current* settings at each address.

    *attributes* has the changes for each address, and *settings* are fields of `TopicConfig`.
    """
    changes = {}
    for address, config in current.items():
        new = plain(with_settings(config or new_topic_config(topic), **settings))
        with suppress(ValueError):  # The broker rejects the malformed update.
            new["attributes"] = retention.with_changes(
                new["attributes"], attributes.get(address, "")
            )
        changes[address] = [Change(kind=TOPIC, name=topic, old=plain(config), new=new)]
    return Plan(changes=changes)


async def _of_subject(admin: BaseAdmin, changes: Changes) -> list[Consequence]:
    """Return the costs of the changes to one definition, other than rules and moved keys."""
    subject = next(iter(changes.values()))
    updates = {at: (change.old, change.new) for at, change in changes.items() if change.old}
    if subject.kind is GROUP:
        return await unfinished.of_group_changes(admin, subject.name, updates)
    if subject.kind is not TOPIC:
        return []
    topic = subject.name
    costs: list[Consequence] = [*_of_unread_write_queues(topic, changes.values())]
    if reduced := {
        address: range(new["readQueueNums"], old["readQueueNums"])
        for address, (old, new) in updates.items()
        if new["readQueueNums"] < old["readQueueNums"]
    }:
        change = f"Reducing the read queues of {topic}"
        costs += await or_unknown(change, _of_removed_queues(admin, change, topic, reduced))
    addresses: dict[tuple[str, str], list[str]] = {}
    for address, (old, new) in updates.items():
        for risk in _topic_risks(topic, old, new):
            addresses.setdefault(risk, []).append(address)
    for (change, verb), affected in addresses.items():
        costs += await unfinished.of_work(admin, affected, change, verb, topic=topic)
    if now_fifo := [at for at, (old, new) in updates.items() if _type(old) != _type(new) == "FIFO"]:
        change = f"Making {topic} a FIFO topic"
        costs += await or_unknown(change, _of_push_consumers(admin, change, topic, now_fifo))
    return costs


def _topic_risks(topic: str, old: Settings, new: Settings) -> Iterator[tuple[str, str]]:
    """Yield each part of a change that affects the topic's work, and the verb for its effect."""
    if old["perm"] & PERM_READ and not new["perm"] & PERM_READ:
        yield f"Making {topic} unreadable", "strands"
    before, after = _type(old), _type(new)
    change = f"Changing the type of {topic} from {before} to {after}"
    if before != after and "LITE" in (before, after):
        yield change, "may strand"
    elif before != after and (before == "FIFO" or "PRIORITY" in (before, after)):
        yield change, "may reorder"
    old_minutes, new_minutes = _expiration_minutes(old), _expiration_minutes(new)
    if new_minutes and not 0 < old_minutes <= new_minutes and before == "LITE":
        yield f"Letting the idle lite topics of {topic} expire sooner", "may drop"


def _type(settings: Settings) -> str:
    return str(settings["attributes"].get(MESSAGE_TYPE, "NORMAL"))


async def _of_push_consumers(
    admin: BaseAdmin, change: str, topic: str, addresses: Sequence[str]
) -> list[Cost]:
    """Name the groups whose running consumers may refuse a FIFO topic.

    A broker does not know whether a consumer has chosen its order, so it names them all.
    """

    async def is_affected(group: str) -> bool:
        consumers = await connected_consumers(admin, addresses[0], group)
        return (
            consumers is not None
            and consumers.consume_type is ConsumeType.CONSUME_PASSIVELY
            and consumers.message_model is MessageModel.CLUSTERING
            and topic in consumers.subscription_table
            and any(client.language == "PYTHON" for client in consumers.connection_set)
        )

    readers = await readers_at(admin, addresses, topic)
    if not (groups := list(compress(readers, await map_concurrently(readers, is_affected)))):
        return []
    return [
        Cost(
            f"{change} stops the running Python push consumers of "
            f"{listing(groups, unfinished.GROUPS_SHOWN_MAX)}, unless they pass `ordered=True` or "
            "`ordered=False`."
        )
    ]


def _expiration_minutes(settings: Settings) -> int:
    """Return when idle lite topics expire, or 0 if they never do."""
    text = settings["attributes"].get(LITE_EXPIRATION, "")
    return int(text) if text.isdecimal() else 0


async def _of_removed_queues(
    admin: BaseAdmin, change: str, topic: str, removed: Mapping[str, range]
) -> list[Cost]:
    """Count the unconsumed messages in the queues that each broker stops offering."""

    async def count(address: str) -> int:
        waiting = await unread_at(admin, address, topic, removed[address].start)
        return sum(count for queue_id, count in waiting.items() if queue_id in removed[address])

    if not (total := sum(await map_concurrently(removed, count))):
        return []
    return [
        Cost(
            f"{change} strands {unfinished.counted(total, 'unconsumed message')} until the number "
            f"is raised again. `dledger admin resizeTopic -t {topic}` leaves none behind."
        )
    ]


def _of_unread_write_queues(topic: str, changes: Iterable[Change]) -> list[Cost]:
    """Report the queues that start to receive messages although no consumer reads them."""
    counts = {
        (change.new["writeQueueNums"], change.new["readQueueNums"])
        for change in changes
        if _adds_unread_write_queues(change)
    }
    return [
        Cost(
            f"With {write} write queues and {read} read queues, {topic} strands the messages that "
            f"are sent to {unfinished.counted(write - read, 'queue')}. Set both to the same number."
        )
        for write, read in sorted(counts)
    ]


def _adds_unread_write_queues(change: Change) -> bool:
    def unread(settings: Settings | None) -> range:
        if settings is None or not settings["perm"] & PERM_WRITE:
            return range(0)
        return range(settings["readQueueNums"], settings["writeQueueNums"])

    return not set(unread(change.new)) <= set(unread(change.old))
