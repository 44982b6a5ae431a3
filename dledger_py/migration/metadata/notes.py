"""Formats the lists of names in notes."""

from collections.abc import Iterable
from typing import Final

NAMES_SHOWN_MAX: Final = 20  # A note has to fit on a screen.

NO_USERS_NOTE: Final = (
    "No users were found. If the broker uses ACL 1.0, pass its plain_acl.yml with --plain-acl."
)


def list_names(names: Iterable[str]) -> str:
    """Return the names, sorted and quoted. A long list ends with the number of other names."""
    unique = sorted(set(names))
    shown = ", ".join(map(repr, unique[:NAMES_SHOWN_MAX]))
    hidden = len(unique) - NAMES_SHOWN_MAX
    return f"{shown} and {hidden} more" if hidden > 0 else shown
