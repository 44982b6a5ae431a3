"""Divides Raft's terms into epochs. Each forced promotion of a standby site starts a new epoch.

Two sites that cannot reach each other therefore never use the same term, and every comparison of
terms prefers the promoted site.

Invariants: The main site is promoted only in even epochs and the other site only in odd ones, so a
term alone shows which of them was promoted last.

See also: `raft.promotion`, and docs/decisions/standby-site.md for the reasons.
"""

from typing import Final

MAIN_SITE: Final = "main"
"""The site of a group's initial members."""

TERMS_PER_EPOCH: Final = 1_000_000_000
"""This is enough for one election per second for 31 years, and keeps terms readable in logs."""

EPOCH_MAX: Final = 30_000
"""The highest epoch, which leaves 48 bits of a signed 64-bit `state_version` for the index."""


def epoch_of(term: int) -> int:
    """Return the epoch to which a term belongs."""
    return term // TERMS_PER_EPOCH


def first_term_of(epoch: int) -> int:
    """Return the term in which the promotion that starts this epoch takes place."""
    return epoch * TERMS_PER_EPOCH


def is_promoted_in(site: str, term: int) -> bool:
    """Check whether the epoch of `term` belongs to `site`."""
    return epoch_of(term) % 2 == (site != MAIN_SITE)


def promotion_term(site: str, highest_term: int) -> int:
    """Return the term in which to promote `site`, given the highest term of the members."""
    step = 2 if is_promoted_in(site, highest_term) else 1
    return first_term_of(epoch_of(highest_term) + step)


def state_version(term: int, index: int) -> int:
    """Return a number that orders applied entries, even if they belong to different epochs."""
    return epoch_of(term) << 48 | index
