"""Finds the names that a misspelt name may have been meant to be."""

from collections.abc import Iterable
from difflib import get_close_matches
from typing import Final

SIMILARITY_MIN: Final = 0.75
"""The similarity from which one name may be a misspelling of another, such as Jbos of Jobs."""

NAMES_MAX: Final = 3


def similar_names(name: str, existing: Iterable[str]) -> list[str]:
    """Return the other names that resemble this one, closest first. Case is ignored."""
    others = {other.casefold(): other for other in existing if other != name}
    matches = get_close_matches(name.casefold(), others, n=NAMES_MAX, cutoff=SIMILARITY_MIN)
    return [others[match] for match in matches]
