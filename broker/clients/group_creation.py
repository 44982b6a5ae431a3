"""Creates consumer groups and their retry topics when clients first use them.

Only the leader creates groups, and only if `auto_create_groups` is enabled. RocketMQ's system
groups are created regardless of that setting.
"""

from collections.abc import Iterable, Sequence
from itertools import batched
from typing import Final

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import GroupNotFound
from dledger_py.broker.state import names
from dledger_py.broker.state.commands.topics_and_groups import EnsureGroups
from dledger_py.broker.state.groups import GroupConfig

GROUPS_PER_ENTRY_MAX: Final = 1_000
"""The maximum number of consumer groups that one log entry creates.

With maximum-length names, a full entry is 250 kB. Each entry is applied atomically. A heartbeat may
list 100,000 groups (see `client_table`), which is too many for one entry.
"""


def ensure_group(broker: BrokerContext, name: str) -> None:
    """Create a consumer group if it does not exist.

    **Raises** GroupNotFound if it does not exist and may not be created automatically.
    """
    if not exists_or_can_be_created(broker, name):
        raise GroupNotFound(name)
    ensure_groups(broker, (name,))


def ensure_groups(broker: BrokerContext, group_names: Iterable[str]) -> None:
    """Create any of the consumer groups that do not exist, if the settings allow it."""
    for command in commands_for_missing_groups(broker, group_names):
        broker.proposer.propose(command)


def commands_for_missing_groups(
    broker: BrokerContext, group_names: Iterable[str]
) -> Sequence[EnsureGroups]:
    """Return the commands that the leader must propose to create any missing groups."""
    if not broker.leadership.leads:
        return ()
    missing = [
        GroupConfig(name=name)
        for name in dict.fromkeys(group_names)
        if not group_exists(broker, name) and exists_or_can_be_created(broker, name)
    ]
    return [
        EnsureGroups(stamped_ms=broker.now_ms(), groups=groups)
        for groups in batched(missing, GROUPS_PER_ENTRY_MAX)
    ]


def recreate_group(broker: BrokerContext, name: str) -> None:
    """Re-create a group whose deletion has just been proposed.

    The group's consumers are still running, so their next heartbeat would re-create it anyway.
    """
    if broker.leadership.leads and broker.config.auto_create_groups:
        groups = (GroupConfig(name=name),)
        broker.proposer.propose(EnsureGroups(stamped_ms=broker.now_ms(), groups=groups))


def exists_or_can_be_created(broker: BrokerContext, name: str) -> bool:
    """Check whether a consumer group exists or may be created automatically."""
    return (
        broker.config.auto_create_groups
        or name in broker.state.groups
        or names.is_system_group(name)
    )


def group_exists(broker: BrokerContext, name: str) -> bool:
    """Check whether a consumer group and its retry topic exist."""
    state = broker.state
    return name in state.groups and names.retry_topic_name(name) in state.topics
