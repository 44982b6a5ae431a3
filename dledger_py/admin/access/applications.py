"""The policy entries that let an application do everything ordinary with its own names."""

import re
from collections.abc import Iterable
from typing import Final

from dledger_py.admin.access.records import PolicyEntry, entries_for
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX, PERIODIC_PREFIX

ACTIONS: Final = ("Pub", "Sub", "Get", "Create", "Update")
"""Delete is missing, because no client needs it and a deleted topic cannot be restored."""


def application_entries(user: str, patterns: Iterable[str]) -> list[PolicyEntry]:
    """Return the entries for names such as `orders`, and prefixes such as `shop-*`.

    **Raises** ValueError if a pattern is invalid.
    """
    entries: list[PolicyEntry] = []
    for name in (name for pattern in patterns for name in _own_names(pattern)):
        entries += entries_for(user, [f"Topic:{name}", f"Group:{name}"], ACTIONS, allows=True)
        entries += entries_for(user, [f"Topic:{DEAD_LETTER_PREFIX}{name}"], ["All"], allows=True)
    return list(dict.fromkeys(entries))


def _own_names(pattern: str) -> list[str]:
    """Return a pattern, and the patterns that periodic jobs and a namespace derive from it."""
    if not re.fullmatch(r"\*|[\w|-][\w%|-]{0,199}\*?", pattern, re.ASCII):
        raise ValueError(
            f"invalid name {pattern[:64]!r}: expected the name of topics and consumer groups, or "
            "a prefix in quotes, such as 'shop-*'"
        )
    if pattern == "*":
        return [pattern]
    namespace = re.fullmatch(r"([\w-]+)-\*", pattern)
    return [pattern, PERIODIC_PREFIX + pattern, *([f"{namespace[1]}%*"] if namespace else [])]
