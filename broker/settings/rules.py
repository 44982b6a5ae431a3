"""Validates individual broker settings: names and numeric ranges. This module does no I/O.

See also: `membership` and `config` detect settings that conflict with each other.
"""

import unicodedata
from collections.abc import Mapping
from typing import Final

from dledger_py.broker.state.topics import QUEUES_MAX
from dledger_py.runtime.client_tls import LIFETIME_MAX_S, LIFETIME_MIN_S
from dledger_py.runtime.group_layout import GROUP_COUNT_MAX

NAME_BYTES_MAX: Final = 64
"""The maximum length of a cluster or broker group name, in UTF-8 bytes.

Log files store names of up to this length. In addition, some topic names consist of a 29-byte
prefix followed by such a name, and topic names are limited to 127 bytes.
"""

FORBIDDEN_IN_NAMES: Final = frozenset("/\\:;,\"'`<>")
"""The characters that a cluster or broker group name must not contain.

Clients, tools and name servers use some of them as separators, and directories are named after
broker groups. A quotation mark usually means that a value was quoted in a file format that does not
use quotes.
"""

DAY_MS: Final = 24 * 3_600_000
PETABYTE: Final = 1 << 50
TERABYTE: Final = 1 << 40

DRAIN_MS_MAX: Final = 45_000
"""The limit for `drain_ms`. The files in deploy/ allow 60 s for the whole shutdown."""

MESSAGE_BYTES_LIMIT: Final = 7 * 1024 * 1024
"""The limit for `max_message_bytes`. A message and its properties must fit in an 8 MiB entry."""

RANGES: Final[Mapping[str, tuple[int, int]]] = {
    "abandoned_after_s": (0, 100 * 366 * 86_400),
    "archive.keep_unused_s": (1, 100 * 366 * 86_400),
    "archive.timeout_s": (1, 3600),
    "archive.upload_timeout_s": (1, 3600),
    "deduplication_messages": (0, 4_000_000),  # 320 MB of memory
    "deduplication_s": (0, 7 * 86_400),
    "default_topic_queues": (1, QUEUES_MAX),
    "group_count": (1, GROUP_COUNT_MAX),
    "lite_topics_max": (0, 20_000_000),  # about 1 GB of memory
    "max_message_bytes": (1, MESSAGE_BYTES_LIMIT),
    "client_memory_bytes": (0, PETABYTE),
    "grpc.memory_bytes": (0, PETABYTE),
    "metrics.names_max": (0, 100_000),
    "metrics.consumer_stuck_s": (1, 366 * 86_400),
    "disk_floor_bytes": (0, PETABYTE),
    "retention_hours": (0, 100 * 366 * 24),
    "retention_bytes": (0, 1024 * PETABYTE),
    "transaction_timeout_ms": (1, 7 * DAY_MS),
    "transaction_check_interval_ms": (1, 7 * DAY_MS),
    "transaction_check_max": (1, 7 * DAY_MS),
    "transaction_hours_max": (1, 7 * DAY_MS),
    "register_period_s": (1, 60),  # The upper limit is RocketMQ's.
    "forward_wait_ms": (0, 3_600_000),
    "drain_ms": (0, DRAIN_MS_MAX),
    "join_wait_ms": (0, 3_600_000),
    "ledger.tick_ms": (1, 1_000),
    "ledger.heartbeat_ms": (1, 60_000),
    "ledger.election_timeout_ms": (1, 600_000),
    "ledger.segment_size_bytes": (1, TERABYTE),
    "ledger.snapshot_every_bytes": (1, PETABYTE),
    "ledger.scrub_max_bytes_per_s": (0, TERABYTE),
    "ledger.fetch_max_bytes_per_s": (64 << 10, TERABYTE),
    "tls.issue_lifetime_s": (LIFETIME_MIN_S, LIFETIME_MAX_S),
}
"""The valid range of each numeric setting.

An out-of-range value often means that the wrong unit was used.
"""


class Unwritten(int):
    """A default that can be told from the same number in a file."""


def check_range(setting: str, value: int) -> None:
    """Raise ValueError if `value` is outside the setting's valid range."""
    minimum, maximum = RANGES[setting]
    if not minimum <= value <= maximum:
        raise ValueError(f"{setting} = {value}: must be between {minimum} and {maximum}")


def check_name(setting: str, name: str, *, example: str, blanks: bool = False) -> None:
    """Check the name of a cluster or a broker group. **Raises** ValueError if it is invalid.

    `blanks` allows spaces inside the name. Broker group names cannot contain spaces, because spaces
    separate the fields of a receipt handle.
    """
    if not name.strip():
        raise ValueError(f"{setting} = {name!r}: must not be empty; use a name such as {example!r}")
    if len(name.encode()) > NAME_BYTES_MAX:
        raise ValueError(
            f"{setting} = {name!r:.40}…: the name is too long ({len(name.encode())} bytes, the "
            f"maximum is {NAME_BYTES_MAX})"
        )
    if not name.strip("."):
        raise ValueError(
            f"{setting} = {name!r}: must be usable as a directory name, such as {example!r}"
        )
    bad_character = next((character for character in name if _is_forbidden(character)), None)
    if bad_character is None and " " in (name if not blanks else name[0] + name[-1]):
        bad_character = " "
    if bad_character is not None:
        raise ValueError(
            f"{setting} = {name!r}: the name must not contain {bad_character!r}; use letters, "
            f"digits, - and _, as in {example!r}"
        )


def check_identity(setting: str, name: str, *, example: str) -> None:
    """Check a `cluster_id`. **Raises** ValueError if it is invalid.

    The id may contain separators, because clients never see it and `dledger cluster up` uses the
    form "cluster/group".
    """
    sanitised_name = "".join(
        "-" if character in FORBIDDEN_IN_NAMES else character for character in name
    )
    check_name(setting, sanitised_name, example=example, blanks=True)


def _is_forbidden(character: str) -> bool:
    """Check whether a character is a separator, any kind of quote, or invisible."""
    return character in FORBIDDEN_IN_NAMES or (
        character != " " and unicodedata.category(character) in _INVISIBLE_OR_QUOTES
    )


_INVISIBLE_OR_QUOTES: Final = frozenset({"Cc", "Cf", "Cs", "Zl", "Zp", "Zs", "Pi", "Pf"})
