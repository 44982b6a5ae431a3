"""Rules for single settings of a broker: names that clients and tools can use, and ranges. Pure.

See also: settings that contradict each other (`membership`, `config`).
"""

import unicodedata
from collections.abc import Mapping
from typing import Final

from dledger_py.broker.state import names
from dledger_py.broker.state.topics import QUEUES_MAX

NAME_BYTES_MAX: Final = 64
"""As UTF-8. The log's files store names of cluster and group of this length; topics that contain
them have 127 bytes, of which a prefix takes 29."""

FORBIDDEN_IN_NAMES: Final = frozenset("/\\:;,\"'`<>")
"""Clients, tools and name servers use some of these as separators, and folders are named after
groups. A quote in a name is a mistake in a file where text needs no quotes."""

DAY_MS: Final = 24 * 3_600_000
PETABYTE: Final = 1 << 50
TERABYTE: Final = 1 << 40

DRAIN_MS_MAX: Final = 45_000
"""The whole stop has to fit into the 60 s that the files in deploy/ allow for it."""

MESSAGE_BYTES_LIMIT: Final = 7 * 1024 * 1024
"""With its properties a message must fit a log entry of 8 MiB."""

RANGES: Final[Mapping[str, tuple[int, int]]] = {
    "deduplication_messages": (0, 4_000_000),  # 320 MB of memory
    "deduplication_s": (0, 7 * 86_400),
    "default_topic_queues": (1, QUEUES_MAX),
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
    "register_period_s": (1, 60),  # RocketMQ's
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
}
"""The least and the greatest value of each number; others are mistakes in the unit."""


def check_range(setting: str, value: int) -> None:
    """**Raises** ValueError if a number is out of range."""
    least, most = RANGES[setting]
    if not least <= value <= most:
        raise ValueError(f"{setting} = {value}: {least} to {most} are possible")


def check_name(setting: str, name: str, *, example: str, blanks: bool = False) -> None:
    """Check the name of a cluster or a group. **Raises** ValueError.

    A group's name has no `blanks`, because they separate the words of receipt handles.
    """
    if not name.strip():
        raise ValueError(f"{setting} = {name!r}: it needs a name, such as {example!r}")
    if len(name.encode()) > NAME_BYTES_MAX:
        raise ValueError(
            f"{setting} = {name!r:.40}…: it has {len(name.encode())} bytes, {NAME_BYTES_MAX} are"
            " possible"
        )
    if not name.strip("."):
        raise ValueError(f"{setting} = {name!r}: it must name a folder, as {example!r} does")
    wrong = next((each for each in name if _is_forbidden(each)), None)
    if wrong is None and " " in (name if not blanks else name[0] + name[-1]):
        wrong = " "
    if wrong is not None:
        raise ValueError(
            f"{setting} = {name!r}: {wrong!r} cannot be in a name that clients and tools use;"
            f" take letters, digits, - and _, as in {example!r}"
        )


def check_identity(setting: str, name: str, *, example: str) -> None:
    """Check a `cluster_id`. **Raises** ValueError.

    It may contain separators, because no client sees it, and `dledger cluster up` writes
    "cluster/group".
    """
    plain = "".join("-" if each in FORBIDDEN_IN_NAMES else each for each in name)
    check_name(setting, plain, example=example, blanks=True)


def check_topic(setting: str, topic: str) -> None:
    """**Raises** ValueError if no topic can have this name."""
    error = names.topic_name_error(topic)
    if error:
        raise ValueError(f"{setting}: {error}")


def _is_forbidden(character: str) -> bool:
    """Separators, quotes of all kinds, and invisible characters."""
    return character in FORBIDDEN_IN_NAMES or (
        character != " " and unicodedata.category(character) in _INVISIBLE_OR_QUOTES
    )


_INVISIBLE_OR_QUOTES: Final = frozenset({"Cc", "Cf", "Cs", "Zl", "Zp", "Zs", "Pi", "Pf"})
