"""Parses a credentials file.

Invariant: error messages never quote the file, because any word in a malformed file may be the
secret. For the same reason, only the position is taken from the TOML parser's error messages.
"""

import re
import tomllib
from typing import Final

NAMES: Final = ("access_key", "secret_key")

_POSITION: Final = re.compile(r" \(at line \d+, column \d+\)\Z")


def parse_credentials(text: str) -> dict[str, str]:
    """Return the access key and the secret key, keyed by their names in `NAMES`.

    **Raises** ValueError if the text is not a valid credentials file.
    """
    try:
        table = tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        position = _POSITION.search(str(error))
        raise ValueError(f"invalid TOML{position[0] if position else ''}") from None
    for name in NAMES:
        if name not in table:
            raise ValueError(f"the file does not set {name}")
        if not is_key(table[name]):
            raise ValueError(f"{name} must be a non-empty string without invisible characters")
    if len(table) > len(NAMES):
        raise ValueError(f"the file may set only {' and '.join(NAMES)}")
    return table


def is_key(value: object) -> bool:
    """Check whether the value is a valid access key or secret key."""
    return isinstance(value, str) and value != "" and value.isprintable()
