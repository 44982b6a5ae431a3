"""Exports and imports the topics, consumer groups and users' quotas of a cluster.

The file format is the JSON that `mqadmin exportMetadata` writes, so definitions can be moved
between RocketMQ and this broker. System topics, system consumer groups and retry topics are
omitted, because each broker creates them. So are dead-letter topics, unless they have attributes
such as a retention rule. Users' quotas are in an additional table.

An import has three steps. First, `plan` compares the file with each broker group. Then `check` asks
every broker group to validate its changes. Finally, `apply` makes the changes.

See also: `definition_files` parses the file.
"""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from attrs import evolve, field, frozen

from dledger_py.admin.access.quotas import quota_request
from dledger_py.admin.base import BaseAdmin, new_topic_config, topic_request
from dledger_py.admin.definitions.definition_files import (
    GROUP,
    TOPIC,
    USER,
    DefinitionKind,
    Definitions,
    DefinitionsError,
    Settings,
)
from dledger_py.admin.requests.config_tables import read_groups, read_topics
from dledger_py.admin.requests.missing_groups import missing_so_far
from dledger_py.admin.requests.requester import (
    Requester,
    ask,
    ask_for,
    decode_response,
    map_concurrently,
    version_retries,
)
from dledger_py.client.errors import AccessDenied, ResponseError
from dledger_py.remoting.commands.access import ListUsers, UserInfo
from dledger_py.remoting.commands.groups import (
    CreateGroup,
    CreateGroups,
    GroupConfig,
    GroupConfigs,
)
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body, encode_body, plain
from dledger_py.remoting.commands.operations import GetSystemTopics
from dledger_py.remoting.commands.quotas import (
    DIRECTIONS,
    RATE_MAX,
    GetQuotas,
    QuotaList,
    SetQuota,
)
from dledger_py.remoting.commands.retention_rules import RetentionRule, parse_rule
from dledger_py.remoting.commands.routes import TopicList
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX
from dledger_py.remoting.commands.topics import (
    CreateTopics,
    TopicConfig,
    TopicConfigs,
)
from dledger_py.remoting.commands.versions import encode_base
from dledger_py.remoting.wire.codes import ResponseCode as Code
from dledger_py.runtime.progress import SILENT, ProgressReporter

BUILT_IN_GROUPS: Final = frozenset(
    {
        *("DEFAULT_PRODUCER", "DEFAULT_CONSUMER", "TOOLS_CONSUMER", "SCHEDULE_CONSUMER"),
        *("FILTERSRV_CONSUMER", "__MONITOR_CONSUMER", "CLIENT_INNER_PRODUCER"),
        *("SELF_TEST_P_GROUP", "SELF_TEST_C_GROUP", "CID_ONS-HTTP-PROXY", "CID_ONSAPI_PERMISSION"),
        *("CID_ONSAPI_OWNER", "CID_ONSAPI_PULL", "CID_RMQ_SYS_TRANS"),
    }
)
"""The consumer groups that every broker creates automatically. Exports omit them."""

SYSTEM_TOPICS: Final = frozenset(
    {"TBW102", "RMQ_SYS_TRACE_TOPIC", "CHECKPOINT_TOPIC", "TRANS_CHECK_MAX_TIME_TOPIC"}
)
"""System topics that are created on demand, so a broker may not list them yet."""

INTERNAL_TOPIC_PREFIXES: Final = ("%RETRY%", DEAD_LETTER_PREFIX, "rmq_sys_")

MAIN_SETTINGS: Final = ("readQueueNums", "writeQueueNums", "perm", "consumeEnable", "retryMaxTimes")
"""The settings that are shown for a new topic or consumer group even if they have the default."""

_QUEUE_COUNTS: Final = ("readQueueNums", "writeQueueNums")

BATCH_SIZE: Final = 100
"""The number of topics or consumer groups per request. A broker processes a batch as a unit."""


@frozen(kw_only=True)
class Change:
    """A topic, consumer group or user's quotas that an import changes in one broker group."""

    kind: DefinitionKind
    name: str
    old: Settings | None
    new: Settings

    def differences(self) -> Iterator[tuple[str, Any, Any]]:
        """Yield the key, old value and new value of each changed setting. None means unset."""
        if self.old is not None:
            old, new = _flatten(self.old), _flatten(self.new)
            yield from ((key, old.get(key), new[key]) for key in new if old.get(key) != new[key])
            yield from ((key, old[key], None) for key in old if key not in new)

    def initial_settings(self) -> dict[str, Any]:
        """Return the main settings of a new topic or group, and any with a custom value."""
        defaults = _flatten(_merge_settings(self.kind, {}, {self.kind.name_key: self.name}))
        return {
            key: value
            for key, value in _flatten(self.new).items()
            if key in MAIN_SETTINGS or value != defaults.get(key)
        }

    def rules(self) -> tuple[RetentionRule | None, RetentionRule | None]:
        """Return the old and the new retention rule. Only a topic can have them."""
        if self.kind is not TOPIC:
            return None, None
        return parse_rule((self.old or {}).get("attributes", {})), parse_rule(
            self.new["attributes"]
        )

    @property
    def may_delete(self) -> bool:
        """Whether the topic exists, and may keep fewer messages after the change."""
        return self.old is not None and may_keep_less(*self.rules())


@frozen(kw_only=True)
class Plan:
    """The changes that an import would make."""

    changes: Mapping[str, Sequence[Change]]
    """The changes for each broker group, keyed by the address of one member."""
    left_out: tuple[str, ...] = ()
    """The topics and consumer groups that are skipped because the brokers manage them."""
    missing_users: tuple[str, ...] = ()
    """The users whose quotas are skipped in a broker group, because they do not exist there."""
    uneven_topics: tuple[str, ...] = ()
    """The topics whose queues or permissions stay different between the broker groups."""


@frozen(kw_only=True)
class _Tables:
    """The topics and consumer groups of one broker group."""

    topics: Mapping[str, Settings]
    groups: Mapping[str, Settings]
    system_topics: frozenset[str]
    users: Mapping[str, Settings] = field(factory=dict)
    """The users that have a quota."""

    def table_for(self, kind: DefinitionKind) -> Mapping[str, Settings]:
        return self.topics if kind is TOPIC else self.groups

    def is_internal(self, kind: DefinitionKind, name: str, settings: Settings) -> bool:
        if kind is GROUP:
            return name in BUILT_IN_GROUPS
        if name.startswith(DEAD_LETTER_PREFIX) and settings.get("attributes"):
            return False
        return name in self.system_topics or name.startswith(INTERNAL_TOPIC_PREFIXES)


async def read_cluster(
    admin: BaseAdmin, cluster: str | None = None, progress: ProgressReporter = SILENT
) -> Definitions:
    """Return the topics and consumer groups that users have created, and the users' quotas.

    If a topic differs between broker groups, the largest queue counts and the widest permission are
    used, and a retention rule that keeps more is preferred to the others.
    """
    return _combine((await _read_tables(admin, cluster, progress)).values())


def _combine(all_tables: Collection[_Tables]) -> Definitions:
    topics: dict[str, Settings] = {}
    groups: dict[str, Settings] = {}
    users: dict[str, Settings] = {}
    for tables in all_tables:
        users |= tables.users
        groups |= {
            group_name: group
            for group_name, group in tables.groups.items()
            if not tables.is_internal(GROUP, group_name, group)
        }
        for name, topic in tables.topics.items():
            if not tables.is_internal(TOPIC, name, topic):
                previous = topics.get(name, topic)
                widest = {key: max(topic[key], previous[key]) for key in _QUEUE_COUNTS}
                widest["perm"] = topic["perm"] | previous["perm"]
                old, new = parse_rule(previous["attributes"]), parse_rule(topic["attributes"])
                keeps_less = old is not None and may_keep_less(old, new)
                topics[name] = {**(previous if keeps_less else topic), **widest}
    missing = tuple(sorted(missing_so_far()))
    return Definitions(topics=topics, groups=groups, users=users, missing_groups=missing)


async def plan(
    admin: BaseAdmin,
    definitions: Definitions,
    cluster: str | None = None,
    progress: ProgressReporter = SILENT,
    *,
    keep_placement: bool = True,
) -> Plan:
    """Compare the definitions with each broker group, and return the necessary changes.

    Settings that are omitted from the definitions keep their current values. For a new topic or
    consumer group, the value is copied from another broker group if possible. Otherwise the
    default of `updateTopic` or `updateSubGroup` is used.

    With *keep_placement*, a topic's queues and permissions stay as they are in each broker group,
    unless the definitions differ from what `read_cluster` returns.

    **Raises** DefinitionsError if a setting has an invalid value.
    """
    tables_by_address = await _read_tables(admin, cluster, progress)
    changes: dict[str, list[Change]] = {address: [] for address in tables_by_address}
    exported = _combine(tables_by_address.values()).topics if keep_placement else {}
    left_out, uneven_topics = [], set()
    for kind, table in ((TOPIC, definitions.topics), (GROUP, definitions.groups)):
        for name, file_settings in sorted(table.items()):
            if any(
                tables.is_internal(kind, name, file_settings)
                for tables in tables_by_address.values()
            ):
                left_out.append(name)
                continue
            existing = {
                address: tables.table_for(kind).get(name)
                for address, tables in tables_by_address.items()
            }
            fallback_settings: Settings = next(filter(None, existing.values()), {})
            for address, old in existing.items():
                new = _merge_settings(kind, old or fallback_settings, file_settings)
                kept: Settings | None = new
                if kind is TOPIC and name in exported:
                    kept = _with_placement(old, new, file_settings, exported[name])
                if kept != new:
                    uneven_topics.add(name)
                if kept is not None and kept != old:
                    changes[address].append(Change(kind=kind, name=name, old=old, new=kept))
    missing_users = set()
    for address, tables in tables_by_address.items() if definitions.users else ():
        users = {**await read_users(admin, address), **tables.users}
        for name, file_settings in sorted(definitions.users.items()):
            check_rates(file_settings)
            if (old := users.get(name)) is None:
                missing_users.add(name)
            elif (new := {**old, **file_settings}) != old:
                changes[address].append(Change(kind=USER, name=name, old=old, new=new))
    return Plan(
        changes=changes,
        left_out=tuple(left_out),
        missing_users=tuple(sorted(missing_users)),
        uneven_topics=tuple(sorted(uneven_topics)),
    )


def _with_placement(
    old: Settings | None, new: Settings, entry: Settings, exported: Settings
) -> Settings | None:
    """Return a broker group's *new* settings, without the changes that merely repeat the export.

    A file has one *entry* for all broker groups, so applying it everywhere would move keys. The
    result is None if the broker group is to stay without the topic.
    """

    def is_unedited(keys: Sequence[str]) -> bool:
        return all(entry[key] == exported[key] for key in keys if key in entry)

    if old is None:
        is_from_export = entry.keys() >= exported.keys()
        return None if is_from_export and is_unedited(_QUEUE_COUNTS) else new
    # The counts change together, or a broker group could get unreadable write queues.
    unedited = filter(is_unedited, (_QUEUE_COUNTS, ("perm",)))
    return {**new, **{key: old[key] for keys in unedited for key in keys}}


async def check(admin: BaseAdmin, import_plan: Plan) -> None:
    """Ask each broker group to validate its changes without applying them.

    Apache's brokers ignore the request.

    **Raises** ResponseError if a broker rejects a change.
    """
    try:
        for address, changes in import_plan.changes.items():
            await _validate(admin, address, changes, TOPIC)
            await _validate(admin, address, changes, GROUP)
    except ResponseError as error:
        error.hint = "nothing was changed"
        raise


async def check_topic_update(
    admin: BaseAdmin,
    topic: str,
    attributes_by_address: Mapping[str, str],
    *,
    read_queues: int | None,
    write_queues: int | None,
) -> None:
    """Ask brokers to validate the name, queues and attributes of an `Admin.update_topic` call.

    Nothing is stored. Brokers that cannot validate a change, such as RocketMQ's, report no error.

    **Raises** ResponseError if a broker rejects the change.
    """
    for address, changes in attributes_by_address.items():
        pairs = (change.partition("=") for change in changes.split(",") if change)
        with suppress(AccessDenied):  # A preview does not need the permission to make the change.
            old = await admin.topic_config(address, topic) or new_topic_config(topic)
            config = TopicConfig(
                topic_name=topic,
                read_queue_nums=old.read_queue_nums if read_queues is None else read_queues,
                write_queue_nums=old.write_queue_nums if write_queues is None else write_queues,
                attributes={key: value for key, _, value in pairs},
            )
            await _try_batch(admin, address, CreateTopics(), TopicConfigs(check_only=(config,)))


async def apply(admin: BaseAdmin, import_plan: Plan, progress: ProgressReporter = SILENT) -> None:
    """Apply the planned changes. Settings that others have changed since the planning are kept.

    **Raises** ClientError if a request fails, for example because the plan changes one of those
    settings too. Some changes may have been applied in that case.
    """
    progress.begin("importing", sum(map(len, import_plan.changes.values())), "definitions")
    try:
        for address, changes in import_plan.changes.items():
            # `check` cannot validate these, so a missing permission must be found first.
            for change in changes:
                if change.kind is USER and change.old:
                    for request in quota_requests(change.old, change.new):
                        await ask(admin, address, request)
                    progress.advance(1)
            # Rules are shortened last, so that retries never depend on a rule that is yet to come.
            ordered = sorted(changes, key=lambda item: item.may_delete and bool(item.rules()[0]))
            for batch in _batches(ordered, TOPIC):
                await _put_topics(admin, address, batch)
                progress.advance(len(batch))
            for batch in _batches(changes, GROUP):
                await _put_groups(admin, address, batch)
                progress.advance(len(batch))
    except ResponseError as error:
        error.hint = "other changes may have been applied; use --dry-run to list the remaining ones"
        raise


async def _put_topics(admin: BaseAdmin, address: str, changes: Sequence[Change]) -> None:
    configs, bases = _topics(changes), _bases(changes)
    body = TopicConfigs(topic_config_list=configs, ledger_bases=bases)
    if await _try_batch(admin, address, CreateTopics(), body):
        return
    for config in configs:
        request = topic_request(config, format_attributes(config.attributes))
        await ask(admin, address, evolve(request, default_topic="TBW102"))


async def _put_groups(admin: BaseAdmin, address: str, changes: Sequence[Change]) -> None:
    configs, bases = _groups(changes), _bases(changes)
    body = GroupConfigs(group_config_list=configs, ledger_bases=bases)
    if await _try_batch(admin, address, CreateGroups(), body):
        return
    for config in configs:
        await ask(admin, address, CreateGroup(), encode_body(config))


def _bases(changes: Sequence[Change]) -> dict[str, str]:
    return {change.name: encode_base(change.old) for change in changes}


async def _try_batch(
    admin: BaseAdmin, address: str, request: CreateTopics | CreateGroups, body: object
) -> bool:
    """Send a batch. Return False if the broker does not support batches, as in RocketMQ 4."""
    try:
        await version_retries().run(lambda: ask(admin, address, request, encode_body(body)))
    except ResponseError as error:
        # Our brokers use the same code to reject an unsupported setting within the batch.
        is_unknown_request = (error.remark or "").strip().startswith("request type ")
        if error.code != Code.REQUEST_CODE_NOT_SUPPORTED or not is_unknown_request:
            raise
        return False
    return True


async def _read_tables(
    admin: BaseAdmin, cluster: str | None, progress: ProgressReporter
) -> dict[str, _Tables]:
    addresses = await admin.masters(cluster, None)
    progress.begin("reading", 2 * len(addresses), "tables")

    async def read(address: str) -> _Tables:
        topics = await read_topics(admin, address)
        progress.advance(1)
        groups = await read_groups(admin, address)
        progress.advance(1)
        system_topics = await ask_for(admin, address, GetSystemTopics(), TopicList)
        return _Tables(
            topics=plain(topics),
            groups=plain(groups),
            system_topics=SYSTEM_TOPICS.union(system_topics.topic_list),
            users=await read_user_quotas(admin, address),
        )

    return dict(zip(addresses, await map_concurrently(addresses, read), strict=True))


async def _validate(
    admin: BaseAdmin, address: str, changes: Sequence[Change], kind: DefinitionKind
) -> None:
    created_count = 0
    for batch in _batches(changes, kind):
        if kind is TOPIC:
            topics = TopicConfigs(check_only=_topics(batch), created_before=created_count)
            await _try_batch(admin, address, CreateTopics(), topics)
        else:
            groups = GroupConfigs(check_only=_groups(batch), created_before=created_count)
            await _try_batch(admin, address, CreateGroups(), groups)
        created_count += sum(change.old is None for change in batch)


def _merge_settings(kind: DefinitionKind, old: Settings, updates: Settings) -> Settings:
    """Return the complete settings after the import.

    **Raises** DefinitionsError if a setting has an invalid value.
    """
    attributes = {key.lstrip("+"): value for key, value in updates.get("attributes", {}).items()}
    if kind is TOPIC and old and parse_rule(attributes):  # A rule is replaced as a whole.
        rule_keys = RetentionRule().attributes()
        others = {key: value for key, value in old["attributes"].items() if key not in rule_keys}
        old = {**old, "attributes": others}
    if kind is TOPIC and not old:
        old = plain(new_topic_config(updates[kind.name_key]))
    merged = _deep_merge(old, {**updates, "attributes": attributes})
    record = TopicConfig if kind is TOPIC else GroupConfig
    try:
        full_settings: Settings = plain(decode_body(record, json.dumps(merged).encode()))
    except MalformedBody as error:
        problem = str(error).removeprefix(f"{record.__name__}.")
        raise DefinitionsError(f"{kind.noun} {updates[kind.name_key]!r}: {problem}") from error
    return full_settings


def _deep_merge(old: Settings, updates: Settings) -> Settings:
    """Return the result of applying *updates* to *old*. Nested objects are merged."""
    merged = dict(old)
    for key, value in updates.items():
        is_nested = isinstance(value, Mapping) and isinstance(old.get(key), Mapping)
        merged[key] = _deep_merge(old[key], value) if is_nested else value
    return merged


def _flatten(settings: Settings) -> dict[str, Any]:
    flat = dict(settings)
    flat.update(flat.pop("attributes", {}))
    return flat


def _batches(changes: Sequence[Change], kind: DefinitionKind) -> Iterator[Sequence[Change]]:
    matching_changes = [change for change in changes if change.kind is kind]
    return (
        matching_changes[start : start + BATCH_SIZE]
        for start in range(0, len(matching_changes), BATCH_SIZE)
    )


def _topics(changes: Sequence[Change]) -> tuple[TopicConfig, ...]:
    return tuple(decode_body(TopicConfig, _request_body(change)) for change in changes)


def _groups(changes: Sequence[Change]) -> tuple[GroupConfig, ...]:
    return tuple(decode_body(GroupConfig, _request_body(change)) for change in changes)


def _request_body(change: Change) -> bytes:
    old = change.old["attributes"] if change.old else {}
    attributes = signed_attributes(old, change.new["attributes"])
    return json.dumps({**change.new, "attributes": attributes}).encode()


def may_keep_less(old: RetentionRule | None, new: RetentionRule | None) -> bool:
    """Check whether the new rule can delete a message that the old one keeps."""
    if old == new or (new is not None and (new.forever or new.compacted)):
        return False
    if old is None or new is None:
        return True
    limits = ((old.age_hours, new.age_hours), (old.size_bytes, new.size_bytes))
    return (new.until_consumed and not old.until_consumed) or any(
        after is not None and (before is None or after < before) for before, after in limits
    )


def format_attributes(signed: Mapping[str, str]) -> str:
    """Format the result of `signed_attributes` as `+key=value,-key`."""
    return ",".join(key if key[0] == "-" else f"{key}={value}" for key, value in signed.items())


def signed_attributes(old: Mapping[str, str], new: Mapping[str, str]) -> dict[str, str]:
    """Return the changed attributes as `+key`, and the removed ones as `-key`."""
    updates = {f"+{key}": value for key, value in new.items() if old.get(key) != value}
    return updates | {f"-{key}": "" for key in old if key not in new}


async def read_user_quotas(requester: Requester, address: str) -> dict[str, Settings]:
    """Return the entries of the users that have a quota in a broker group.

    The caller must already have needed Get on the cluster. A denial then means that the broker has
    no quotas, and requires more for a request that it does not know.
    """
    accept = (Code.SUCCESS, Code.REQUEST_CODE_NOT_SUPPORTED, Code.NO_PERMISSION)
    reply = await ask(requester, address, GetQuotas(), accept=accept)
    entries: dict[str, Settings] = {}
    for row in () if reply.code else decode_response(QuotaList, reply.body, address).quotas:
        if row.kind == "user":
            rates = (row.messages_per_second or 0, row.bytes_per_second or 0)
            entry = entries.get(row.name) or _unlimited_quota(row.name)
            entries[row.name] = {
                **entry,
                **dict(zip(_rate_keys(row.direction), rates, strict=True)),
            }
    return entries


async def read_users(requester: Requester, address: str) -> dict[str, Settings]:
    """Return an entry without limits for each user. A broker without a cluster key has no users."""
    accept = (Code.SUCCESS, Code.REQUEST_CODE_NOT_SUPPORTED, Code.SYSTEM_ERROR)
    reply = await ask(requester, address, ListUsers(), accept=accept)
    if reply.code or not reply.body:
        return {}
    users = decode_response(tuple[UserInfo, ...], reply.body, address)
    return {user.username: _unlimited_quota(user.username) for user in users if user.username}


def check_rates(entry: Settings) -> None:
    """**Raises** DefinitionsError if a rate is out of range."""
    for key, rate in entry.items():
        if key != USER.name_key and not 0 <= rate <= RATE_MAX:
            raise DefinitionsError(
                f"user {entry[USER.name_key]!r}: {key} is {rate}; expected 0 (no limit) or more"
            )


def quota_requests(old: Settings, new: Settings) -> Iterator[SetQuota]:
    """Yield a request for each direction in which two entries of a user differ."""
    for direction in DIRECTIONS["user"]:
        messages, size = keys = _rate_keys(direction)
        if any(old[key] != new[key] for key in keys):
            name = new[USER.name_key]
            yield quota_request("user", name, direction, new[messages] or None, new[size] or None)


def _rate_keys(direction: str) -> tuple[str, str]:
    return f"{direction}MessagesPerSecond", f"{direction}BytesPerSecond"


def _unlimited_quota(user: str) -> dict[str, Any]:
    return {**USER.example, USER.name_key: user}
