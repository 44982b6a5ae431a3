"""Reads a file of topics and consumer groups, and refuses whatever it would have to guess. Pure.

The protocol's reader (`json_bodies`) ignores unknown keys and takes any text for `false`, as a
server has to. In a file that a person has edited, the same leniency would hide mistakes.

Source: `TopicConfig.java`, `SubscriptionGroupConfig.java` and `ExportMetadataCommand.java` of
RocketMQ 4.9 to 5.5.
"""

import difflib
import json
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final

from attrs import define, field, frozen

from dledger_py.remoting.commands.groups import GroupConfig
from dledger_py.remoting.commands.json_bodies import plain
from dledger_py.remoting.commands.topics import TopicConfig
from dledger_py.runtime.json_text import SHOWN_MAX, InvalidJson, JsonObject, parse_json

Settings = Mapping[str, Any]
"""The settings of a topic or a group, under their keys in JSON."""

FILE_BYTES_MAX: Final = 128 << 20
"""An export of the most topics and groups that a broker group can have takes about 60 MB."""

PROBLEMS_MAX: Final = 20
"""Problems that one error lists: more would not fit on a screen."""

_EXPECTED: Final = "JSON as dledger export writes it is expected"

_COMMENT_KEY: Final = re.compile(r"//|#|\$|_*comment", re.IGNORECASE)
"""How people write comments where JSON has to stay valid."""

_WITHOUT_MEANING: Final = ("dataVersion", "mappingDataVersion", "rocketmqVersion", "exportTime")
_NOT_IMPORTED: Final = (
    *("forbiddenTable", "topicQueueMappingDetailMap", "topicQueueMappingInfoMap"),
    *("subscriptionDataSet", "topicMessageType", "mappingDetail"),
)
"""Keys that RocketMQ writes for things that this broker does not have."""

_RETRY_POLICY: Final = {
    "type": "",
    "customizedRetryPolicy": {"next": []},
    "exponentialRetryPolicy": {"initial": 0, "max": 0, "multiplier": 0},
}


class DefinitionsError(ValueError):
    """Refused: the file cannot be read with certainty, so none of it is used."""


@frozen(kw_only=True)
class DefinitionKind:
    """Topics or groups."""

    noun: str
    table_key: str
    name_key: str
    example: Settings
    """Has every key, with a value of the right type."""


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


@frozen(kw_only=True)
class Definitions:
    """Topics and groups by name. Those of a file have only the settings that the file gives."""

    topics: Mapping[str, Settings]
    groups: Mapping[str, Settings]
    notes: tuple[str, ...] = ()
    """What the file has that is not imported."""

    def as_text(self) -> str:
        """JSON, sorted by name."""
        tables = {
            TOPIC.table_key: dict(sorted(self.topics.items())),
            GROUP.table_key: dict(sorted(self.groups.items())),
        }
        return json.dumps(tables, indent=2, ensure_ascii=False) + "\n"


def from_text(text: str) -> Definitions:
    """**Raises** DefinitionsError, which lists the problems with their lines."""
    if not text.strip():
        raise DefinitionsError(f"it is empty; {_EXPECTED}")
    try:
        document = parse_json(text)
    except InvalidJson as error:
        raise DefinitionsError(str(error)) from error
    if not isinstance(document, JsonObject):
        raise DefinitionsError(f"it holds no object; {_EXPECTED}")
    return _Reader().read(document)


@define
class _Reader:
    """Reads one document, and collects its problems and notes."""

    _problems: list[tuple[int, str]] = field(factory=list)
    _notes: dict[str, str] = field(factory=dict)

    def read(self, document: JsonObject) -> Definitions:
        kinds = {kind.table_key: kind for kind in (TOPIC, GROUP)}
        tables = {
            key: self._table(kinds[key], document[key], document.lines[key])
            for key in self._known_keys(document, kinds, "the file")
        }
        if self._problems:
            listed = [f"line {line}: {text}" for line, text in sorted(self._problems)]
            if len(listed) > PROBLEMS_MAX:
                listed[PROBLEMS_MAX:] = [f"and {len(listed) - PROBLEMS_MAX} more problems"]
            raise DefinitionsError("\n".join(listed))
        if not any(tables.values()):
            raise DefinitionsError(f"neither {TOPIC.table_key} nor {GROUP.table_key} has an entry")
        return Definitions(
            topics=tables.get(TOPIC.table_key, {}),
            groups=tables.get(GROUP.table_key, {}),
            notes=tuple(self._notes.values()),
        )

    def _table(self, kind: DefinitionKind, table: Any, line: int) -> dict[str, Settings]:
        if not isinstance(table, JsonObject):
            self._wrong_type(line, kind.table_key, table, f"an object with a key per {kind.noun}")
            return {}
        entries: dict[str, Settings] = {}
        for name, entry in table.items():
            if _COMMENT_KEY.match(name) and isinstance(entry, str | list):
                continue
            subject = f"{kind.noun} {name[:SHOWN_MAX]!r}"
            settings = self._value(entry, kind.example, table.lines[name], subject) or {}
            if (named := settings.setdefault(kind.name_key, name)) != name:
                problem = (
                    f"{subject} has the {kind.name_key} {named[:SHOWN_MAX]!r}; make the two names"
                    f" equal, or remove {kind.name_key}"
                )
                self._problems.append((entry.lines[kind.name_key], problem))
            entries[name] = settings
        return entries

    def _value(self, value: Any, example: Any, line: int, subject: str) -> Any:
        """The value with the type of the example; None if it does not fit. Numbers and truth values
        may be in quotes, as for RocketMQ."""
        spelling = str(value).lower() if isinstance(value, str | int | float) else ""
        match example:
            case bool():
                if spelling in ("true", "false"):
                    return spelling == "true"
                expected = "true or false"
            case int():
                if whole := re.fullmatch(r"([-+]?[0-9]{1,19})(\.0)?", spelling.strip()):
                    return int(whole[1])
                expected = "a whole number"
            case str():
                if type(value) is int or (isinstance(value, str) and value.isprintable()):
                    return str(value)
                expected = "printable text in quotes"
            case list():
                if isinstance(value, list):
                    return [self._value(item, 0, line, subject) for item in value]
                expected = "a list of whole numbers"
            case _:
                if isinstance(value, JsonObject):
                    return self._members(value, example, subject)
                expected = "an object"
        self._wrong_type(line, subject, value, expected)
        return None

    def _members(self, found: JsonObject, example: Settings, subject: str) -> dict[str, Any]:
        """An empty example stands for attributes, whose keys only the broker knows."""
        example = example or dict.fromkeys(found, "")
        members = {
            key: self._value(found[key], example[key], found.lines[key], f"{subject}: {key}")
            for key in self._known_keys(found, example, subject)
        }
        return {key: value for key, value in members.items() if value is not None}

    def _known_keys(self, found: JsonObject, known: Collection[str], subject: str) -> Iterator[str]:
        """The known keys that have a value; null counts as left out."""
        for key, value in found.items():
            line = found.lines[key]
            if key in known:
                if value is not None:
                    yield key
            elif key in _NOT_IMPORTED:
                if value:
                    note = f"line {line}: {key} is not imported, since this broker does not use it"
                    self._notes.setdefault(key, note)
            elif key not in _WITHOUT_MEANING and not _COMMENT_KEY.match(key):
                problem = (
                    f"{subject} has the unknown key {key[:SHOWN_MAX]!r}; {_advice(key, known)}"
                )
                self._problems.append((line, problem))

    def _wrong_type(self, line: int, subject: str, value: Any, expected: str) -> None:
        containers: dict[type, str] = {list: "a list", JsonObject: "an object"}
        shown = containers.get(type(value)) or json.dumps(value)
        self._problems.append((line, f"{subject} is {shown[:SHOWN_MAX]}; {expected} is expected"))


def _advice(key: str, known: Collection[str]) -> str:
    by_spelling = {name.lower(): name for name in known}
    close = difflib.get_close_matches(key[:SHOWN_MAX].lower(), by_spelling, n=1, cutoff=0.7)
    return (
        f"did you mean {by_spelling[close[0]]!r}?" if close else f"it may have {', '.join(known)}"
    )
