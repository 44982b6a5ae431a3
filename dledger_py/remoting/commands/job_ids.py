"""The id of one job: a message that waits for its retry or its delivery time, or a dead letter.

An id says where the job was when it was listed. A waiting job can move from the table of pops to
the timer wheel, and from one ring of the wheel to the next. Its id therefore also contains what
these moves preserve: the delivery time and a digest of the message's unique id.

Invariants: An id names one wait. If the message runs and fails again, it has a new id. An id is
user input, so the broker checks that the message which it finds belongs to the request's consumer
group and to the id's topic.
"""

import re
from enum import Enum
from typing import Final, Self
from zlib import crc32

from attrs import frozen

LENGTH_MAX: Final = 640  # This is enough for the longest names of a broker group and a topic.

_QUEUE: Final = r"(?P<queue_id>[0-9]{1,10})\.(?P<offset>[0-9]{1,18})"
_DEAD: Final = re.compile(rf"(?P<broker>.+):d{_QUEUE}")
_WAITING: Final = re.compile(
    rf"(?P<broker>.+):(?P<topic>[^:]+):(?P<place>[ptl]){_QUEUE}"
    r"\.(?P<due_ms>[0-9a-f]{1,15})\.(?P<digest>[0-9a-f]{1,8})"
)


class JobPlace(Enum):
    """Where a job is stored. The value is its letter in the text form."""

    POPPED = "p"
    """In the table of pops, with or without order. The queue id and the offset are those of the
    table, so the queue may belong to the topic, to one of its retry topics or to a lite topic.
    """
    TIMER = "t"
    """In a slot of the timer wheel."""
    LEVEL = "l"
    """In the queue of a delay level."""
    DEAD = "d"
    """In the consumer group's dead-letter topic."""


@frozen(kw_only=True)
class JobId:
    """Identifies one job of a consumer group. `str` returns the text form, which `parse` reads.

    A dead letter's id has only the first four fields, as in `broker-a:d0.17`. The id of a waiting
    job looks like `broker-a:orders:t7712.40.1a2b3c4d5e6.9f3c2d1e`.
    """

    broker: str
    """The name of the broker group."""
    place: JobPlace
    queue_id: int
    offset: int
    topic: str = ""
    """The topic to which the message was sent. For a retry in a delay queue, this is its
    `consumed_topic`, or the retry topic itself if that is unknown.
    """
    due_ms: int = 0
    """When the wait ends: the `until_ms` of a popped message, the `TIMER_OUT_MS` of a timer, or the
    due time in the queue of a delay level.
    """
    digest: int = 0
    """The `unique_id_digest` of the message."""

    def __str__(self) -> str:
        location = f"{self.place.value}{self.queue_id}.{self.offset}"
        if self.place is JobPlace.DEAD:
            return f"{self.broker}:{location}"
        return f"{self.broker}:{self.topic}:{location}.{self.due_ms:x}.{self.digest:x}"

    @classmethod
    def of_dead_letter(cls, broker: str, *, queue_id: int, offset: int) -> Self:
        """Return the id of the message at an offset of a dead-letter queue."""
        return cls(broker=broker, place=JobPlace.DEAD, queue_id=queue_id, offset=offset)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the text form. **Raises** ValueError if the text is not a job id."""
        match = None
        if len(text) <= LENGTH_MAX and text.isprintable():
            match = _WAITING.fullmatch(text) or _DEAD.fullmatch(text)
        if match is None:
            raise ValueError(f"invalid job id {text[:80]!r}; copy the id from a list of jobs")
        fields = match.groupdict()
        return cls(
            broker=fields["broker"],
            place=JobPlace(fields.get("place", "d")),
            queue_id=int(fields["queue_id"]),
            offset=int(fields["offset"]),
            topic=fields.get("topic", ""),
            due_ms=int(fields.get("due_ms", "0"), 16),
            digest=int(fields.get("digest", "0"), 16),
        )


def unique_id_digest(unique_id: str | None) -> int:
    """Return the digest of a stored record's `UNIQ_KEY` property, or 0 if it has none."""
    return crc32((unique_id or "").encode(errors="surrogatepass"))
