"""Commands that change users, their policies and their quotas. They require feature level 2.

Only a super user may modify a super user's account. This rule is checked when the command is
applied, because the target user may have become a super user after the command was proposed.

Every command is idempotent and succeeds when it is repeated. This matters because mqadmin sends the
same request to every member, and an error would make the tool skip the remaining broker groups.
"""

from abc import ABC, abstractmethod

from attrs import evolve, frozen

from dledger_py.access.policies import PolicyRule
from dledger_py.access.users import TABLE_BYTES_MAX, User
from dledger_py.broker.state.change_times import USER
from dledger_py.broker.state.effects import UsersChanged
from dledger_py.broker.state.quotas import UNLIMITED, Quota
from dledger_py.broker.state.replies import Declined, Done, Reason, decline
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied


@frozen(kw_only=True)
class CreateUser:
    """Add a user, unless the name is already in use."""

    stamped_ms: int
    user: User

    def apply(self, tables: Tables, position: int) -> Applied:
        existing = tables.users.get(self.user.name)
        if existing is None:
            return _recorded(tables, self.user.name, self.stamped_ms, _put(tables, self.user))
        if evolve(existing, entries=()) == self.user:
            return Applied(Done(changed=False))
        return decline(Reason.EXISTS, f"user {existing.name} already exists")


@frozen(kw_only=True)
class UserChange(ABC):
    """The base class of commands that change an existing user."""

    stamped_ms: int
    name: str
    by_super: bool

    def apply(self, tables: Tables, position: int) -> Applied:
        user = tables.users.get(self.name)
        if user is None:
            return decline(Reason.UNKNOWN_USER, f"user {self.name} does not exist")
        if user.is_super and not self.by_super:
            return decline(Reason.FORBIDDEN, "only a super user may change a super user")
        return _recorded(tables, self.name, self.stamped_ms, self._change(tables, user))

    @abstractmethod
    def _change(self, tables: Tables, user: User) -> Applied:
        """Apply the command to a user that the proposer is allowed to change."""


@frozen(kw_only=True)
class UpdateUser(UserChange):
    """Update a user. Fields that are None are left unchanged."""

    encrypted_secret: str | None
    is_super: bool | None
    enabled: bool | None

    def _change(self, tables: Tables, user: User) -> Applied:
        updated_user = evolve(
            user,
            encrypted_secret=self.encrypted_secret or user.encrypted_secret,
            is_super=user.is_super if self.is_super is None else self.is_super,
            enabled=user.enabled if self.enabled is None else self.enabled,
        )
        return _put(tables, updated_user)


@frozen(kw_only=True)
class DeleteUser(UserChange):
    """Delete a user and the user's policy rules and quotas."""

    def apply(self, tables: Tables, position: int) -> Applied:
        if tables.users.get(self.name) is None:
            return _recorded(tables, self.name, self.stamped_ms, Applied(Done(changed=False)))
        return super().apply(tables, position)

    def _change(self, tables: Tables, user: User) -> Applied:
        tables.users.drop(user.name)
        tables.user_quotas.drop(user.name)
        return Applied(Done(changed=True), [UsersChanged()])


@frozen(kw_only=True)
class PutPolicies(UserChange):
    """Add policy rules, replacing any existing rules for the same resources."""

    entries: tuple[PolicyRule, ...]

    def _change(self, tables: Tables, user: User) -> Applied:
        merged = {entry.key: entry for entry in user.entries + self.entries}
        return _put(tables, evolve(user, entries=tuple(merged.values())))


@frozen(kw_only=True)
class DeletePolicies(UserChange):
    """Delete the rule for a (policy type, resource) key, or all rules if the key is None."""

    key: tuple[str, str] | None

    def _change(self, tables: Tables, user: User) -> Applied:
        remaining = tuple(entry for entry in user.entries if self.key not in (None, entry.key))
        return _put(tables, evolve(user, entries=remaining))


@frozen(kw_only=True)
class PutUserQuota(UserChange):
    """Replace a user's quota in one direction, `send` or `receive`. A rate of 0 is unlimited.

    This requires feature level 6.
    """

    direction: str
    messages_per_second: int
    bytes_per_second: int

    def _change(self, tables: Tables, user: User) -> Applied:
        quota = Quota(self.messages_per_second, self.bytes_per_second)
        previous = tables.user_quotas.get(user.name, self.direction) or UNLIMITED
        tables.user_quotas.put(user.name, self.direction, quota)
        return Applied(Done(changed=quota != previous))


def _put(tables: Tables, user: User) -> Applied:
    if tables.users.get(user.name) == user:
        return Applied(Done(changed=False))
    if not tables.users.has_room(user):
        return decline(
            Reason.TABLE_FULL, f"users and policies are limited to {TABLE_BYTES_MAX} bytes in total"
        )
    tables.users.put(user)
    return Applied(Done(changed=True), [UsersChanged()])


def _recorded(tables: Tables, name: str, stamped_ms: int, applied: Applied) -> Applied:
    """Record the time of a command's change unless it was declined, and return its result."""
    if not isinstance(applied.reply, Declined):
        tables.record_change(USER, name, stamped_ms)
    return applied
