"""Shares the replicated tables between teams, so that a team gains nothing from having many names.

A *team* is a name prefix in a user's policy, such as `Topic:shop-*`. A name belongs to the shortest
prefix that it matches, and retry and dead-letter topics belong to their consumer group's team.

Invariant: `Teams` is only a cache. It is built when a table is beyond its limit, and its results
depend on nothing but the tables.

See also: docs/decisions/fair-shares.md.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Any, Final, Protocol

from attrs import define, field, frozen

from dledger_py.access.users import User, Users
from dledger_py.broker.state import names
from dledger_py.broker.state.config_tables import ConfigTable, DataVersion
from dledger_py.broker.state.feature_level import FeatureLevel
from dledger_py.limits import Usage, capacity, has_room

NO_TEAM: Final = "names without a prefix"


class Shares(Protocol):
    """What a table needs from `Tables` in order to share its limit between consumer groups."""

    @property
    def feature_level(self) -> FeatureLevel: ...

    def has_room(self, limit: int, usage: Usage[str], group: str, amount: int = 1) -> bool: ...


@frozen
class Prefixes:
    """A function from the name of a topic or a group to its team."""

    kind: str
    """The type of the resources in policies, `Topic` or `Group`."""
    prefixes: frozenset[str] = frozenset()
    lengths: tuple[int, ...] = ()

    def __call__(self, name: str) -> str:
        resource = f"{self.kind}:{name}"
        if names.is_retry_topic(name):
            resource = f"Group:{names.group_of_retry_topic(name)}"
        elif names.is_dead_letter_topic(name):
            resource = f"Group:{name.removeprefix(names.DEAD_LETTER_PREFIX)}"
        for length in self.lengths:
            if resource[:length] in self.prefixes:
                return f"prefix {resource[:length].partition(':')[2]}*"
        return NO_TEAM


@define(eq=False)
class Teams:
    """The teams of either the topics or the consumer groups."""

    _team_of: Prefixes
    _users: tuple[User, ...] = ()
    _version: DataVersion | None = None
    _counted: set[str] = field(factory=set)
    _names: Usage[str] = field(factory=Usage)

    def may_grow(
        self, users: Users, limit: int, total: int, name: str, *usages: Usage[str]
    ) -> bool:
        """Check whether a name's team may add to a table, in which `usages` count each name's rows.

        The second half of the reserve is only for the teams that are within their share.
        """
        if total < (limit + capacity(limit)) // 2:
            return True
        self._read_policies(users)
        if (team := self._team_of(name)) == NO_TEAM:
            return True
        used = sum(usage.of_team(team, self._team_of) for usage in usages)
        return has_room(limit, total=total, used=used)

    def without_room(
        self, table: ConfigTable[Any], users: Users, new_names: Iterable[str], limit: int
    ) -> str | None:
        """Return a team whose share is too small for its new names, or None if all of them fit."""
        self._read_policies(users)
        if table.data_version != self._version:
            for name in self._counted ^ table.by_name.keys():
                self._names.add(self._team_of(name), 1 if name in table else -1)
            self._version, self._counted = table.data_version, set(table.by_name)
        added = Counter(map(self._team_of, new_names))
        fits = len(table) + added.total() <= capacity(limit)
        for team, count in added.items():
            if not (fits and self._names.has_room(limit, team, count)):
                return team
        return None

    def _read_policies(self, users: Users) -> None:
        if (current := tuple(users)) != self._users:
            resources = {entry.resource for user in current for entry in user.entries}
            patterns = resources - {"*", "Topic:*", "Group:*"}
            prefixes = frozenset(name[:-1] for name in patterns if name.endswith("*"))
            lengths = tuple(sorted(set(map(len, prefixes))))
            self._team_of = Prefixes(self._team_of.kind, prefixes, lengths)
            self._users, self._version, self._counted, self._names = current, None, set(), Usage()
