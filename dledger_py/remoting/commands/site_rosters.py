"""A broker group's members in the form that members and tools exchange before a promotion.

A member that was removed while it was down finds itself in its own log. Only a newer roster from
another member shows that it has lost its place.

See also: `monitoring.succession` compares the rosters.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from attrs import frozen

from dledger_py.remoting.commands.json_bodies import decode_body, encode_body

ROSTER_BYTES_MAX: Final = 8 << 10
"""The size of the largest roster that is decoded, which is enough for about 80 members."""


@frozen(kw_only=True)
class RosterMember:
    """One member of a configuration."""

    site: str
    directory_id: str
    """The id of its data directory in hexadecimal, or empty if none is recorded yet."""
    counts: bool
    """Whether it counts in a promotion of its site."""


@frozen(kw_only=True)
class SiteRoster:
    """The latest configuration in one member's log. It may be uncommitted."""

    term: int
    """The term of the log's last entry. A later term outranks a change that was never committed."""
    index: int
    """The index of the configuration."""
    members: Mapping[str, RosterMember]

    def voters_at(self, site: str) -> list[str]:
        """Return the members that count in a promotion of a site."""
        return [node for node, m in self.members.items() if m.site == site and m.counts]

    def has_other_directory(self, node: str, directory_id: str) -> bool:
        """Check whether the name certainly belongs to another data directory."""
        listed = self.members[node].directory_id if node in self.members else ""
        return bool(listed and directory_id) and listed != directory_id


def newest_roster(rosters: Iterable[SiteRoster | None]) -> SiteRoster | None:
    """Return the roster of the most recent log, or None if there is none."""
    return max(filter(None, rosters), key=lambda roster: (roster.term, roster.index), default=None)


def encode_site_roster(roster: SiteRoster | None) -> str | None:
    """Return the value of a header field."""
    return encode_body(roster).decode() if roster else None


def decode_site_roster(text: str | None) -> SiteRoster | None:
    """Decode a header field, unless it is too long. **Raises** MalformedBody if it is invalid."""
    return (
        decode_body(SiteRoster, text.encode()) if text and len(text) <= ROSTER_BYTES_MAX else None
    )
