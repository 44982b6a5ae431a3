"""Commands that store users and consumer groups from another broker group, from feature level 8.

Invariants: A copy never undoes a change that was made in this broker group after it was read.
"""

from collections.abc import Mapping
from typing import NamedTuple

from attrs import frozen

from dledger_py.access.users import TABLE_BYTES_MAX, User
from dledger_py.broker.state.change_times import GROUP, USER
from dledger_py.broker.state.effects import Effect, GroupsChanged, SettingsChanged, UsersChanged
from dledger_py.broker.state.feature_level import ADOPTION
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.quotas import Quota
from dledger_py.broker.state.recorded_settings import SETTINGS_MAX, Change
from dledger_py.broker.state.replies import Done, Reason, decline
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied


class UserCopy(NamedTuple):
    """A user, with everything that belongs to the user."""

    user: User
    quotas: tuple[tuple[str, int, int], ...] = ()
    """The direction, and the messages and bytes per second, sorted."""


@frozen(kw_only=True)
class AdoptDefinitions:
    """Add some of the cluster's definitions to a new broker group. This never deletes anything.

    A name that has been decided here is skipped. So is a definition that does not fit, because an
    adoption that failed would never end. `dledger health` reports it as a difference.
    """

    stamped_ms: int
    users: tuple[UserCopy, ...] = ()
    groups: tuple[GroupConfig, ...] = ()
    times: tuple[tuple[str, str, int], ...] = ()
    """The kind, name and time of each change. A name without a definition has been deleted."""
    is_last: bool = False
    settings: tuple[Change, ...] = ()

    def apply(self, tables: Tables, position: int) -> Applied:
        if not tables.adoption.is_pending:
            return Applied(Done(changed=False))
        tables.adoption.is_pending = not self.is_last
        users, groups = self._adopt_users(tables), self._adopt_groups(tables)
        self._adopt_times(tables, adopted={USER: users, GROUP: groups})
        effects: list[Effect] = []
        if users:
            effects.append(UsersChanged())
        if groups:
            effects.append(GroupsChanged(tuple(sorted(groups))))
        if self._adopt_settings(tables):
            effects.append(SettingsChanged())
        return Applied(Done(changed=True), effects)

    def _adopt_users(self, tables: Tables) -> set[str]:
        """Store the users that are unknown here and fit, and return their names."""
        adopted = set()
        for name, copy in {copy.user.name: copy for copy in self.users}.items():
            if _is_unknown(tables, USER, name) and tables.users.has_room(copy.user):
                _put_user(tables, copy)
                adopted.add(name)
        return adopted

    def _adopt_groups(self, tables: Tables) -> set[str]:
        """Store the consumer groups that this broker group accepts, and return their names."""
        adopted = set()
        for name, config in {config.name: config for config in self.groups}.items():
            if _accepts_group(tables, name):
                tables.groups.put((config,), self.stamped_ms)
                adopted.add(name)
        return adopted

    def _adopt_times(self, tables: Tables, adopted: Mapping[str, set[str]]) -> None:
        """Record the times of the adopted definitions, and of the deletions of unknown names."""
        user_names = {copy.user.name for copy in self.users}
        group_names = {config.name for config in self.groups}
        for kind, name, changed_ms in self.times:
            is_deleted = name not in (user_names if kind == USER else group_names)
            if name in adopted.get(kind, ()) or (is_deleted and _is_unknown(tables, kind, name)):
                tables.record_change(kind, name, changed_ms)

    def _adopt_settings(self, tables: Tables) -> bool:
        """Add all settings that have not been changed here, or none if they do not all fit.

        Return whether any were added.
        """
        own = tables.settings.changes
        added = {name: value for name, value in self.settings if name not in own}
        if not added or len(own) + len(added) > SETTINGS_MAX:
            return False
        tables.settings.changes = added | own
        return True


def _is_unknown(tables: Tables, kind: str, name: str) -> bool:
    """Check that a user or consumer group does not exist here, and has not been deleted here."""
    table = tables.users if kind == USER else tables.groups
    return table.get(name) is None and tables.change_times.get(kind, name) is None


def _accepts_group(tables: Tables, name: str) -> bool:
    """Check that a consumer group is unknown and fits, or that it was created automatically."""
    if _is_unknown(tables, GROUP, name):
        return tables.team_without_room(groups=[name]) is None
    # A group that was imported from Apache's store has no time either, but may have settings.
    has_defaults = tables.groups.get(name) == GroupConfig(name=name)
    return has_defaults and tables.change_times.get(GROUP, name) is None


@frozen(kw_only=True)
class ReplaceUsers:
    """Replace or delete users on an operator's request."""

    stamped_ms: int
    known_times: tuple[tuple[str, int | None], ...]
    """The name of each user, and the user's change time here before the copies were read."""
    users: tuple[UserCopy, ...]
    """The copies. A user without a copy is deleted."""

    def apply(self, tables: Tables, position: int) -> Applied:
        if not tables.feature_level.has(ADOPTION):
            return Applied(Done(changed=False))
        known_times = dict(self.known_times)
        for name, changed_ms in known_times.items():
            if tables.change_times.get(USER, name) != changed_ms:
                return decline(Reason.OUTDATED, f"user {name} was changed at the same time")
        kept = [user for user in tables.users if user.name not in known_times]
        added = [copy.user for copy in self.users]
        if sum(user.size_bytes for user in kept + added) > TABLE_BYTES_MAX:
            detail = f"users and policies are limited to {TABLE_BYTES_MAX} bytes in total"
            return decline(Reason.TABLE_FULL, detail)
        for name in known_times:
            tables.users.drop(name)
            tables.user_quotas.drop(name)
            tables.record_change(USER, name, self.stamped_ms)
        for copy in self.users:
            _put_user(tables, copy)
        return Applied(Done(changed=True), [UsersChanged()])


def _put_user(tables: Tables, copy: UserCopy) -> None:
    tables.users.put(copy.user)
    for direction, *rates in copy.quotas:
        tables.user_quotas.put(copy.user.name, direction, Quota(*rates))
