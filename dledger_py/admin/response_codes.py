"""Adds the names of response codes to the error messages that operators read."""

import re
from typing import Final

from dledger_py.remoting.wire.codes import ResponseCode

_UNNAMED_CODE: Final = re.compile(r"\bwith code ([0-9]{1,9})\b(?! \([A-Z_]+\))")


def with_code_names(message: str) -> str:
    """Return the message with `with code 17` changed to `with code 17 (TOPIC_NOT_EXIST)`.

    Unknown codes, and codes that are already followed by their name, are left unchanged.
    """
    return _UNNAMED_CODE.sub(_add_name, message)


def _add_name(match: re.Match[str]) -> str:
    try:
        return f"{match[0]} ({ResponseCode(int(match[1])).name})"
    except ValueError:
        return match[0]
