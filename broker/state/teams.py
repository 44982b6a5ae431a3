"""Shares the tables of topics and of consumer groups between teams.

A *team* is a name prefix in a user's policy, such as `Topic:shop-*`. A name belongs to the shortest
prefix that it matches, and retry and dead-letter topics belong to their consumer group's team. All
other names count as one team.

Invariant: `Teams` is only a cache. It is built when a table is near its limit, and its results
depend on nothing but the tables.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Any, Final

from attrs import define, field

from dledger_py.access.users import User, Users
from dledger_py.broker.state import names
from dledger_py.broker.state.config_tables import ConfigTable, DataVersion
from dledger_py.limits import Usage, capacity

NO_TEAM: Final = "names without a prefix"


@define(eq=False)
class Teams:
    """Counts each team's names in one table."""

    _kind: str
    """The type of the table's resources in policies, `Topic` or `Group`."""
    _users: tuple[User, ...] = ()
    _prefixes: frozenset[str] = frozenset()
    _lengths: tuple[int, ...] = ()
    _version: DataVersion | None = None
    _counted: set[str] = field(factory=set)
    _usage: Usage[str] = field(factory=Usage)

    def without_room(
        self, table: ConfigTable[Any], users: Users, new_names: Iterable[str], limit: int
    ) -> str | None:
        """Return a team whose share is too small for its new names, or None if all of them fit."""
        self._update(table, users)
        added = Counter(map(self._team_of, new_names))
        fits = len(table) + added.total() <= capacity(limit)
        for team, count in added.items():
            if not (fits and self._usage.has_room(limit, team, count)):
                return team
        return None

    def _update(self, table: ConfigTable[Any], users: Users) -> None:
        if (current := tuple(users)) != self._users:
            resources = {entry.resource for user in current for entry in user.entries}
            patterns = resources - {"*", "Topic:*", "Group:*"}
            self._prefixes = frozenset(name[:-1] for name in patterns if name.endswith("*"))
            self._lengths = tuple(sorted(set(map(len, self._prefixes))))
            self._users, self._version, self._counted, self._usage = current, None, set(), Usage()
        if table.data_version != self._version:
            for name in self._counted ^ table.by_name.keys():
                self._usage.add(self._team_of(name), 1 if name in table else -1)
            self._version, self._counted = table.data_version, set(table.by_name)

    def _team_of(self, name: str) -> str:
        resource = f"{self._kind}:{name}"
        if names.is_retry_topic(name):
            resource = f"Group:{names.group_of_retry_topic(name)}"
        elif names.is_dead_letter_topic(name):
            resource = f"Group:{name.removeprefix(names.DEAD_LETTER_PREFIX)}"
        for length in self._lengths:
            if resource[:length] in self._prefixes:
                return f"prefix {resource[:length].partition(':')[2]}*"
        return NO_TEAM
