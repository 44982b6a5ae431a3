"""Reads settings from the property files of RocketMQ's servers.

Each server lists the keys that map to one of its settings (`KeyMapping`) and the keys that have no
effect (`IgnoredKeys`). It also provides a function that derives the settings that depend on several
keys. Every key in the file either takes effect or is mentioned in a note.

A file is treated as a property file if it contains a RocketMQ key and no TOML-only syntax.
"""

import difflib
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from attrs import Factory, define, frozen

from dledger_py.readers.java_properties import Property, decode_properties, parse_properties

TYPO_RATIO: Final = 0.8
"""The similarity above which an unknown key is treated as a misspelling of a known one."""

IGNORED_TYPO_RATIO: Final = 0.9
"""The same for a key that matches a pattern of ignored keys. It is higher, because real keys can be
similar too: `storePathDLedgerCommitLog` scores 0.84 against `storePathCommitLog`.
"""

UNKNOWN_SHOWN_MAX: Final = 20

_ONLY_TOML: Final = re.compile(r"^\s*(\[|\w+_\w+\s*=)", re.MULTILINE)
"""Matches a section header or a name with an underscore. RocketMQ's files contain neither."""

_VARIABLE: Final = re.compile(r"\$\{([^}]*)\}")


@frozen
class KeyMapping:
    """The mapping from a RocketMQ key to one setting."""

    setting: str
    read: Callable[[str], Any] = str.strip
    """Converts the string to the equivalent TOML value.

    If the string is invalid, this function raises a ValueError that states the expected form.
    """


OWN_KEYS: Final = {name: KeyMapping(name) for name in ("access.mode", "access.key_file")}
"""The settings that a property file may contain under their own names, which RocketMQ ignores."""


@frozen
class IgnoredKeys:
    """A set of RocketMQ keys that have no effect on this server."""

    pattern: str
    reason: str
    """An explanation of what replaces these keys, or of why they are not needed."""

    @property
    def keys(self) -> re.Pattern[str]:
        return re.compile(self.pattern)  # Compiled lazily, because it is rarely needed.


@frozen(kw_only=True)
class FileSetting:
    """One setting read from a property file."""

    key: tuple[str, ...]
    value: Any
    """The value in the form that a TOML parser would return."""
    source: str
    """The original key and its line number in the file."""


@define(kw_only=True)
class Properties:
    """The entries of a property file, used to derive settings that depend on several keys."""

    entries: Mapping[str, Property]
    file_settings: list[FileSetting] = Factory(list)
    notes: list[str] = Factory(list)

    def text(self, key: str, default: str = "") -> str:
        """Return the key's value without surrounding whitespace, or `default` if it is empty."""
        entry = self.entries.get(key)
        return (entry.value.strip() if entry else "") or default

    def read(self, key: str, read: Callable[[str], Any], default: Any) -> Any:
        """Return the key's value converted with `read`, or `default` if it is missing or empty.

        **Raises** ValueError, naming the key and its line, if the value is invalid.
        """
        entry = self.entries.get(key)
        if entry is None or not entry.value.strip():
            return default
        try:
            return read(entry.value)
        except ValueError as error:
            raise ValueError(f"line {entry.line}: {key} = {entry.value!r}: {error}") from error

    def set_value(self, setting: str, value: Any, *keys: str) -> None:
        """Set `setting` to `value`, and record `keys` as its source."""
        key = tuple(setting.split("."))
        source = ", ".join(name for name in keys if name in self.entries) or "RocketMQ's default"
        self.file_settings.append(FileSetting(key=key, value=value, source=source))


@frozen(kw_only=True)
class PropertyFormat:
    """The keys of one kind of RocketMQ property file, which a server accepts instead of TOML."""

    name: str
    """The format's name, as shown in help text and error messages."""
    key_mappings: Mapping[str, KeyMapping]
    combined: Mapping[str, str]
    """Maps each key that `combine` reads to the equivalent TOML setting."""
    combine: Callable[[Properties], None]
    """Derives the settings that depend on several keys. Raises ValueError for invalid values."""
    ignored_keys: Sequence[IgnoredKeys]

    def translate(self, data: bytes, path: Path) -> Properties | None:
        """Convert the file to settings, or return None if it is not a property file.

        **Raises** ValueError if it is a property file but is invalid.
        """
        text = decode_properties(data)
        if _ONLY_TOML.search(text):
            return None
        try:
            entries = parse_properties(text)
        except ValueError:
            if path.suffix.lower() in (".conf", ".properties"):
                raise
            return None
        if not any(self._is_typical(entry.key, text) for entry in entries):
            return None
        for entry in entries:
            entry.check_encoding()
        properties = Properties(entries={entry.key: entry for entry in entries})
        properties.notes += _duplicate_key_notes(entries)
        self._translate(properties)
        return properties

    def hint(self, name: str) -> str:
        """Return a hint that names the TOML equivalent of a RocketMQ key, or an empty string."""
        setting = self.combined.get(name)
        if name in self.key_mappings:
            setting = self.key_mappings[name].setting
        return f"; the equivalent of RocketMQ's {name} is {setting}" if setting else ""

    def _is_typical(self, key: str, text: str) -> bool:
        """Check whether a key shows that `text` is a property file."""
        if "." in key:  # It is one of our own, so the file may equally be TOML.
            return False
        if key in self.key_mappings or key in self.combined:
            return True
        # The patterns also match words of other files, such as a secret file's `authority`, and
        # the notes would then quote that file.
        assignment = rf"(?m)^[ \t]*{re.escape(key)}[ \t]*[=:][ \t]*[^=\s]"
        return bool(self._find_ignored(key) and re.search(assignment, text))

    def _find_ignored(self, key: str) -> IgnoredKeys | None:
        return next((key_set for key_set in self.ignored_keys if key_set.keys.fullmatch(key)), None)

    def _translate(self, properties: Properties) -> None:
        for key, entry in properties.entries.items():
            if key in self.key_mappings or key in self.combined:
                _check_value(entry)
        unknown_keys, reasons = [], dict[str, list[str]]()
        for key in properties.entries:
            if key in self.key_mappings:
                mapping = self.key_mappings[key]
                properties.set_value(mapping.setting, properties.read(key, mapping.read, None), key)
            elif key not in self.combined:
                ignored_keys = self._find_ignored(key)
                if ignored_keys is None:
                    self._reject_typo(properties.entries[key], TYPO_RATIO)
                    unknown_keys.append(key)
                else:
                    if key not in ignored_keys.pattern.split("|"):
                        self._reject_typo(properties.entries[key], IGNORED_TYPO_RATIO)
                    reasons.setdefault(ignored_keys.reason, []).append(key)
        self.combine(properties)
        properties.notes += [f"{', '.join(keys)}: {reason}" for reason, keys in reasons.items()]
        if unknown_keys:
            key_list = ", ".join(unknown_keys[:UNKNOWN_SHOWN_MAX])
            properties.notes.append(
                f"ignoring keys that are not RocketMQ server settings: {key_list}"
            )

    def _reject_typo(self, entry: Property, ratio: float) -> None:
        known_keys = [*self.key_mappings, *self.combined]
        similar_keys = [key for key in known_keys if key.lower() == entry.key.lower()]
        similar_keys += difflib.get_close_matches(entry.key, known_keys, n=1, cutoff=ratio)
        if similar_keys:
            raise ValueError(
                f"line {entry.line}: unknown key {entry.key}; did you mean {similar_keys[0]}?"
            )


def flag(text: str) -> bool:
    """Parse a boolean. This is stricter than Java, which treats anything except `true` as false."""
    if text.strip().lower() not in ("true", "false"):
        raise ValueError("expected true or false")
    return text.strip().lower() == "true"


def number(text: str) -> int:
    """Parse an integer. This is stricter than Java, which ignores a value with trailing text."""
    if not re.fullmatch(r"[+-]?[0-9]{1,18}", text.strip()):
        raise ValueError("expected an integer")
    return int(text)


def path(text: str) -> str:
    """Parse a path, expanding `~` and `${user.home}` to the current user's home directory."""
    text = _VARIABLE.sub(lambda match: "~" if match[1] == "user.home" else match[0], text.strip())
    if not text.isprintable():
        raise ValueError("a backslash escapes the next character; write \\\\ or / instead")
    if _VARIABLE.search(text):
        raise ValueError("the only supported variable is ${user.home}; write the path in full")
    return os.path.expanduser(text)


def words(text: str) -> list[str]:
    """Parse a semicolon-separated list."""
    return [word.strip() for word in text.split(";") if word.strip()]


def ignore_keys(reason: str, *patterns: str) -> IgnoredKeys:
    """Declare that keys matching any of `patterns` are ignored, and give the `reason`."""
    return IgnoredKeys("|".join(patterns), reason)


def _check_value(entry: Property) -> None:
    """Raise ValueError if the value is empty or appears to have a trailing comment."""
    if not entry.value.strip():
        raise ValueError(
            f"line {entry.line}: {entry.key} has no value; remove the line to use the default"
        )
    entry.check_value()


def _duplicate_key_notes(entries: Iterable[Property]) -> list[str]:
    lines: dict[str, list[int]] = {}
    for entry in entries:
        lines.setdefault(entry.key, []).append(entry.line)
    return [
        f"{key} appears on lines {', '.join(map(str, line_numbers))}; the last value is used"
        for key, line_numbers in lines.items()
        if len(line_numbers) > 1
    ]
