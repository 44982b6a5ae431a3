"""Reads Java property files, the format of RocketMQ's server settings.

The syntax is that of `java.util.Properties.load`. Java reads every byte as a character of
ISO 8859-1, so it accepts comments in any code page, and so does this module. An entry that is used
must be Unicode, like any other text file, because its code page cannot be known.
"""

import re
from typing import Final

from attrs import frozen

from dledger_py.readers.text_files import decode_text

_TRAILING_COMMENT: Final = re.compile(r"\s(#|//)")
_QUOTED: Final = re.compile(r"""(["']).*\1""")
_UNDECODED: Final = re.compile(r"[\ud800-\udfff]")


@frozen
class Property:
    """One entry of a property file, with its starting line number."""

    key: str
    value: str
    line: int

    def check_encoding(self) -> None:
        """Raise ValueError if the entry contains bytes that could not be decoded."""
        if _UNDECODED.search(self.key + self.value):
            raise ValueError(f"line {self.line}: invalid UTF-8; save the file as UTF-8")

    def check_value(self) -> None:
        """Raise ValueError if the value has a comment or quotes, which Java keeps in the value."""
        location = f"line {self.line}: {self.key} = {self.value!r}"
        if _TRAILING_COMMENT.search(self.value):
            raise ValueError(f"{location}: a comment must be on its own line")
        if _QUOTED.fullmatch(self.value.strip()):
            raise ValueError(f"{location}: remove the quotes, which would be a part of the value")


def decode_properties(data: bytes) -> str:
    """Decode a property file. Call `Property.check_encoding` before using one of its entries."""
    return decode_text(data, errors="surrogateescape")


def parse_properties(text: str) -> tuple[Property, ...]:
    """Return the entries in file order. A key may appear more than once.

    The lines of `text` must end in a line feed.

    **Raises** ValueError if a Unicode escape does not have four hexadecimal digits.
    """
    import javaproperties  # Imported late, because most servers are configured with TOML.

    entries, line = [], 1
    try:
        for element in javaproperties.parse(text):
            if isinstance(element, javaproperties.KeyValue):
                entries.append(Property(element.key, element.value, line))
            line += element.source.count("\n")
    except javaproperties.InvalidUEscapeError as error:
        raise ValueError(
            f"line {line}: \\u must be followed by four hexadecimal digits; in a path, "
            "write \\\\ for \\"
        ) from error
    return tuple(entries)
