"""Records the latest step of each topic's latest resize, and thereby which topics are paused.

A row outlasts its resize, so that a late request cannot pause the topic again. It is deleted with
its topic, so `topics.TOPICS_MAX` limits the table.

See also: `admin.queues.ordered_resize` decides the steps.
"""

from typing import Final, NamedTuple

from attrs import define, field

from dledger_py.remoting.commands.resizes import Phase

LIST_LENGTH_MAX: Final = 1_024  # The characters of a queue list, enough for 70 broker groups.


class ResizeRow(NamedTuple):
    """A topic's name, followed by the fields of `remoting.commands.resizes.Resize`."""

    topic: str
    version: int
    phase: int
    before: str
    after: str


@define
class Resizes:
    """The resizes, by topic."""

    by_topic: dict[str, ResizeRow] = field(factory=dict)
    paused: frozenset[str] = frozenset()
    """The topics that reject sends. Each change replaces the set, which the fast path notices."""

    def put(self, row: ResizeRow) -> None:
        self.drop_topic(row.topic)
        self.by_topic[row.topic] = row
        if row.phase <= Phase.RESTORING:
            self.paused |= {row.topic}

    def drop_topic(self, topic: str) -> None:
        self.by_topic.pop(topic, None)
        if topic in self.paused:
            self.paused -= {topic}

    def rows(self) -> list[ResizeRow]:
        return sorted(self.by_topic.values())
