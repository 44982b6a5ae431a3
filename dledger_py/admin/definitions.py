"""Topics and consumer groups as a file: the definitions of one cluster, for another one or as a
backup.

The file is JSON as `mqadmin exportMetadata` writes it, so definitions move between RocketMQ and
this broker. Topics and groups of the system, retry topics and dead letters are left out: each
broker creates them.
"""

import json
from collections.abc import Mapping
from typing import Any, Final

from attrs import evolve, frozen

from dledger_py.admin.admin import Admin
from dledger_py.admin.asking import decoded, groups_of, side_by_side, speaker_of
from dledger_py.remoting.commands.groups import (
    CreateGroups,
    GetAllGroups,
    GroupConfig,
    GroupConfigs,
    GroupTable,
)
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body, encode_body, plain
from dledger_py.remoting.commands.operations import GetSystemTopics
from dledger_py.remoting.commands.routes import TopicList
from dledger_py.remoting.commands.topics import (
    CreateTopics,
    GetAllTopics,
    TopicConfig,
    TopicConfigs,
    TopicTable,
)
from dledger_py.runtime.progress import SILENT, Progress

EVERY_BROKERS_GROUPS: Final = frozenset(
    {
        *("DEFAULT_PRODUCER", "DEFAULT_CONSUMER", "TOOLS_CONSUMER", "SCHEDULE_CONSUMER"),
        *("FILTERSRV_CONSUMER", "__MONITOR_CONSUMER", "CLIENT_INNER_PRODUCER"),
        *("SELF_TEST_P_GROUP", "SELF_TEST_C_GROUP", "CID_ONS-HTTP-PROXY", "CID_ONSAPI_PERMISSION"),
        *("CID_ONSAPI_OWNER", "CID_ONSAPI_PULL", "CID_RMQ_SYS_TRANS"),
    }
)
"""Every broker has these groups from the start, so files leave them out."""

DERIVED_TOPICS: Final = ("%RETRY%", "%DLQ%")

AT_ONCE: Final = 100
"""Topics or groups per request: a broker creates them together."""


class DefinitionsError(ValueError):
    """Refused: the file holds no definitions; the message says where."""


@frozen(kw_only=True)
class Definitions:
    """The definitions in a file."""

    topics: Mapping[str, TopicConfig]
    groups: Mapping[str, GroupConfig]

    def as_text(self) -> str:
        """JSON, sorted by name."""
        tables = {
            "topicConfigTable": plain(dict(sorted(self.topics.items()))),
            "subscriptionGroupTable": plain(dict(sorted(self.groups.items()))),
        }
        return json.dumps(tables, indent=2, ensure_ascii=False) + "\n"


def from_text(text: str) -> Definitions:
    """**Raises** DefinitionsError."""
    try:
        topics = decode_body(TopicTable, text.encode()).topic_config_table
        groups = decode_body(GroupTable, text.encode()).subscription_group_table
    except MalformedBody as error:
        raise DefinitionsError(_describe_error(text, error)) from error
    if not topics and not groups:
        raise DefinitionsError("neither topicConfigTable nor subscriptionGroupTable has an entry")
    return Definitions(topics=_users_topics(topics), groups=_users_groups(groups))


def _describe_error(text: str, error: MalformedBody) -> str:
    """What is wrong with a file, for its author."""
    expected = "JSON as dledger export writes it is expected"
    if not text.strip():
        return f"it is empty; {expected}"
    try:
        content = json.loads(text)
    except json.JSONDecodeError as invalid:
        return f"line {invalid.lineno}, column {invalid.colno}: {invalid.msg}; {expected}"
    except RecursionError:
        return f"it is nested too deeply; {expected}"
    if not isinstance(content, dict):
        return f"it holds no object; {expected}"
    return (
        str(error).removeprefix(f"{TopicTable.__name__}.").removeprefix(f"{GroupTable.__name__}.")
    )


async def of_cluster(
    admin: Admin, cluster: str | None = None, progress: Progress = SILENT
) -> Definitions:
    """The topics and groups that users created in a cluster. If broker groups differ in the number
    of queues of a topic, the largest number counts."""
    brokers = groups_of(await admin.cluster_info(), cluster or await admin.only_cluster())
    addresses = [speaker_of(each) for each in brokers]
    progress.begin("reading", 2 * len(addresses), "tables")

    async def ask(address: str) -> tuple[TopicTable, GroupTable, TopicList]:
        topics = await admin.ask(address, GetAllTopics())
        progress.advance(1)
        groups = await admin.ask(address, GetAllGroups())
        progress.advance(1)
        system = await admin.ask(address, GetSystemTopics())
        return (
            decoded(TopicTable, topics.body, address),
            decoded(GroupTable, groups.body, address),
            decoded(TopicList, system.body, address),
        )

    found_topics: dict[str, TopicConfig] = {}
    found_groups: dict[str, GroupConfig] = {}
    for topics, groups, system in await side_by_side(addresses, ask):
        found_groups |= groups.subscription_group_table
        for name, topic in topics.topic_config_table.items():
            if name in system.topic_list:
                continue
            known = found_topics.get(name, topic)
            found_topics[name] = evolve(
                topic,
                read_queue_nums=max(topic.read_queue_nums, known.read_queue_nums),
                write_queue_nums=max(topic.write_queue_nums, known.write_queue_nums),
            )
    return Definitions(topics=_users_topics(found_topics), groups=_users_groups(found_groups))


async def apply(
    admin: Admin, wanted: Definitions, cluster: str | None = None, progress: Progress = SILENT
) -> None:
    """Create these topics and groups on every broker group of a cluster, or change their settings;
    others stay as they are.

    **Raises** ResponseError: some of the definitions may be applied already.
    """
    masters = await admin.masters(cluster, None)
    total = len(masters) * (len(wanted.topics) + len(wanted.groups))
    progress.begin("importing", total, "definitions")
    for address in masters:
        own = decoded(TopicList, (await admin.ask(address, GetSystemTopics())).body, address)
        topics = [
            _as_change(each)
            for each in wanted.topics.values()
            if each.topic_name not in own.topic_list
        ]
        for at in range(0, len(topics), AT_ONCE):
            part = TopicConfigs(topic_config_list=tuple(topics[at : at + AT_ONCE]))
            await admin.ask(address, CreateTopics(), encode_body(part))
            progress.advance(len(part.topic_config_list))
        groups = list(wanted.groups.values())
        for at in range(0, len(groups), AT_ONCE):
            some = GroupConfigs(group_config_list=tuple(groups[at : at + AT_ONCE]))
            await admin.ask(address, CreateGroups(), encode_body(some))
            progress.advance(len(some.group_config_list))


def changes(wanted: Definitions, there: Definitions) -> list[tuple[str, str, str]]:
    """(topic or group, name, new or changed) for each change that `apply` would make."""
    tables: tuple[tuple[str, Mapping[str, Any], Mapping[str, Any]], ...] = (
        ("topic", wanted.topics, there.topics),
        ("group", wanted.groups, there.groups),
    )
    return [
        (kind, name, "changed" if name in known else "new")
        for kind, table, known in tables
        for name, config in sorted(table.items())
        if known.get(name) != config
    ]


def _as_change(topic: TopicConfig) -> TopicConfig:
    """A request that makes a topic has its attributes as changes: `+key`."""
    named = {f"+{key.lstrip('+')}": value for key, value in topic.attributes.items()}
    return evolve(topic, attributes=named)


def _users_topics(topics: Mapping[str, TopicConfig]) -> dict[str, TopicConfig]:
    return {name: each for name, each in topics.items() if not name.startswith(DERIVED_TOPICS)}


def _users_groups(groups: Mapping[str, GroupConfig]) -> dict[str, GroupConfig]:
    return {name: each for name, each in groups.items() if name not in EVERY_BROKERS_GROUPS}
