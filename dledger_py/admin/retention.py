"""Shows and changes the retention rule of a topic, and previews what a change would delete.

A rule is a `RetentionRule`, or a text such as `"7d, 20GiB"` or `"until consumed, 30d"`.

See also: docs/guide/features/retention.md explains the rules.
"""

from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Final

from attrs import evolve, frozen

from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.costs.check import NeedsForce, needing_consent
from dledger_py.admin.definitions import definitions, stored_settings
from dledger_py.admin.definitions.units import format_retention, parse_retention
from dledger_py.admin.groups import attribute_changes
from dledger_py.admin.requests.requester import ask, decode_response, map_concurrently
from dledger_py.client.errors import NoRoute, ResponseError
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.retention_rules import RetentionRule, parse_rule
from dledger_py.remoting.commands.topic_storage import GetTopicStorage, OtherChanges, TopicStorage
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.values.sizes import format_size

__all__ = [
    "RetentionRule",
    "Shortening",
    "TopicRetention",
    "TopicStorage",
    "WouldDelete",
    "preview_rule",
    "set_rule",
    "status",
]

GROUPS_SHOWN_MAX: Final = 5  # A description has to fit on a few lines.

_UNSET: Final = frozenset(RetentionRule().attributes().items())


@frozen(kw_only=True)
class TopicRetention:
    """The rule and the stored size of a topic in one broker group."""

    broker_name: str
    rule: RetentionRule | None
    """The topic's rule, or None if the broker's retention settings apply."""
    storage: TopicStorage | None
    """The stored messages and bytes, or None if the broker cannot report them."""


@frozen(kw_only=True)
class Shortening:
    """A change after which a topic may keep fewer messages, summed over the broker groups."""

    topic: str
    old: RetentionRule | None
    new: RetentionRule | None
    messages: int
    """The number of messages that the new rule would delete immediately, including retries."""
    size_bytes: int
    unread: Mapping[str, int]
    """The number of those messages that each consumer group has not consumed."""
    retries: int = 0
    """The number of those messages that are in retry topics, which inherit from the rule."""

    @property
    def needs_consent(self) -> bool:
        """Whether any message would be deleted."""
        return bool(self.messages)

    def __str__(self) -> str:
        change = (
            f"Changing the retention of {self.topic} from '{format_retention(self.old)}' to "
            f"'{format_retention(self.new)}'"
        )
        if not self.messages:
            return f"{change} deletes no messages at the moment."
        noun = "message" if self.messages == 1 else "messages"
        text = f"{change} deletes {self.messages:,} {noun} ({format_size(self.size_bytes)})"
        if self.retries:
            text += f", including {self.retries:,} {'retry' if self.retries == 1 else 'retries'}"
        text += "."
        groups = sorted(self.unread.items(), key=lambda item: (-item[1], item[0]))
        counts = [f"{count:,} by {group}" for group, count in groups[:GROUPS_SHOWN_MAX]]
        if hidden := len(groups[GROUPS_SHOWN_MAX:]):
            counts.append(f"some by {hidden} more")
        return f"{text} Not yet consumed: {', '.join(counts)}." if counts else text


class WouldDelete(NeedsForce):
    """Raised when a new rule would delete messages. Nothing was changed."""

    def __init__(self, shortenings: Sequence[Shortening]) -> None:
        super().__init__(shortenings)
        self.shortenings = tuple(shortenings)


async def status(admin: BaseAdmin, topic: str) -> tuple[TopicRetention, ...]:
    """Return a topic's rule and size in each broker group.

    **Raises** NoRoute if the topic does not exist.
    """
    stored = await stored_settings.of_topic(admin, topic)

    async def query(broker: str) -> TopicRetention:
        return TopicRetention(
            broker_name=broker,
            rule=parse_rule(stored.by_broker[broker]["attributes"]),
            storage=await _storage(admin, stored.addresses[broker], GetTopicStorage(topic=topic)),
        )

    return await map_concurrently(stored.by_broker, query)


async def set_rule(
    admin: BaseAdmin, topic: str, rule: RetentionRule | str | None, *, force: bool = False
) -> None:
    """Replace a topic's rule in every broker group. None or `"default"` removes the rule.

    **Raises** WouldDelete if the rule would delete messages immediately, unless *force* is true.
    **Raises** ValueError if the rule is invalid, and NoRoute if the topic does not exist.
    """
    plan = await _plan_rule(admin, topic, rule)
    await definitions.check(admin, plan)
    if not force and (losses := needing_consent(await preview_plan(admin, plan))):
        raise WouldDelete(losses)
    await definitions.apply(admin, plan)


async def preview_rule(
    admin: BaseAdmin, topic: str, rule: RetentionRule | str | None
) -> tuple[Shortening, ...]:
    """Return what `set_rule` would delete. The result is empty if the rule is not shorter."""
    return await preview_plan(admin, await _plan_rule(admin, topic, rule))


async def preview_plan(admin: BaseAdmin, plan: definitions.Plan) -> tuple[Shortening, ...]:
    """Return what each shortened or removed rule in a plan would delete, including retries.

    Retries that several of the rules keep are counted once, for the first of these rules.
    """
    changed_rules = {
        address: {
            change.name: changes_between(change.old["attributes"], change.new["attributes"])
            for change in changes
            if change.old is not None and change.rules()[0] != change.rules()[1]
        }
        for address, changes in plan.changes.items()
    }

    async def query(item: tuple[str, definitions.Change]) -> TopicStorage | None:
        address, change = item
        texts = changed_rules[address]
        request = GetTopicStorage(topic=change.name, attributes=texts[change.name])
        storage = await _storage(admin, address, request)
        if storage is not None and storage.deleted_retries and len(texts) > 1:
            # Sending all changes with every request would take quadratic time.
            return await _storage(admin, address, request, OtherChanges(attributes=texts))
        return storage

    shortened = [
        (address, change)
        for address, changes in plan.changes.items()
        for change in changes
        if change.may_delete
    ]
    storages = await map_concurrently(shortened, query)
    counted: dict[str, set[str]] = {address: set() for address in plan.changes}
    shortenings = []
    for (address, change), storage in zip(shortened, storages, strict=True):
        if storage is not None:  # A broker without this request does not enforce rules either.
            shortenings.append(_shortening(change, storage, counted[address]))
            counted[address].update(storage.deleted_retries or ())
    return _summed(shortenings)


async def preview_deletion(
    admin: BaseAdmin, addresses: Iterable[str], topic: str
) -> tuple[TopicStorage, ...]:
    """Return what these brokers store of a topic, and which retries only its rule keeps.

    The result is empty if any of the brokers cannot report this.
    """
    request = GetTopicStorage(topic=topic, without_rule=True)
    storages = await map_concurrently(addresses, lambda address: _storage(admin, address, request))
    return () if None in storages else tuple(filter(None, storages))


def with_rule(attributes: Mapping[str, str], rule: RetentionRule | None) -> dict[str, str]:
    """Return a topic's attributes with the rule replaced.

    Attributes with default values are omitted, because RocketMQ rejects the ones it does not know.
    """
    values = (rule or RetentionRule()).attributes()
    others = {key: value for key, value in attributes.items() if key not in values}
    return others | {key: value for key, value in values.items() if (key, value) not in _UNSET}


def changes_for(attributes: Mapping[str, str], rule: str | None) -> str:
    """Return the changes that give a topic a new *rule*. **Raises** ValueError if it is invalid."""
    if rule is None:
        return ""
    return changes_between(attributes, with_rule(attributes, parse_retention(rule)))


def with_changes(attributes: Mapping[str, str], changes: str) -> dict[str, str]:
    """Apply `+key=value,-key` to attributes. **Raises** ValueError if *changes* is malformed."""
    values = {**attributes, **{key[1:]: value for key, value in attribute_changes(changes).items()}}
    return {key: value for key, value in values.items() if value}


def changes_between(old: Mapping[str, str], new: Mapping[str, str]) -> str:
    """Return the changes, as `+key=value,-key`, that turn the old attributes into the new ones."""
    return definitions.format_attributes(definitions.signed_attributes(old, new))


async def _plan_rule(
    admin: BaseAdmin, topic: str, rule: RetentionRule | str | None
) -> definitions.Plan:
    parsed = parse_retention(rule) if isinstance(rule, str) else rule
    stored = await stored_settings.of_topic(admin, topic)
    if not stored.by_broker:
        raise NoRoute(topic, "it does not exist")
    return stored.plan(
        {
            broker: {**settings, "attributes": with_rule(settings["attributes"], parsed)}
            for broker, settings in stored.by_broker.items()
        }
    )


async def _storage(
    admin: BaseAdmin, address: str, request: GetTopicStorage, others: OtherChanges | None = None
) -> TopicStorage | None:
    try:
        reply = await ask(admin, address, request, encode_body(others) if others else b"")
    except ResponseError as error:
        if error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            raise
        return None
    return decode_response(TopicStorage, reply.body, address)


def _shortening(
    change: definitions.Change, storage: TopicStorage, counted: Container[str]
) -> Shortening:
    """Convert a broker's response, without the retry topics that have already been `counted`."""
    (old, new), retries = change.rules(), storage.deleted_retries or {}
    repeated = [item for name, item in retries.items() if name in counted]
    unread = Counter(storage.deleted_unread)
    for item in repeated:
        unread.subtract(item.unread)
    return Shortening(
        topic=change.name,
        old=old,
        new=new,
        messages=storage.deleted_messages - sum(item.messages for item in repeated),
        size_bytes=storage.deleted_bytes - sum(item.size_bytes for item in repeated),
        unread=dict(+unread),
        retries=sum(item.messages for name, item in retries.items() if name not in counted),
    )


def _summed(shortenings: Iterable[Shortening]) -> tuple[Shortening, ...]:
    """Combine the results of the broker groups in which a topic has the same change."""
    totals: dict[tuple[object, ...], Shortening] = {}
    for item in shortenings:
        key = (item.topic, item.old, item.new)
        if earlier := totals.get(key):
            totals[key] = evolve(
                item,
                messages=earlier.messages + item.messages,
                size_bytes=earlier.size_bytes + item.size_bytes,
                unread=dict(Counter(earlier.unread) + Counter(item.unread)),
                retries=earlier.retries + item.retries,
            )
        else:
            totals[key] = item
    return tuple(totals.values())
