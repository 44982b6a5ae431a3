"""Plans a change to policy entries, for the commands, the console and `Admin`.

See also: `access.widening` decides what needs the operator's consent.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from attrs import evolve, frozen

from dledger_py.access.policies import PolicyRule, parse_acl
from dledger_py.access.widening import combined_denial, widenings
from dledger_py.admin.access.records import PolicyEntry, as_acls
from dledger_py.admin.costs.check import Cost

LISTED_MAX: Final = 10  # Further rights are only counted.

StoredEntries = Mapping[PolicyEntry, Sequence[str]]
"""One user's entries, each with the broker groups that lack it, as `Admin.policies` returns."""


@frozen(kw_only=True)
class PolicyChange:
    """What adding or removing some entries of one user amounts to."""

    entries: tuple[PolicyEntry, ...]
    """The entries to store. A denial includes the existing denial of its resource, if it can."""
    replaced: tuple[PolicyEntry, ...]
    """The existing entries that are replaced or removed."""
    costs: tuple[Cost, ...]
    """The rights that the change widens."""


def plan_change(
    stored: StoredEntries,
    added: Sequence[PolicyEntry] = (),
    removed: Collection[PolicyEntry] = (),
) -> PolicyChange:
    """Plan a change of one user's entries. **Raises** ValueError if an added entry is invalid."""
    kept = [entry for entry in stored if entry not in removed]
    entries = [_with_existing_denials(entry, kept) for entry in added]
    keys = {entry.key for entry in (*entries, *removed)}
    costs: list[Cost] = []
    for before in versions(stored):
        after = [*(entry for entry in before if entry.key not in keys), *entries]
        costs += widening_costs(before, after, named=added)
    return PolicyChange(
        entries=tuple(entries),
        replaced=tuple(entry for entry in stored if entry.key in keys and entry not in entries),
        costs=tuple(dict.fromkeys(costs)),
    )


def widening_costs(
    before: Collection[PolicyEntry],
    after: Collection[PolicyEntry],
    named: Iterable[PolicyEntry] = (),
) -> list[Cost]:
    """Describe the rights that a change of one user's entries widens."""
    found = widenings(_rules(before), _rules(after), _rules(named))
    if not found:
        return []
    user = next(iter(after)).user
    rights = "; ".join(map(str, found[:LISTED_MAX]))
    rest = f"; and {len(found) - LISTED_MAX} more" if len(found) > LISTED_MAX else ""
    return [Cost(f"This widens the rights of {user}, who is then also allowed {rights}{rest}.")]


def becoming_super(user: str) -> Cost:
    return Cost(f"This widens the rights of {user}, who then has all permissions.")


def by_user(entries: StoredEntries) -> defaultdict[str, dict[PolicyEntry, Sequence[str]]]:
    """Split the result of `Admin.policies` by user."""
    users: defaultdict[str, dict[PolicyEntry, Sequence[str]]] = defaultdict(dict)
    for entry, missing_in in entries.items():
        users[entry.user][entry] = missing_in
    return users


def versions(stored: StoredEntries) -> list[list[PolicyEntry]]:
    """Return the entries of each broker group that lacks some, and of a group that lacks none."""
    groups = sorted({group for missing_in in stored.values() for group in missing_in})
    versions = [[entry for entry in stored if group not in stored[entry]] for group in groups]
    can_have_all = len({entry.key for entry in stored}) == len(stored)
    return [*versions, list(stored)] if can_have_all else versions


def _with_existing_denials(entry: PolicyEntry, stored: Iterable[PolicyEntry]) -> PolicyEntry:
    (rule,) = _rules([entry])
    entry = evolve(entry, resource=rule.resource)
    for existing in _rules(other for other in stored if other.key == entry.key):
        rule = combined_denial(existing, rule)
    return evolve(entry, actions=rule.actions, source_ips=rule.sources)


def _rules(entries: Iterable[PolicyEntry]) -> list[PolicyRule]:
    return [rule for entry in entries for rule in parse_acl(*as_acls([entry]))]
