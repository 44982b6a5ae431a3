"""Formats the lists of names in notes."""

from collections.abc import Iterable
from typing import Final

from dledger_py.admin.wording import listing

NAMES_SHOWN_MAX: Final = 20  # A note has to fit on a screen.

NO_USERS_NOTE: Final = (
    "No users were found. If the broker uses ACL 1.0, pass its plain_acl.yml with --plain-acl."
)


def list_names(names: Iterable[str]) -> str:
    """Return the names, sorted and quoted. A long list ends with the number of other names."""
    return listing(map(repr, sorted(set(names))), NAMES_SHOWN_MAX)
