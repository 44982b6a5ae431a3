"""Records the tags that the pop consumers of each group subscribe to, or have subscribed to.

Invariant: Only `RecordTags` changes the table. Rows expire, so deletions need not remove them.

See also: `clients.tags_in_force` maintains the table, and docs/decisions/worker-consumers.md.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from attrs import define, field

from dledger_py.limits import Usage

TAGS_MAX: Final = 50_000
"""The limit on rows, which the consumer groups share. It affects the results of commands."""

SUBSCRIBED: Final = 2**63 - 1
"""The expiry time of a tag that has a subscriber."""

REMOVED: Final = 0
"""The expiry time that deletes a row."""


class TagRow(NamedTuple):
    """A tag in a command or a snapshot. The tag `*` stands for all."""

    group: str
    topic: str
    tag: str
    until_ms: int


@define
class GroupTags:
    """The expiry times, keyed by consumer group, topic and tag."""

    by_group: dict[str, dict[str, dict[str, int]]] = field(factory=dict)
    _counts: Usage[str] = field(factory=Usage)

    def of(self, group: str, topic: str) -> Mapping[str, int]:
        """Return the expiry time of each tag. That time may have passed."""
        return self.by_group.get(group, {}).get(topic, {})

    def has_room(self, row: TagRow) -> bool:
        """Check whether the row replaces another one, or fits in its group's share."""
        is_known = row.tag in self.of(row.group, row.topic)
        return is_known or self._counts.has_room(TAGS_MAX, row.group, 1)

    def put(self, row: TagRow) -> None:
        """Store or delete a row."""
        topics = self.by_group.setdefault(row.group, {})
        tags = topics.setdefault(row.topic, {})
        count = len(tags)
        if row.until_ms == REMOVED:
            tags.pop(row.tag, None)
        else:
            tags[row.tag] = row.until_ms
        self._counts.add(row.group, len(tags) - count)
        if not tags:
            del topics[row.topic]
        if not topics:
            del self.by_group[row.group]

    def rows_of(self, group: str) -> list[TagRow]:
        """Return a group's rows, sorted."""
        topics = self.by_group.get(group, {})
        return sorted(
            TagRow(group, topic, *item) for topic, tags in topics.items() for item in tags.items()
        )

    def rows(self) -> list[TagRow]:
        """Return all rows, sorted."""
        return [row for group in sorted(self.by_group) for row in self.rows_of(group)]
