"""Reads the tables of topics, consumer groups and offsets in each of Apache's storage layouts.

A broker that was switched to another layout leaves the files of the old one behind, and the store
does not record which one is current. Operators normally switch from JSON to RocksDB, so the first
layout in `LAYOUTS` is used. If another one was changed more recently, the operator has to choose.

**Source**: RocketMQ's `BrokerController.java` and the packages `broker.config.v1` and `v2`.
"""

import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from attrs import define, field, frozen

from dledger_py.migration.errors import MigrationRefused, UnreadableStore
from dledger_py.migration.metadata.apache_json import backup_path, read_config
from dledger_py.migration.metadata.directories import list_directory
from dledger_py.migration.metadata.rocksdb import Database, is_database, open_database
from dledger_py.remoting.commands import json_bodies
from dledger_py.remoting.commands.groups import GroupConfig
from dledger_py.remoting.commands.topics import DataVersion, TopicConfig

COPY_DURATION_MAX_S: Final = 10
"""Modification times that differ by less than this are treated as equal, because a copy of the
`config` directory may have set them.
"""

_V2_OFFSETS: Final = 1
_V2_TOPICS: Final = 3
_V2_GROUPS: Final = 4
_V2_VERSION_RECORD: Final = 1
_V2_DATA_RECORD: Final = 2
_V2_JSON_VALUE: Final = b"\x01"


@frozen(kw_only=True)
class Layout:
    """One way in which a broker can store its tables."""

    setting: str
    """The line of `broker.conf` that selects this layout."""
    names: tuple[str, ...]
    """The files or databases in `config` for topics, consumer groups and offsets."""


LAYOUTS: Final[Mapping[str, Layout]] = {
    "rocksdb-v2": Layout(setting="configManagerVersion=v2", names=("rdb",)),
    "rocksdb-single": Layout(setting="useSingleRocksDBForAllConfigs=true", names=("metadata",)),
    "rocksdb": Layout(
        setting="storeType=defaultRocksDB",
        names=("topics", "subscriptionGroups", "consumerOffsets"),
    ),
    "json-lmq": Layout(
        setting="enableLmq=true",
        names=("topics.json", "subscriptionGroup.json", "lmqConsumerOffset.json"),
    ),
    "json": Layout(
        setting="the default settings",
        names=("topics.json", "subscriptionGroup.json", "consumerOffset.json"),
    ),
}
"""The layouts by name. If a setting of an earlier layout is present, it overrides later ones."""


@define(kw_only=True)
class ApacheTables:
    """The tables as Apache stores them, before any conversion."""

    topics: dict[str, TopicConfig] = field(factory=dict)
    groups: dict[str, GroupConfig] = field(factory=dict)
    forbidden: dict[str, Mapping[str, int]] = field(factory=dict)
    """The permission bits that are withheld, keyed by consumer group and topic."""
    offsets: dict[tuple[str, str, int], int] = field(factory=dict)
    changed_ms: int = 0
    """The time of the latest change according to the tables' versions, or 0 if it is unknown."""
    may_lack_definitions: bool = False
    """Whether topics and consumer groups that were in use may be missing from the tables."""
    notes: list[str] = field(factory=list)


def read_tables(config: Path, layout: str | None = None) -> ApacheTables:
    """Read the tables in the `config` directory, from the given layout or the current one.

    **Raises** MigrationRefused if there are no tables, or if the current layout is unclear.
    """
    present = [name for name in LAYOUTS if _is_present(config, name)]
    if not present:
        raise UnreadableStore(
            config,
            "found neither topics.json nor a RocksDB database with topics; check that "
            f"{config.parent} is the broker's storePathRootDir",
        )
    if layout is not None:
        if layout not in present:
            raise MigrationRefused(
                f"{config} has no metadata in the format {layout!r} (found {', '.join(present)})"
            )
        return _read_layout(config, layout)
    preferred, *others = present
    tables = _read_layout(config, preferred)
    for other in others:
        if _is_newer(config, other, preferred, tables.changed_ms):
            choices = " or ".join(f"{name} ({LAYOUTS[name].setting})" for name in present)
            raise MigrationRefused(
                f"{config} contains metadata in several formats, and it is unclear which one the "
                f"broker used last; check its broker.conf, and set --metadata-format to {choices}"
            )
        tables.notes.append(
            f"The metadata is read in the format {preferred} ({LAYOUTS[preferred].setting}). The "
            f"older metadata in the format {other} is ignored."
        )
    return tables


def _is_present(config: Path, layout: str) -> bool:
    paths = [config / name for name in LAYOUTS[layout].names]
    if layout.startswith("rocksdb"):
        return any(map(is_database, paths))
    # The two JSON layouts differ only in the file for offsets.
    if layout == "json-lmq" or _is_present(config, "json-lmq"):
        paths = paths[-1:]
    return any(path.exists() or backup_path(path).exists() for path in paths)


def _is_newer(config: Path, other: str, preferred: str, preferred_changed_ms: int) -> bool:
    """Check whether the other layout's files or versions suggest that it was in use later."""
    if _modified_s(config, other) > _modified_s(config, preferred) + COPY_DURATION_MAX_S:
        return True
    try:
        return _read_layout(config, other).changed_ms > preferred_changed_ms
    except UnreadableStore:
        return True


def _modified_s(config: Path, layout: str) -> float:
    paths = [config / name for name in LAYOUTS[layout].names]
    files = (file for path in paths for file in (path, backup_path(path), *list_directory(path)))
    return max((file.stat().st_mtime for file in files if file.is_file()), default=0)


def _read_layout(config: Path, layout: str) -> ApacheTables:
    readers: dict[str, Callable[..., None]] = {
        "rocksdb-v2": _read_v2,
        "rocksdb-single": _read_single_database,
        "rocksdb": _read_separate_databases,
    }
    tables = ApacheTables()
    readers.get(layout, _read_json)(tables, *(config / name for name in LAYOUTS[layout].names))
    return tables


# --- JSON files ----------------------------------------------------------------------------------


def _read_json(tables: ApacheTables, topics: Path, groups: Path, offsets: Path) -> None:
    topic_file = read_config(topics, tables.notes)
    tables.may_lack_definitions = topic_file is None or bool(tables.notes)  # The backup was used.
    with _json_file(tables, topics, topic_file, "topicConfigTable") as document:
        for name, entry in _members(document, "topicConfigTable"):
            _add_topic(tables, name, entry)
    group_file = read_config(groups, tables.notes)
    with _json_file(tables, groups, group_file, "subscriptionGroupTable") as document:
        for name, entry in _members(document, "subscriptionGroupTable"):
            _add_group(tables, name, entry)
        for name, entry in _members(document, "forbiddenTable"):
            _add_forbidden(tables, name, entry)
    offset_file = read_config(offsets, tables.notes)
    if offset_file is None and tables.groups and not offsets.exists():
        tables.notes.append(f"{offsets} is missing, so no consumer offsets are imported.")
    with _json_file(tables, offsets, offset_file, "offsetTable") as document:
        for key, entry in _members(document, "offsetTable"):
            _add_offsets(tables, key, entry)
        for key, offset in _members(document, "lmqOffsetTable"):
            _add_offsets(tables, key, {"0": offset})


@contextmanager
def _json_file(
    tables: ApacheTables, path: Path, document: dict[str, Any] | None, required_key: str
) -> Iterator[dict[str, Any]]:
    """Yield a file's contents, and report the block's decoding errors with the file's name."""
    if document is not None and required_key not in document:
        raise UnreadableStore(path, f"unknown format: the file has no {required_key}")
    try:
        yield document or {}
        _add_version(tables, (document or {}).get("dataVersion") or {})
    except json_bodies.MalformedBody as error:
        raise UnreadableStore(path, str(error)) from error


def _members(document: dict[str, Any], table_key: str) -> Iterator[tuple[str, Any]]:
    table = document.get(table_key) or {}
    if not isinstance(table, dict):
        raise json_bodies.MalformedBody(f"{table_key} must be an object")
    return ((name, entry) for name, entry in table.items() if entry is not None)


# --- RocksDB, version 1 --------------------------------------------------------------------------


def _read_separate_databases(tables: ApacheTables, *paths: Path) -> None:
    with ExitStack() as stack:
        databases = [stack.enter_context(open_database(path)) for path in paths]
        _read_v1(tables, [(database, "default", "kvDataVersion") for database in databases])


def _read_single_database(tables: ApacheTables, path: Path) -> None:
    with open_database(path) as database:
        families = ("topic", "subscriptionGroup", "consumerOffset")
        _read_v1(tables, [(database, family, f"{family}Version") for family in families])


def _read_v1(tables: ApacheTables, sources: list[tuple[Database, str, str]]) -> None:
    """Read three tables, each given as its database, column family and version column family."""
    adders = (_add_topic, _add_group, _add_wrapped_offsets)
    for add, (database, family, version_family) in zip(adders, sources, strict=True):
        for key, value in database.items(family):
            with _decoding(database, key):
                add(tables, key.decode(), json_bodies.parse(value))
        for key, value in database.items(version_family):
            with _decoding(database, key):
                _add_version(tables, json_bodies.parse(value))
    group_database = sources[1][0]
    for key, value in group_database.items("forbidden"):
        with _decoding(group_database, key):
            _add_forbidden(tables, key.decode(), json_bodies.parse(value) or {})


def _add_wrapped_offsets(tables: ApacheTables, key: str, entry: Any) -> None:
    wrapper = _decode(dict[str, Any], key, entry)
    _add_offsets(tables, key, wrapper.get("offsetTable", {}))


@contextmanager
def _decoding(database: Database, key: bytes) -> Iterator[None]:
    try:
        yield
    except (json_bodies.MalformedBody, ValueError, struct.error) as error:
        reason = f"the record with the key {key[:300]!r} has an unknown format: {error}"
        raise UnreadableStore(database.path, reason) from error


# --- RocksDB, version 2 --------------------------------------------------------------------------


def _read_v2(tables: ApacheTables, path: Path) -> None:
    tables.may_lack_definitions = True  # This layout omits whatever was created automatically.
    with open_database(path) as database:
        for table, add in ((_V2_TOPICS, _add_topic), (_V2_GROUPS, _add_group)):
            for key, value in _v2_records(database, table, _V2_DATA_RECORD):
                with _decoding(database, key):
                    if not value.startswith(_V2_JSON_VALUE):
                        raise ValueError("the value is not JSON")
                    add(tables, _split_name(key)[0], json_bodies.parse(value[1:]))
        for key, value in _v2_records(database, _V2_OFFSETS, _V2_DATA_RECORD):
            with _decoding(database, key):
                group, rest = _split_name(key)
                topic, rest = _split_name(rest)
                queue_id, offset = struct.unpack(">iq", rest + value)
                tables.offsets[group, topic, queue_id] = offset
        for table in (_V2_TOPICS, _V2_GROUPS, _V2_OFFSETS):
            for key, value in _v2_records(database, table, _V2_VERSION_RECORD):
                with _decoding(database, key):
                    _state_version, changed_ms, _counter = struct.unpack(">qqq", value)
                    tables.changed_ms = max(tables.changed_ms, changed_ms)


def _v2_records(database: Database, table: int, kind: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield one table's records of one kind, without the prefix of their keys."""
    prefix = struct.pack(">BHB", 1, table, kind)
    return ((key[len(prefix) :], value) for key, value in database.items(prefix=prefix))


def _split_name(data: bytes) -> tuple[str, bytes]:
    """Decode a name that follows its length. Also return the bytes after its separator."""
    (length,) = struct.unpack_from(">H", data)
    return data[2 : 2 + length].decode(), data[3 + length :]


# --- entries -------------------------------------------------------------------------------------


def _add_topic(tables: ApacheTables, name: str, entry: Any) -> None:
    members = _decode(dict[str, Any], name, entry)
    tables.topics[name] = _decode(TopicConfig, name, members | {"topicName": name}, entry)


def _add_group(tables: ApacheTables, name: str, entry: Any) -> None:
    members = _decode(dict[str, Any], name, entry)
    tables.groups[name] = _decode(GroupConfig, name, members | {"groupName": name}, entry)


def _add_forbidden(tables: ApacheTables, group: str, entry: Any) -> None:
    tables.forbidden[group] = _decode(dict[str, int], group, entry)


def _add_offsets(tables: ApacheTables, key: str, entry: Any) -> None:
    topic, _, group = key.partition("@")
    for queue_id, offset in _decode(dict[int, int], key, entry).items():
        tables.offsets[group, topic, queue_id] = offset


def _add_version(tables: ApacheTables, entry: Any) -> None:
    version = _decode(DataVersion, "dataVersion", entry)
    if version.counter:  # Until the first change, the timestamp is the broker's start time.
        tables.changed_ms = max(tables.changed_ms, version.timestamp)


def _decode[T](kind: type[T], name: str, entry: Any, original: Any = None) -> T:
    """Decode an entry. An error names the entry, and its line if `original` came from a file."""
    try:
        return json_bodies.decode_parsed(kind, entry)
    except json_bodies.MalformedBody as error:
        lines = getattr(original or entry, "lines", None)
        location = f"line {min(lines.values())}: " if lines else ""
        raise json_bodies.MalformedBody(f"{location}entry {name[:300]!r}: {error}") from error
