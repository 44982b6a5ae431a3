"""Reads the JSON files in the `config` directory of Apache's store.

A broker keeps the previous version of each file as `<name>.bak`. As in RocketMQ, the backup
replaces a file that a crash has left missing, empty or truncated. Any other invalid file is an
error, because somebody has edited it and the backup would undo that change.

**Source**: RocketMQ's `ConfigManager.java`.
"""

import re
from pathlib import Path
from typing import Any, Final

from dledger_py.migration.errors import UnreadableStore
from dledger_py.readers.json_text import InvalidJson, parse_json
from dledger_py.readers.text_files import NotText, decode_text

_REFERENCE_STEP: Final = re.compile(r"\.((?:\\.|[^.\[\\])+)|\['([^']*)'\]|\[(\d+)\]")
"""Matches one step of a path such as `$.table.my\\-topic['attributes'][0]`."""


def read_config(path: Path, notes: list[str] | None = None) -> dict[str, Any] | None:
    """Read a JSON file or its backup. Return None if neither exists or both are empty.

    Keys are always strings. If the file is empty or the backup is used, a sentence is appended to
    `notes`.

    **Raises** UnreadableStore if the file is damaged and the backup cannot replace it.
    """
    backup = backup_path(path)
    data, backup_data = _read_bytes(path), _read_bytes(backup)
    problem = "is missing or empty"
    if data.strip():
        try:
            return _parse(path, data)
        except UnreadableStore:
            if not (_is_incomplete(data) and backup_data.strip()):
                raise
            problem = "is incomplete"
    if not backup_data.strip():
        if notes is not None and path.exists():
            notes.append(f"{path} is empty and has no backup, so its contents are lost.")
        return None
    document = _parse(backup, backup_data)
    if notes is not None:
        notes.append(
            f"{path} {problem}, so its previous version, {backup.name}, is used. The most recent "
            "change to that file may be missing."
        )
    return document


def backup_path(path: Path) -> Path:
    """Return the path of a file's previous version."""
    return path.with_name(f"{path.name}.bak")


def _read_bytes(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""
    except OSError as error:
        raise UnreadableStore(path, f"cannot read the file ({error.strerror})") from error


def _is_incomplete(data: bytes) -> bool:
    """Check whether an invalid file looks like the result of an interrupted write."""
    return data.count(b"{") > data.count(b"}") or not data.strip(b"\0")


def _parse(path: Path, data: bytes) -> dict[str, Any]:
    try:
        text = decode_text(data)
        document = parse_json(text)
        if not isinstance(document, dict):
            raise InvalidJson("line 1: the file does not contain a JSON object")
        if '"$ref"' in text:
            _resolve_references(document, document)
    except (NotText, InvalidJson) as error:
        raise UnreadableStore(path, str(error)) from error
    return document


def _resolve_references(container: Any, document: dict[str, Any]) -> None:
    """Replace each `{"$ref": path}`, which fastjson writes for an object that occurs twice."""
    for key, value in container.items() if isinstance(container, dict) else enumerate(container):
        if isinstance(value, dict) and value.keys() == {"$ref"}:
            container[key] = _follow(str(value["$ref"]), document)
        elif isinstance(value, dict | list):
            _resolve_references(value, document)


def _follow(reference: str, document: dict[str, Any]) -> Any:
    target: Any = document
    try:
        for name, quoted_name, index in _REFERENCE_STEP.findall(reference):
            target = target[int(index) if index else quoted_name or name.replace("\\", "")]
    except LookupError, TypeError:
        target = document
    if target is document:
        raise InvalidJson(f"the reference {reference[:200]!r} does not point to a value")
    return target
