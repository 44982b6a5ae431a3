"""The feature level of a broker group: the rules by which its members apply the log.

While members are upgraded one after another, an entry must mean the same to all of them, and a
member stops at a command that it does not know. So new rules and new commands belong to a level.
Once all members know a higher level, the leader raises the group to it by an entry of the log
(`leadership.feature_levels`). Every member applies the entries before that one by the old rules.

| level | since | what it brings |
|---|---|---|
| 1 | 0.1.0 | |
| 2 | 0.2.0 | topics that are created again continue where they ended; recalls of 8 bytes; users |
| 3 | 0.3.0 | pop retry topics `%RETRY%group+topic`; deliveries that do not count as attempts |

Invariants: a level never falls, and what it means never changes. A member that does not know the
level of its group stops.
"""

from typing import Final

from attrs import define

FIRST: Final = 1

LIFECYCLES: Final = 2
"""Messages and offsets of a deleted topic or group do not return with the next one of its name."""

USERS: Final = 2
"""The commands about users and their policies exist."""

SEPARATE_RETRIES: Final = 3
"""Each pair of a group and a topic has a pop retry topic of its own (`names`)."""

EXACT_ATTEMPTS: Final = 3
"""A popped message can be returned without counting as an attempt (`SuspendMessages`), and a pop in
order counts an attempt only for the first message that was not acknowledged."""

PACKED_PROPERTIES: Final = 3
"""A waiting record may carry its message's properties in its body (`delay.waiting_records`)."""

HIGHEST: Final = 3
"""The highest level that this build knows."""


@define
class FeatureLevel:
    """The level of the group."""

    number: int = FIRST

    def has(self, level: int) -> bool:
        """Whether the rules of this level apply."""
        return self.number >= level
