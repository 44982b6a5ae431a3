"""The versions with which a broker group recognises an administrative request that arrives late.

A request with the field `ledger_version` takes effect only if its subject still has that version.
Otherwise it is refused, and the remark reports the current version. The field is an extension to
RocketMQ's protocol, and is optional. Apache's servers ignore it.

A request that sends back settings which the tool has read also carries those as `ledger_base`. The
broker then changes only the settings that differ from them.

See also: docs/decisions/request-versions.md.
"""

import re
from typing import Final

from msgspec.json import encode as json_encode

from dledger_py.remoting.commands.json_bodies import plain

UNKNOWN_VERSION: Final = -1
"""Nothing has this version, so a request that carries it only finds out the current one."""

NO_BASE: Final = "null"
"""The base of a request that is meant to create its subject."""

_OVERTAKEN: Final = "was not changed, because another request has just"

_CONFLICT: Final = re.compile(r"has changed, and its version is now (\d+)$")


def conflict_remark(subject: str, version: int) -> str:
    """Describe why a request was refused. Tools parse this text, so it must not change."""
    return f"{subject} has changed, and its version is now {version}"


def reported_version(remark: str | None) -> int | None:
    """Return the version in a `conflict_remark`, or None if this is another remark."""
    match = _CONFLICT.search(remark or "")
    return int(match[1]) if match else None


def encode_base(settings: object | None) -> str:
    """Return the `ledger_base` for the settings that were read, or for None if there were none."""
    return NO_BASE if settings is None else json_encode(plain(settings)).decode()


def overtaken_remark(subject: str, change: str) -> str:
    """Describe a refusal because of the other request's *change*, such as `deleted it`."""
    return f"{subject} {_OVERTAKEN} {change}; check its settings before you repeat the change"


def is_overtaken(remark: str | None) -> bool:
    """Check whether this is an `overtaken_remark`."""
    return _OVERTAKEN in (remark or "")
