"""Parses a file of topic and consumer group definitions, and rejects anything ambiguous.

This module does no I/O. The protocol's parser (`json_bodies`) ignores unknown keys and treats
unrecognised strings as `false`, as a server has to. In a hand-edited file, the same leniency would
hide mistakes.

Source: `TopicConfig.java`, `SubscriptionGroupConfig.java` and `ExportMetadataCommand.java` in
RocketMQ 4.9 to 5.5.
"""

import difflib
import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from typing import Any, Final

from attrs import define, field, frozen

from dledger_py.admin.definitions.units import any_count, any_size, parse_attribute
from dledger_py.readers.json_text import SHOWN_MAX, InvalidJson, JsonObject, parse_json
from dledger_py.remoting.commands.groups import GroupConfig
from dledger_py.remoting.commands.json_bodies import plain
from dledger_py.remoting.commands.topics import TopicConfig
from dledger_py.values.durations import parse_duration
from dledger_py.values.json_output import json_text

Settings = Mapping[str, Any]
"""The settings of a topic or a consumer group, keyed by their JSON names."""

FILE_BYTES_MAX: Final = 128 << 20
"""The maximum file size.

An export is about 60 MB if a broker group has the maximum number of topics and consumer groups.
"""

PROBLEMS_MAX: Final = 20
"""The maximum number of problems to list, so that the error message fits on a screen."""

_FORMAT_HINT: Final = "expected JSON in the format that dledger export writes"

_COMMENT_KEY: Final = re.compile(r"//|#|\$|_*comment", re.IGNORECASE)
"""Matches keys that are commonly used as comments, because JSON has no comment syntax."""

_BLOCKS_KEY: Final = "forbiddenTable"
"""RocketMQ's table of the topics that each consumer group may not read."""

_IGNORED_KEYS: Final = ("dataVersion", "mappingDataVersion", "rocketmqVersion", "exportTime")
_UNSUPPORTED_KEYS: Final = (
    *("topicQueueMappingDetailMap", "topicQueueMappingInfoMap"),
    *("subscriptionDataSet", "topicMessageType", "mappingDetail"),
)
"""Keys in RocketMQ's exports that belong to unsupported features."""

_RETRY_POLICY: Final = {
    "type": "",
    "customizedRetryPolicy": {"next": []},
    "exponentialRetryPolicy": {"initial": 0, "max": 0, "multiplier": 0},
}

_PARSERS: Final[Mapping[str, Callable[[str], int]]] = {
    **dict.fromkeys(("sendBytesPerSecond", "receiveBytesPerSecond"), any_size),
    **dict.fromkeys(("next", "initial", "max"), partial(parse_duration, unit="ms")),
    "consumeTimeoutMinute": partial(parse_duration, unit="m"),
}
"""The parsers of the integers that are not counts."""

MISSING_KEY: Final = "missingBrokerGroups"
"""The key that marks an incomplete export."""


class DefinitionsError(ValueError):
    """Raised when the file is invalid or ambiguous. No part of the file is used."""


@frozen(kw_only=True)
class DefinitionKind:
    """A kind of definition, which is a topic, a consumer group or a user's quotas."""

    noun: str
    table_key: str
    name_key: str
    example: Settings
    """Example settings that contain every key, each with a value of the correct type."""


TOPIC: Final = DefinitionKind(
    noun="topic",
    table_key="topicConfigTable",
    name_key="topicName",
    example=plain(TopicConfig(topic_name="")),
)
GROUP: Final = DefinitionKind(
    noun="group",
    table_key="subscriptionGroupTable",
    name_key="groupName",
    example=plain(GroupConfig(group_name="")) | {"groupRetryPolicy": _RETRY_POLICY},
)
USER: Final = DefinitionKind(
    noun="user",
    table_key="userQuotaTable",
    name_key="username",
    example={
        "username": "",
        "sendMessagesPerSecond": 0,
        "sendBytesPerSecond": 0,
        "receiveMessagesPerSecond": 0,
        "receiveBytesPerSecond": 0,
    },
)


@frozen(kw_only=True)
class Definitions:
    """Topics, consumer groups and users' quotas, keyed by name.

    Definitions that were read from a file contain only the settings that appear in the file.
    """

    topics: Mapping[str, Settings]
    groups: Mapping[str, Settings]
    users: Mapping[str, Settings] = field(factory=dict)
    notes: tuple[str, ...] = ()
    """Notes about the parts of the file that are not imported."""
    missing_groups: tuple[str, ...] = ()
    """The broker groups whose definitions an export lacks."""

    def as_text(self) -> str:
        """Return the definitions as JSON, sorted by name."""
        tables: dict[str, object] = {
            TOPIC.table_key: dict(sorted(self.topics.items())),
            GROUP.table_key: dict(sorted(self.groups.items())),
        }
        if self.users:
            tables[USER.table_key] = dict(sorted(self.users.items()))
        if self.missing_groups:
            tables = {MISSING_KEY: self.missing_groups, **tables}
        return json_text(tables, indent=2) + "\n"


def from_text(text: str) -> Definitions:
    """Parse the contents of a definitions file.

    **Raises** DefinitionsError if there are problems. The error lists them with line numbers.
    """
    if not text.strip():
        raise DefinitionsError(f"the file is empty; {_FORMAT_HINT}")
    try:
        document = parse_json(text, parse_float=str)  # As a float, 5.000 would become 5.
    except InvalidJson as error:
        raise DefinitionsError(str(error)) from error
    if not isinstance(document, JsonObject):
        raise DefinitionsError(f"the file does not contain a JSON object; {_FORMAT_HINT}")
    if MISSING_KEY in document:
        raise DefinitionsError(
            f"this export is incomplete, because the broker groups in {MISSING_KEY} were "
            "unavailable; to import it anyway, remove that key"
        )
    return _Reader().read(document)


@define
class _Reader:
    """Reads one document, and collects its problems and notes."""

    _problems: list[tuple[int, str]] = field(factory=list)
    _notes: dict[str, str] = field(factory=dict)

    def read(self, document: JsonObject) -> Definitions:
        kinds = {kind.table_key: kind for kind in (TOPIC, GROUP, USER)}
        keys = list(self._known_keys(document, {**kinds, _BLOCKS_KEY: {}}, "the file"))
        tables = {
            key: self._table(kinds[key], document[key], document.lines[key])
            for key in keys
            if key in kinds
        }
        if _BLOCKS_KEY in keys:
            groups = tables.get(GROUP.table_key, {})
            self._check_blocks(document[_BLOCKS_KEY], document.lines[_BLOCKS_KEY], groups)
        if self._problems:
            messages = [f"line {line}: {text}" for line, text in sorted(self._problems)]
            if len(messages) > PROBLEMS_MAX:
                messages[PROBLEMS_MAX:] = [f"and {len(messages) - PROBLEMS_MAX} more problems"]
            raise DefinitionsError("\n".join(messages))
        if not any(tables.values()):
            raise DefinitionsError(
                f"the file defines no topics or groups; add an entry to {TOPIC.table_key} or "
                f"{GROUP.table_key}"
            )
        return Definitions(
            topics=tables.get(TOPIC.table_key, {}),
            groups=tables.get(GROUP.table_key, {}),
            users=tables.get(USER.table_key, {}),
            notes=tuple(self._notes.values()),
        )

    def _check_blocks(self, table: Any, line: int, groups: Mapping[str, Settings]) -> None:
        """Reject a block on reading a topic, unless the file disables the whole consumer group."""
        if not isinstance(table, JsonObject):
            self._wrong_type(line, _BLOCKS_KEY, table, "an object with one key per group")
            return
        for name, topics in table.items():
            is_blocked = any(topics.values()) if isinstance(topics, JsonObject) else bool(topics)
            if is_blocked and groups.get(name, {}).get("consumeEnable", True):
                problem = (
                    f"group {name[:SHOWN_MAX]!r} is forbidden to read certain topics, and such a "
                    "block cannot be imported; set the group's consumeEnable to false, or deny "
                    f"that access with a policy and remove the group from {_BLOCKS_KEY}"
                )
                self._problems.append((table.lines[name], problem))

    def _table(self, kind: DefinitionKind, table: Any, line: int) -> dict[str, Settings]:
        if not isinstance(table, JsonObject):
            self._wrong_type(line, kind.table_key, table, f"an object with one key per {kind.noun}")
            return {}
        entries: dict[str, Settings] = {}
        for name, entry in table.items():
            if _COMMENT_KEY.match(name) and isinstance(entry, str | list):
                continue
            subject = f"{kind.noun} {name[:SHOWN_MAX]!r}"
            settings = self._value(entry, kind.example, table.lines[name], subject) or {}
            if (declared_name := settings.setdefault(kind.name_key, name)) != name:
                problem = (
                    f"{subject} has a different {kind.name_key}, {declared_name[:SHOWN_MAX]!r}; "
                    f"use the same name in both places, or remove {kind.name_key}"
                )
                self._problems.append((entry.lines[kind.name_key], problem))
            entries[name] = settings
        return entries

    def _value(self, value: Any, example: Any, line: int, subject: str, key: str = "") -> Any:
        """Convert *value* to the type of *example*, or return None if that is not possible.

        As in RocketMQ, numbers and booleans may be quoted. The *key* determines a number's unit.
        """
        try:
            return self._convert(value, example, line, subject, key)
        except ValueError as error:
            self._problems.append((line, f"{subject}: {error}"))
            return None

    def _convert(self, value: Any, example: Any, line: int, subject: str, key: str) -> Any:
        literal = str(value).lower() if isinstance(value, str | int | float) else ""
        match example:
            case bool():
                if literal in ("true", "false"):
                    return literal == "true"
                expected = "true or false"
            case int():
                if type(value) in (int, str):
                    return _PARSERS.get(key, any_count)(value)
                expected = "an integer"
            case str():
                if type(value) is int or (isinstance(value, str) and value.isprintable()):
                    return str(value)
                expected = "printable text in quotes"
            case None:  # An attribute.
                if type(value) in (int, str):
                    return parse_attribute(key.lstrip("+"), str(value))
                expected = "text in quotes"
            case list():
                if isinstance(value, list):
                    return [self._value(item, 0, line, subject, key) for item in value]
                expected = "a list of integers"
            case _:
                if isinstance(value, JsonObject):
                    return self._object(value, example, subject)
                expected = "an object"
        self._wrong_type(line, subject, value, expected)
        return None

    def _object(self, json_object: JsonObject, example: Settings, subject: str) -> dict[str, Any]:
        """Parse an object.

        If the example is empty, any key is accepted. This is the case for attributes, because the
        broker validates their keys.
        """
        example = example or dict.fromkeys(json_object)
        members = {
            key: self._value(
                json_object[key], example[key], json_object.lines[key], f"{subject}: {key}", key
            )
            for key in self._known_keys(json_object, example, subject)
        }
        return {key: value for key, value in members.items() if value is not None}

    def _known_keys(
        self, json_object: JsonObject, valid_keys: Settings, subject: str
    ) -> Iterator[str]:
        """Yield the known keys that have a value.

        A null value is treated as a missing key. In place of a number it is a mistake, because
        no export has one there, so the key is yielded and its value is rejected.
        """
        for key, value in json_object.items():
            line = json_object.lines[key]
            if key in valid_keys:
                if value is not None or type(valid_keys[key]) is int:
                    yield key
            elif key in _UNSUPPORTED_KEYS:
                if value:
                    note = f"line {line}: {key} is ignored, because this broker does not use it"
                    self._notes.setdefault(key, note)
            elif key not in _IGNORED_KEYS and not _COMMENT_KEY.match(key):
                suggestion = _suggest_key(key, valid_keys)
                problem = f"{subject} has the unknown key {key[:SHOWN_MAX]!r}; {suggestion}"
                self._problems.append((line, problem))

    def _wrong_type(self, line: int, subject: str, value: Any, expected: str) -> None:
        containers: dict[type, str] = {list: "a list", JsonObject: "an object"}
        description = containers.get(type(value)) or json.dumps(value)
        self._problems.append(
            (line, f"{subject} is {description[:SHOWN_MAX]}; expected {expected}")
        )


def _suggest_key(key: str, valid_keys: Collection[str]) -> str:
    by_lowercase = {name.lower(): name for name in valid_keys}
    close_matches = difflib.get_close_matches(
        key[:SHOWN_MAX].lower(), by_lowercase, n=1, cutoff=0.7
    )
    return (
        f"did you mean {by_lowercase[close_matches[0]]!r}?"
        if close_matches
        else f"the valid keys are {', '.join(valid_keys)}"
    )
