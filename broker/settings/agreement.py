"""Derives a member's settings from the changes in the log and from all members' files.

A change in the log overrides a member's `settings.json`, which overrides its configuration. If the
members then disagree about a setting that limits how long data is kept, all use the most cautious
value.

Invariants: This module does no I/O. A member counts while it is down, and until it is removed.

See also: docs/decisions/settings-in-the-log.md.
"""

from collections.abc import Collection, Mapping
from math import inf
from typing import Final

from attrs import frozen

from dledger_py.broker.state.recorded_settings import MemberFiles, Values

CAUTIOUS_SETTINGS: Final = (
    *("retention_hours", "retention_bytes", "abandoned_after_s", "archive.keep_unused_s"),
    *("transaction_check_max", "transaction_hours_max"),
    *("transaction_timeout_ms", "transaction_check_interval_ms"),
)
"""The settings for which a higher value keeps data for longer, and 0 keeps it forever."""

_NO_LIMIT: Final = 0

KEEP_UNFINISHED: Final = "keep_unfinished"

_SAVED_LIMITS: Final = ("retention_hours", "retention_bytes", "transaction_check_max")
"""The limits that an unreadable `settings.json` may have raised."""


@frozen(kw_only=True)
class Agreement:
    """What one member knows about the settings of its broker group."""

    changes: Mapping[str, int | None]
    members: Mapping[str, MemberFiles]
    voters: Collection[str]

    def values_of(self, node: str) -> dict[str, int]:
        """Return the values that apply on a member."""
        values = self._own_values(self.members[node])
        for name in CAUTIOUS_SETTINGS:
            values[name] = max(self._by_member(name).values(), key=_caution)
        values[KEEP_UNFINISHED] = max(self._by_member(KEEP_UNFINISHED).values(), default=0)
        return values

    def differences(self) -> dict[str, dict[str, int]]:
        """Return each member's own value of the settings about which the members disagree."""
        names = {name for member in self.members.values() for name, _ in member.configured}
        by_setting = {name: self._by_member(name) for name in sorted(names)}
        return {name: values for name, values in by_setting.items() if len({*values.values()}) > 1}

    def silent_voters(self) -> list[str]:
        """Return the voters whose files are not known."""
        return sorted(node for node in self.voters if node not in self.members)

    def unknown_limits(self) -> frozenset[str]:
        """Return the limits that must delete nothing, because an unseen file may have raised them.

        A limit that some member has turned off is never among them, because nothing is higher.
        """
        return frozenset(
            name
            for name in self._limits_in_unseen_files()
            if _NO_LIMIT not in self._by_member(name).values()
        )

    def _limits_in_unseen_files(self) -> list[str]:
        """Return the limits that an unknown or unreadable file may set, unless the log does."""
        if self.silent_voters():
            # Their configuration is unknown too, and applies again after a change is reset to None.
            return [name for name in CAUTIOUS_SETTINGS if self.changes.get(name) is None]
        readable = [node for node in self.voters if self.members[node].saved is not None]
        is_majority_readable = len(readable) > len(self.voters) / 2
        if is_majority_readable:
            return []  # A change was saved on every member, so these files replace the others.
        # Any change in the log overrides `settings.json`, even one that was reset.
        return [name for name in _SAVED_LIMITS if name not in self.changes]

    def to_carry_over(self) -> Values:
        """Return the saved changes that belong in the log.

        A change is carried over unless another file contradicts it, or another member is more
        cautious. It then remains a difference, which an operator has to resolve.
        """
        if self.silent_voters():
            return ()
        saved = {pair for member in self.members.values() for pair in member.saved or ()}
        names = [name for name, _ in saved]
        applying = self.values_of(next(iter(self.members)))
        return tuple(
            (name, value)
            for name, value in sorted(saved)
            if name not in self.changes
            and names.count(name) == 1
            and (name not in CAUTIOUS_SETTINGS or value == applying[name])
        )

    def _by_member(self, name: str) -> dict[str, int]:
        values = {node: self._own_values(member) for node, member in sorted(self.members.items())}
        return {node: own[name] for node, own in values.items() if name in own}

    def _own_values(self, member: MemberFiles) -> dict[str, int]:
        values = dict(member.configured) | self._changed(member)
        if KEEP_UNFINISHED in values:  # Releases 0.10 and 0.11 have recorded their default as -1.
            values[KEEP_UNFINISHED] = abs(values[KEEP_UNFINISHED])
        return values

    def _changed(self, member: MemberFiles) -> dict[str, int]:
        saved = {name: value for name, value in member.saved or () if name not in self.changes}
        return saved | {name: value for name, value in self.changes.items() if value is not None}


def _caution(limit: int) -> float:
    """Return a number that is higher for a limit that keeps data for longer."""
    return inf if limit == _NO_LIMIT else limit


def merge_files(recorded: Mapping[str, MemberFiles], current: MemberFiles) -> MemberFiles:
    """Return a member's current files, with what the log recalls of a lost or unreadable one."""
    if (earlier := recorded.get(current.node)) is None:
        return current
    saved = dict(earlier.saved or ()) | dict(current.saved or ())
    return current._replace(saved=tuple(sorted(saved.items())) or earlier.saved)
