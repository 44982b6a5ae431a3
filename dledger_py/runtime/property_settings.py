"""Reads settings from the property files of RocketMQ's servers.

A server lists what each key means here (`Meaning`), what replaces the others (`Instead`), and
derives the settings that depend on several keys. Every key of the file either takes effect or is
named in a note.

A file counts as one of these if it has a key of RocketMQ's and nothing that only TOML has.
"""

import difflib
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from attrs import Factory, define, frozen

from dledger_py.runtime.code_pages import likely_code_pages
from dledger_py.runtime.java_properties import Property, parse_properties
from dledger_py.runtime.settings import Given, Key, Translated
from dledger_py.runtime.text_files import NotText, decode_text

TYPO_RATIO: Final = 0.8
"""Similarity from which an unknown key counts as a misspelt known one."""

UNKNOWN_SHOWN_MAX: Final = 20

_ONLY_TOML: Final = re.compile(r"^\s*(\[|\w+_\w+\s*=)", re.MULTILINE)
"""A section or a name with an underscore: keys of RocketMQ's have neither."""

_COMMENT: Final = re.compile(r"\s(#|//)")

_VARIABLE: Final = re.compile(r"\$\{([^}]*)\}")


@frozen
class Meaning:
    """A key that corresponds to one setting."""

    setting: str
    read: Callable[[str], Any] = str.strip
    """Converts the value to what TOML would have. **Raises** ValueError, saying what is
    expected."""


@frozen
class Instead:
    """Keys that have no effect here."""

    pattern: str
    reason: str
    """What replaces them, or why nothing does."""

    @property
    def keys(self) -> re.Pattern[str]:
        return re.compile(self.pattern)  # not at the import: most starts never need it


@define(kw_only=True)
class Properties:
    """The entries of a file, for settings that depend on several of them."""

    entries: Mapping[str, Property]
    given: list[Given] = Factory(list)
    notes: list[str] = Factory(list)

    def text(self, key: str, default: str = "") -> str:
        """The value without blanks around it; an empty one is the default."""
        found = self.entries.get(key)
        return (found.value.strip() if found else "") or default

    def read(self, key: str, read: Callable[[str], Any], default: Any) -> Any:
        """**Raises** ValueError naming the key and its line."""
        found = self.entries.get(key)
        if found is None or not found.value.strip():
            return default
        try:
            return read(found.value)
        except ValueError as error:
            raise ValueError(f"line {found.line}: {key} = {found.value!r}: {error}") from error

    def give(self, setting: str, value: Any, *keys: str) -> None:
        """Set `setting` because of these keys."""
        key: Key = tuple(setting.split("."))
        named = ", ".join(name for name in keys if name in self.entries) or "RocketMQ's default"
        self.given.append(Given(key=key, value=value, source=named))


@frozen(kw_only=True)
class PropertyFormat:
    """The second format of a server's settings file (`settings.FileFormat`)."""

    name: str
    """The name of the format in help and messages."""
    meanings: Mapping[str, Meaning]
    combined: Mapping[str, str]
    """Keys that `combine` reads, each with the setting that replaces it in TOML."""
    combine: Callable[[Properties], None]
    """Gives the settings that depend on several keys. **Raises** ValueError."""
    instead: Sequence[Instead]

    def translate(self, data: bytes, path: Path) -> Translated | None:
        """None if this is no property file. **Raises** ValueError."""
        text, not_text = _decode(data)
        if _ONLY_TOML.search(text):
            return None
        try:
            entries = parse_properties(text)
        except ValueError:
            if path.suffix.lower() in (".conf", ".properties"):
                raise
            return None
        if not any(self._is_known(each.key) for each in entries):
            return None
        if not_text and not all(each.key.isascii() and each.value.isascii() for each in entries):
            raise not_text
        properties = Properties(entries={each.key: each for each in entries})
        properties.notes += _repeated(entries)
        self._translate(properties)
        return Translated(given=tuple(properties.given), notes=tuple(properties.notes))

    def hint(self, name: str) -> str:
        """The setting that corresponds to RocketMQ's name, for an error in a TOML file."""
        setting = self.combined.get(name)
        if name in self.meanings:
            setting = self.meanings[name].setting
        return f"; RocketMQ's {name} is {setting} here" if setting else ""

    def _is_known(self, key: str) -> bool:
        return (
            key in self.meanings
            or key in self.combined
            or any(each.keys.fullmatch(key) for each in self.instead)
        )

    def _translate(self, properties: Properties) -> None:
        for key, entry in properties.entries.items():
            if key in self.meanings or key in self.combined:
                _check_value(entry)
        unknown, reasons = [], dict[str, list[str]]()
        for key in properties.entries:
            if key in self.meanings:
                meaning = self.meanings[key]
                properties.give(meaning.setting, properties.read(key, meaning.read, None), key)
            elif key not in self.combined:
                found = next((each for each in self.instead if each.keys.fullmatch(key)), None)
                if found is None:
                    unknown.append(key)
                else:
                    reasons.setdefault(found.reason, []).append(key)
        for key in unknown:
            self._refuse_typo(properties.entries[key])
        self.combine(properties)
        properties.notes += [f"{', '.join(keys)}: {why}" for why, keys in reasons.items()]
        if unknown:
            shown = ", ".join(unknown[:UNKNOWN_SHOWN_MAX])
            properties.notes.append(f"ignored, since RocketMQ's servers have no such key: {shown}")

    def _refuse_typo(self, entry: Property) -> None:
        known = [*self.meanings, *self.combined]
        close = difflib.get_close_matches(entry.key, known, n=1, cutoff=TYPO_RATIO)
        if close:
            raise ValueError(
                f"line {entry.line}: there is no key {entry.key}; did you mean {close[0]}?"
            )


def flag(text: str) -> bool:
    """Stricter than Java, which takes everything but `true` as false."""
    if text.strip().lower() not in ("true", "false"):
        raise ValueError("true or false is expected")
    return text.strip().lower() == "true"


def number(text: str) -> int:
    """Stricter than Java, which silently keeps the default where text follows a number."""
    if not re.fullmatch(r"[+-]?[0-9]{1,18}", text.strip()):
        raise ValueError("a whole number is expected")
    return int(text)


def path(text: str) -> str:
    """`~` and `${user.home}` are the home of the user who starts the server."""
    text = _VARIABLE.sub(lambda found: "~" if found[1] == "user.home" else found[0], text.strip())
    if not text.isprintable():
        raise ValueError("a backslash changes the character behind it; write \\\\ or / instead")
    if _VARIABLE.search(text):
        raise ValueError("of all variables only ${user.home} is replaced; write the path in full")
    return os.path.expanduser(text)


def words(text: str) -> list[str]:
    """A list separated by semicolons."""
    return [word.strip() for word in text.split(";") if word.strip()]


def instead(reason: str, *patterns: str) -> Instead:
    """Keys that match one of the patterns as a whole."""
    return Instead("|".join(patterns), reason)


def _check_value(entry: Property) -> None:
    """**Raises** ValueError for a likely mistake that Java would take literally."""
    where = f"line {entry.line}: {entry.key}"
    if not entry.value.strip():
        raise ValueError(f"{where} has no value; remove the line for the default")
    if _COMMENT.search(entry.value):
        raise ValueError(f"{where} = {entry.value!r}: a comment needs a line of its own")


def _decode(data: bytes) -> tuple[str, NotText | None]:
    """Java reads ISO 8859-1, in which every byte is a character. So comments may be in any code
    page; keys and values only in that one."""
    try:
        return decode_text(data), None
    except NotText as not_text:
        if b"\0" in data:
            raise
        text = data.decode("iso-8859-1").replace("\r\n", "\n").replace("\r", "\n")
        # a file with UTF-8 in it is damaged UTF-8
        is_western = (
            data.decode("utf-8", "ignore").isascii()
            and likely_code_pages(data) == ("cp1252",)
            and not re.search("[\x80-\x9f]", text)
        )
        return text, None if is_western else not_text


def _repeated(entries: Iterable[Property]) -> list[str]:
    lines: dict[str, list[int]] = {}
    for each in entries:
        lines.setdefault(each.key, []).append(each.line)
    return [
        f"{key} stands on lines {', '.join(map(str, found))}; the last one counts"
        for key, found in lines.items()
        if len(found) > 1
    ]
