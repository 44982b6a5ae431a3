"""Records the rules version at which each topic last changed, from feature level 7 onwards.

Invariants: `version_of` is never lower than the version of the topic's last change, even if the
topic has been deleted since. The table is bounded. A change that it does not have, because the
change was evicted or precedes level 7, counts as a change of all topics.

See also: `Archive.rules_version` counts the changes, and `commands.log` declines deletions.
"""

from typing import Final

from attrs import define, field

TOPICS_MAX: Final = 10_000
"""The number of topics in the table. Far fewer change while one deletion is being prepared. The
limit affects the results of commands, so changing it requires a new feature level.
"""

ALL_TOPICS: Final = ""
"""The name in the row that applies to all topics."""


@define
class RuleChanges:
    """The most recent change of each topic."""

    _versions: dict[str, int] = field(factory=dict)
    """The versions by topic, oldest first."""
    _version_of_all: int = 0

    def version_of(self, topic: str) -> int:
        """Return the lowest rules version under which a deletion in this topic is still valid."""
        return self._versions.get(topic, self._version_of_all)

    def put(self, version: int, topic: str) -> None:
        """Record a change. Its version must be higher than all earlier ones."""
        if topic == ALL_TOPICS:
            self._version_of_all = version
            return
        self._versions.pop(topic, None)
        self._versions[topic] = version
        if len(self._versions) > TOPICS_MAX:
            self._version_of_all = self._versions.pop(next(iter(self._versions)))

    def rows(self) -> list[tuple[int, str]]:
        """Return rows of (version, topic), oldest first."""
        rows = [(self._version_of_all, ALL_TOPICS)] if self._version_of_all else []
        return rows + [(version, topic) for topic, version in self._versions.items()]
