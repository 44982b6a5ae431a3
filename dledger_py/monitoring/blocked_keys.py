"""Describes the ordered messages that have blocked their keys for long, as a leader reports them.

The report has no keys, because a key is part of a message and needs its topic's permissions.
"""

from collections.abc import Mapping
from typing import Final, Self

import msgspec

_RUNTIME_KEY: Final = "blockedKeys"


class BlockedKey(msgspec.Struct, frozen=True):
    """The oldest unfinished message of a queue or lite topic that a group reads in order."""

    group: str
    topic: str
    queue_id: int
    offset: int
    blocked_s: int
    """How long this leader has seen the group wait for the message."""
    blocks_queue: bool = False
    """Whether the group keeps order per queue, so that the other keys wait too."""
    lite_topic: str | None = None


class BlockedKeysReport(msgspec.Struct, frozen=True, kw_only=True):
    """The blocked keys of one broker group."""

    keys: tuple[BlockedKey, ...] = ()
    """Those that have been blocked for longest."""
    has_more: bool = False

    @classmethod
    def of_runtime(cls, runtime: Mapping[str, str]) -> Self:
        """Read the report from a member's runtime statistics."""
        return msgspec.json.decode(runtime.get(_RUNTIME_KEY, "{}"), type=cls)

    def to_runtime(self) -> dict[str, str]:
        """Return the report as a part of a member's runtime statistics."""
        return {_RUNTIME_KEY: msgspec.json.encode(self).decode()}
