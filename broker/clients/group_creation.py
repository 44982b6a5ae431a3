"""Creates the consumer groups that clients name, with their retry topics.

Only the leader creates them, and only where the settings let it (`auto_create_groups`); RocketMQ's
own groups are created in any case.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import GroupNotFound
from dledger_py.broker.state import names
from dledger_py.broker.state.commands.topics_and_groups import EnsureGroups
from dledger_py.broker.state.groups import GroupConfig

ENSURED_MAX: Final = 1_000
"""Groups of one entry, a quarter of a megabyte with the longest names. All of them are created or
none is, and a heartbeat may name 100,000 (`client_table`): too many for one entry."""


def ensure_group(broker: BrokerContext, name: str) -> None:
    """Create the group of a consumer if it does not exist.

    Raises: GroupNotFound if only operators create groups.
    """
    if not may_exist(broker, name):
        raise GroupNotFound(name)
    ensure_groups(broker, (name,))


def ensure_groups(broker: BrokerContext, group_names: Iterable[str]) -> None:
    """Create those of the groups that do not exist, as far as the settings allow it."""
    for command in missing_groups(broker, group_names):
        broker.proposer.propose(command)


def missing_groups(broker: BrokerContext, group_names: Iterable[str]) -> Sequence[EnsureGroups]:
    """What a leader has to propose so that these groups exist; nothing if they do."""
    if not broker.leadership.leads:
        return ()
    return _creations(
        broker,
        [
            name
            for name in dict.fromkeys(group_names)
            if not _exists(broker, name) and may_exist(broker, name)
        ],
    )


def recreate_group(broker: BrokerContext, name: str) -> None:
    """Create a group again whose deletion was just proposed: its consumers go on, and would create
    it by their next heartbeat."""
    if broker.leadership.leads and broker.config.auto_create_groups:
        for command in _creations(broker, [name]):
            broker.proposer.propose(command)


def may_exist(broker: BrokerContext, name: str) -> bool:
    """Whether the group exists or may be created on use."""
    return (
        broker.config.auto_create_groups
        or name in broker.state.groups
        or names.is_system_group(name)
    )


def _exists(broker: BrokerContext, name: str) -> bool:
    state = broker.state
    return name in state.groups and names.retry_topic_name(name) in state.topics


def _creations(broker: BrokerContext, group_names: Sequence[str]) -> Sequence[EnsureGroups]:
    groups = [GroupConfig(name=name) for name in group_names]
    return [
        EnsureGroups(stamped_ms=broker.now_ms(), groups=tuple(groups[at : at + ENSURED_MAX]))
        for at in range(0, len(groups), ENSURED_MAX)
    ]
