"""Stores whether each consumer group consumes a topic in pull mode or in pop mode.

Invariants: The table contains only the modes that operators have set, and the default is pull.
Modes are deleted together with their topic or group.

**Source**: RocketMQ's `MessageRequestModeManager.java`.
"""

from typing import Final

from attrs import define, field, frozen

from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.broker.state.cbor import Primitives
from dledger_py.broker.state.teams import Shares
from dledger_py.limits import Usage

PULL: Final = "PULL"
POP: Final = "POP"
MODES: Final = frozenset({PULL, POP})

MODES_MAX: Final = 100_000
"""The limit on modes, which the groups share. The limit affects the results of commands, so
raising it requires a coordinated upgrade.
"""


@frozen
class RequestMode:
    """The request mode of one consumer group for one topic."""

    mode: str = PULL
    pop_share_queues: int = 0
    """The number of additional consumers that share each queue. If the value is 0 or less, all
    consumers share all queues.
    """


@define
class RequestModes:
    """The request modes, keyed by topic and consumer group."""

    _modes: IndexedDict[tuple[str, str], RequestMode] = field(factory=IndexedDict)
    _usage: Usage[str] = field(factory=Usage)

    def get(self, topic: str, group: str) -> RequestMode | None:
        """Return the mode that was set, or None."""
        return self._modes.get((topic, group))

    def is_pop(self, topic: str, group: str) -> bool:
        """Check whether an operator has set the mode to pop."""
        mode = self._modes.get((topic, group))
        return mode is not None and mode.mode == POP

    def has_room(self, topic: str, group: str, shares: Shares) -> bool:
        """Check whether this mode can be set within the group's share of `MODES_MAX`."""
        return (topic, group) in self._modes or shares.has_room(MODES_MAX, self._usage, group)

    def put(self, topic: str, group: str, mode: RequestMode) -> bool:
        """Set the mode. Return False if it already had this value."""
        changed = self._modes.get((topic, group)) != mode
        self._usage.add(group, (topic, group) not in self._modes)
        self._modes[topic, group] = mode
        return changed

    def drop_topic(self, topic: str) -> None:
        """Remove the modes of a deleted topic."""
        for _topic, group in self._modes.remove_with(0, topic):
            self._usage.add(group, -1)

    def drop_group(self, group: str) -> None:
        """Remove the modes of a deleted group."""
        self._usage.add(group, -len(self._modes.remove_with(1, group)))

    def state(self) -> Primitives:
        """Return sorted rows of (topic, group, mode, pop_share_queues)."""
        return [
            [*key, mode.mode, mode.pop_share_queues] for key, mode in sorted(self._modes.items())
        ]
