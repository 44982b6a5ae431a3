"""The rules for a group whose members are at two sites. This module does no I/O.

The voters are at the *active* site. The members at the other site are *standby members*: learners
that are never promoted automatically. A switch or a forced promotion exchanges the two roles.

Invariants: A group has at most two sites, and one of them is `MAIN_SITE`.

See also: `raft.promotion` for the steps of a promotion, and `site_control` for performing them.
"""

import re
from collections.abc import Collection, Sequence
from typing import Final, Protocol

from attrs import evolve

from dledger_py.ledger.membership.member_info import Fork, decode, encode
from dledger_py.raft.membership import Configuration
from dledger_py.raft.types import Entry, NodeId
from dledger_py.terms import MAIN_SITE

_NAME: Final = re.compile(r"[a-z][a-z0-9-]{0,31}")


class StandbyGuard(Protocol):
    """Keeps a standby member's log from getting ahead of the data that is stored beside it."""

    def accepts(self, entries: Sequence[Entry]) -> bool:
        """Check whether the entries may be appended. If not, the leader sends them again."""
        ...

    async def prefetch(self) -> None:
        """Fetch the data that a complete copy of the log needs, before it replaces the log."""
        ...


def check_site(site: str, existing: Collection[str]) -> None:
    """**Raises** ValueError unless a group with the `existing` sites may have members at `site`."""
    if not _NAME.fullmatch(site):
        raise ValueError(
            f"invalid site name {site!r:.60}: expected up to 32 lower-case letters, digits and "
            "hyphens, starting with a letter"
        )
    if site != MAIN_SITE and (others := set(existing) - {MAIN_SITE, site}):
        raise ValueError(
            f"cannot add the site {site!r}: a group has at most two sites, and this group's are "
            f"{MAIN_SITE!r} and {others.pop()!r}"
        )


def promoted(configuration: Configuration, voters: Collection[str], fork: Fork) -> Configuration:
    """Return the configuration with which `voters` take over. The other members become learners.

    Every member's metadata records the fork, so that it outlasts the removal of some of them.
    """
    return Configuration(
        voters=tuple(map(NodeId, voters)),
        learners=tuple(name for name in configuration.members if name not in voters),
        details=tuple(
            (name, encode(evolve(decode(raw), fork=fork))) for name, raw in configuration.details
        ),
    )
