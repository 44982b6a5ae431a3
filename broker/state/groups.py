"""The consumer groups of this broker group and their settings.

See also: `commands.topics_and_groups` changes this table, `clients.client_table` tracks the
connected consumers, and `offsets` stores the consumer offsets.
"""

from typing import Final

from attrs import frozen

from dledger_py.broker.state import names
from dledger_py.broker.state.config_tables import ConfigTable
from dledger_py.broker.state.group_attributes import GroupOptions, group_options

# This is half of TOPICS_MAX, because each group may have a retry topic. The limit affects the
# results of commands, so all members must use the same value.
GROUPS_MAX: Final = 50_000
# RocketMQ's default policy lists about twenty delays, and is far shorter than this limit.
RETRY_POLICY_LENGTH_MAX: Final = 1024
RETRY_QUEUES_MAX: Final = 1024


@frozen(kw_only=True)
class GroupConfig:
    """The settings of a consumer group, with the defaults of `SubscriptionGroupConfig.java`."""

    name: str
    consume_enable: bool = True
    consume_from_min_enable: bool = True
    consume_broadcast_enable: bool = True
    consume_message_orderly: bool = False
    retry_queues: int = 1
    retry_max_times: int = 16
    retry_policy: str = '{"type":"CUSTOMIZED"}'
    """The retry policy as compact JSON, exactly as sent. See `remoting.retry_policies`."""
    broker_id: int = 0
    which_broker_when_consume_slowly: int = 1
    notify_consumer_ids_changed_enable: bool = True
    sys_flag: int = 0
    consume_timeout_minutes: int = 15
    attributes: tuple[tuple[str, str], ...] = ()

    @property
    def options(self) -> GroupOptions:
        """The parsed attributes."""
        return group_options(self.attributes)


class Groups(ConfigTable[GroupConfig]):
    """The table of all consumer groups, including the predefined ones."""

    def get_or_default(self, name: str) -> GroupConfig:
        """Return a group's settings, or the defaults if the group does not exist."""
        return self.by_name.get(name) or GroupConfig(name=name)

    def options(self, name: str) -> GroupOptions:
        """Return a group's parsed attributes, or the defaults if the group does not exist."""
        config = self.by_name.get(name)
        return group_options(() if config is None else config.attributes)


def settings_error(config: GroupConfig) -> str | None:
    """Return an error message if the group's settings are invalid. The name is not checked."""
    if not 0 <= config.retry_queues <= RETRY_QUEUES_MAX:
        return (
            f"invalid retry queue count {config.retry_queues} for consumer group {config.name!r} "
            f"(expected 0 to {RETRY_QUEUES_MAX})"
        )
    if len(config.retry_policy) > RETRY_POLICY_LENGTH_MAX:
        return (
            f"retry policy for consumer group {config.name!r} is too long "
            f"({len(config.retry_policy)} characters, at most {RETRY_POLICY_LENGTH_MAX} are "
            "allowed)"
        )
    return None


def standard_groups() -> tuple[GroupConfig, ...]:
    """Return the predefined consumer groups, which tools use without creating them first."""
    return tuple(GroupConfig(name=name) for name in names.PREDEFINED_GROUPS)
