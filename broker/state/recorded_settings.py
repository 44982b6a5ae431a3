"""Records the settings that were changed for the whole broker group, and what members' files say.

A setting has the name of its `BrokerConfig` field. Its value is an integer, and a flag is 0 or 1.

Invariants: A change is never forgotten, even if it restored the configured value, so a member's
file cannot undo it.

See also: `settings.agreement` derives the values that apply.
"""

from typing import Final, NamedTuple

from attrs import define, field

SETTINGS_MAX: Final = 64  # Several times the number of settings that can be changed.
MEMBERS_MAX: Final = 192  # Raft allows 64 learners, and twice 64 voters during a change.

Values = tuple[tuple[str, int], ...]
"""Pairs of a setting and its value, sorted by setting."""

Change = tuple[str, int | None]
"""A setting and its new value. None restores each member's configured value."""


class MemberFiles(NamedTuple):
    """The settings in one member's files."""

    node: str
    configured: Values
    saved: Values | None
    """The changes in `settings.json`, or None if that file was unreadable."""


@define
class RecordedSettings:
    """The changes to the broker group's settings, and the files of its members."""

    changes: dict[str, int | None] = field(factory=dict)
    members: dict[str, MemberFiles] = field(factory=dict)

    def rows(self) -> tuple[tuple[Change, ...], tuple[MemberFiles, ...]]:
        return tuple(sorted(self.changes.items())), tuple(sorted(self.members.values()))

    def restore(self, changes: tuple[Change, ...], members: tuple[MemberFiles, ...]) -> None:
        self.changes = dict(changes)
        self.members = {member.node: member for member in members}
