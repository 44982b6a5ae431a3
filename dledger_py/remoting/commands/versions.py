"""The versions with which a broker group recognises an administrative request that arrives late.

A request with the field `ledger_version` takes effect only if its subject still has that version.
Otherwise it is refused, and the remark reports the current version. The field is an extension to
RocketMQ's protocol, and is optional. Apache's servers and earlier releases ignore it.

See also: docs/decisions/request-versions.md.
"""

import re
from typing import Final

UNKNOWN_VERSION: Final = -1
"""Nothing has this version, so a request that carries it only finds out the current one."""

_CONFLICT: Final = re.compile(r"has changed, and its version is now (\d+)$")


def conflict_remark(subject: str, version: int) -> str:
    """Describe why a request was refused. Tools parse this text, so it must not change."""
    return f"{subject} has changed, and its version is now {version}"


def reported_version(remark: str | None) -> int | None:
    """Return the version in a `conflict_remark`, or None if this is another remark."""
    match = _CONFLICT.search(remark or "")
    return int(match[1]) if match else None
