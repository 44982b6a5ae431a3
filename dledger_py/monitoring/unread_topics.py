"""Describes the topics whose messages wait for a first reader, as a leader reports them."""

from collections.abc import Mapping
from typing import Final, Self

import msgspec

_RUNTIME_KEY: Final = "unreadTopics"


class UnreadTopic(msgspec.Struct, frozen=True, kw_only=True):
    """A topic that has messages, but no reader."""

    topic: str
    messages: int
    similar: tuple[str, ...] = ()
    """The topics with a similar name to which consumers subscribe."""


class UnreadTopicsReport(msgspec.Struct, frozen=True, kw_only=True):
    """The unread topics of one broker group."""

    topics: tuple[UnreadTopic, ...] = ()
    """The largest of them."""
    has_more: bool = False

    @classmethod
    def of_runtime(cls, runtime: Mapping[str, str]) -> Self:
        """Read the report from a member's runtime statistics."""
        return msgspec.json.decode(runtime.get(_RUNTIME_KEY, "{}"), type=cls)

    def to_runtime(self) -> dict[str, str]:
        """Return the report as a part of a member's runtime statistics."""
        return {_RUNTIME_KEY: msgspec.json.encode(self).decode()}
