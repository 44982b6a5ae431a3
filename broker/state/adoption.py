"""Whether this broker group has yet to obtain the users and consumer groups of older ones.

See also: `commands.copies` ends the adoption, and `broker.peers.adoption` performs it.
"""

from attrs import define


@define
class Adoption:
    """The progress of the adoption. Only a group that starts at feature level 8 has one."""

    founded_ms: int | None = None
    """When the group left the first feature level, or None if an earlier release founded it."""
    is_pending: bool = False

    def row(self) -> tuple[int | None, bool]:
        """Return the state, as a snapshot stores it."""
        return self.founded_ms, self.is_pending

    def restore(self, row: tuple[int | None, bool]) -> None:
        """Restore the result of `row`."""
        self.founded_ms, self.is_pending = row
