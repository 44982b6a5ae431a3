"""Formats the lists of names in messages for operators."""

from collections.abc import Iterable
from typing import Final

NAMES_MAX: Final = 10
"""The number of names after which a list is abbreviated, so that it fits on a few lines."""


def listing(names: Iterable[str], most: int = NAMES_MAX) -> str:
    """Join names for a message, and abbreviate a long list."""
    all_names = list(names)
    more = f" and {len(all_names) - most} more" if len(all_names) > most else ""
    return ", ".join(all_names[:most]) + more
