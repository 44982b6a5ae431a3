"""Records since when each consumer group has been without a consumer.

Invariant: A group without a row counts as being in use. Removing a row is therefore always safe,
and an upgraded or restored broker group starts with none.

See also: `commands.idle_groups` changes the table, and `retention.unfinished` reads it.
"""

from attrs import define, field


@define
class IdleGroups:
    """The time at which the leader first found each group idle. Only existing groups have one."""

    since_ms: dict[str, int] = field(factory=dict)

    def rows(self) -> list[tuple[str, int]]:
        """Return all rows, sorted."""
        return sorted(self.since_ms.items())
