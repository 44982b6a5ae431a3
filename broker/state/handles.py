"""Identifies the messages of a pop in the replicated state.

A consumer has a `remoting.commands.pop.Handle` for each message. The messages that one pop received
from one queue share two of its fields, which form their `PopId`. A `PopHandle` adds the queue.
"""

from typing import NamedTuple


class StoredError(NamedTuple):
    """The place in the log of the text with which a consumer has returned a popped message."""

    position: int
    size_bytes: int


class PopId(NamedTuple):
    """Identifies a pop within one queue and consumer group."""

    first_offset: int
    """The offset of the first message that the pop received."""
    pop_ms: int
    """The timestamp of the pop."""


class PopHandle(NamedTuple):
    """Identifies a pop within the broker group. Commands store these fields in this order."""

    group: str
    topic: str
    queue_id: int
    first_offset: int
    pop_ms: int

    @property
    def group_queue(self) -> tuple[str, str, int]:
        """The key of the queue in the table of pops."""
        return self.group, self.topic, self.queue_id

    @property
    def pop_id(self) -> PopId:
        """The key of the pop in its queue."""
        return PopId(self.first_offset, self.pop_ms)
