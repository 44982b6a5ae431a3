"""The rule for the names of lite topics."""

import re
from typing import Final

NAME_LENGTH_MAX: Final = 64
"""The maximum length of a lite topic's name, as in RocketMQ."""


_LEGAL_NAME: Final = re.compile(rf"[A-Za-z0-9_-]{{1,{NAME_LENGTH_MAX}}}")


def lite_name_error(name: str) -> str | None:
    """Return an error message if the name is not valid for a lite topic."""
    if _LEGAL_NAME.fullmatch(name):
        return None
    return (
        f"invalid lite topic name {name[: NAME_LENGTH_MAX + 1]!r}: expected 1 to "
        f"{NAME_LENGTH_MAX} ASCII letters, digits, hyphens or underscores"
    )
