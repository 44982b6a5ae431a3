"""Reads the definitions of broker groups, and decides which version is the cluster's.

A new broker group, `dledger health` and `dledger admin repairDefinitions` all use these rules.

See also: docs/decisions/peer-reports.md.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Final

import msgspec
from attrs import evolve, frozen

from dledger_py.remoting.commands.definitions import (
    TOPIC,
    Definition,
    DefinitionPage,
    Fingerprint,
    GetDefinitions,
)
from dledger_py.remoting.commands.json_bodies import MalformedBody

SIMULTANEOUS_MS: Final = 2_000
"""Changes that are this close may come from one command, which reaches the groups in any order. If
it changed one part of a definition that already differed, the times say nothing about the rest.
"""


@frozen(kw_only=True)
class Table:
    """One broker group's definitions of one kind, with their times on the reader's clock."""

    definitions: Mapping[str, Definition]
    is_adopting: bool = False
    creates_missing: bool = False

    def get(self, name: str) -> Definition:
        """Return a definition. It has no fingerprint if it does not exist."""
        return self.definitions.get(name) or Definition(name=name)

    def in_effect(self, name: str) -> Fingerprint | None:
        """Return the fingerprint of the definition that a client would get."""
        fingerprint = self.get(name).fingerprint
        return {} if fingerprint is None and self.creates_missing else fingerprint


Tables = Mapping[str, Table]
"""The tables of one kind, keyed by broker group."""


def decide(name: str, tables: Tables) -> str | None:
    """Return the broker group that has the cluster's version of a name, or None if it is undecided.

    The newest change wins, including a deletion. If no group has recorded a time, all groups must
    agree, because a group that lacks the definition may have deleted it under an earlier release.
    """
    versions = {group: table.get(name) for group, table in sorted(tables.items())}
    times = {group: v.changed_ms for group, v in versions.items() if v.changed_ms is not None}
    if times:
        newest = max(times, key=times.__getitem__)
        winner = versions[newest].fingerprint
        rivals = [group for group in times if times[newest] - times[group] < SIMULTANEOUS_MS]
        is_clear = winner is None or all(versions[group].fingerprint == winner for group in rivals)
        return newest if is_clear else None
    holders = [group for group, version in versions.items() if version.fingerprint is not None]
    is_agreed = holders and all(
        table.in_effect(name) == versions[holders[0]].fingerprint
        for group, table in tables.items()
        if group in holders or not table.is_adopting
    )
    return holders[0] if is_agreed else None


def missed_deletions(tables: Tables) -> dict[str, list[str]]:
    """Return the names whose newest change is a deletion, with the groups that still have them."""
    holders: dict[str, list[str]] = {}
    for group, table in sorted(tables.items()):
        for name, definition in table.definitions.items():
            if definition.fingerprint is not None:
                holders.setdefault(name, []).append(group)
    return {
        name: groups
        for name, groups in sorted(holders.items())
        if len(groups) < len(tables) and decide(name, tables) not in (None, *groups)
    }


def differences(kind: str, tables: Tables) -> dict[str, Tables]:
    """Return the names that differ, in order, each with the tables in which it matters.

    A topic matters only where it exists, because the operator chooses a topic's broker groups.
    """
    different: dict[str, Tables] = {}
    deleted = {} if kind == TOPIC else missed_deletions(tables)
    for name in sorted({name for table in tables.values() for name in table.definitions}):
        relevant = {
            group: table
            for group, table in tables.items()
            if kind != TOPIC or table.get(name).fingerprint is not None
        }
        versions = [table.in_effect(name) for table in relevant.values()]
        if name in deleted or any(version != versions[0] for version in versions):
            different[name] = relevant
    return different


def describe_difference(name: str, tables: Tables) -> str:
    """Name the parts of a definition that differ, and the broker groups that lack it."""
    fingerprints = {group: table.get(name).fingerprint for group, table in sorted(tables.items())}
    existing = [fingerprint for fingerprint in fingerprints.values() if fingerprint is not None]
    parts = [
        part
        for part in sorted({part for fingerprint in existing for part in fingerprint})
        if len({fingerprint.get(part) for fingerprint in existing}) > 1
    ]
    if missing := [group for group, fingerprint in fingerprints.items() if fingerprint is None]:
        parts.append(f"missing in {', '.join(missing)}")
    return ", ".join(parts)


async def read_table(
    ask: Callable[[GetDefinitions], Awaitable[bytes]],
    request: GetDefinitions,
    now_ms: Callable[[], int],
) -> Table:
    """Read all pages. *ask* returns a response's body, and *now_ms* is the reader's clock.

    **Raises** MalformedBody if a response is invalid, and whatever *ask* raises.
    """
    definitions: dict[str, Definition] = {}
    while True:
        body, received_ms = await ask(request), now_ms()
        try:
            page = msgspec.json.decode(body, type=DefinitionPage)
        except msgspec.DecodeError as error:
            raise MalformedBody(f"invalid page of definitions: {error}") from error
        for definition in page.definitions:
            if (changed_ms := definition.changed_ms) is not None:
                changed_ms = received_ms - max(0, page.now_ms - changed_ms)
            definitions[definition.name] = evolve(definition, changed_ms=changed_ms)
        if page.is_last or not page.definitions:
            return Table(
                definitions=definitions,
                is_adopting=page.is_adopting,
                creates_missing=page.creates_missing,
            )
        request = evolve(request, after=page.definitions[-1].name)
