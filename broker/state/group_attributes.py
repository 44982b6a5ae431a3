"""The attributes of consumer groups, which configure ordering, priorities, lite topics and quotas.

The request handler validates the attributes (see `attributes.apply_changes`). Early releases stored
any attribute without validating it, so an invalid value is read as the default.
"""

from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from attrs import frozen

from dledger_py.broker.state.attributes import QUOTA_ATTRIBUTES, Attribute, Attributes
from dledger_py.broker.state.names import TOPIC_LENGTH_MAX
from dledger_py.remoting.commands import attribute_names as keys

_FLAG: Final = Attribute(default="false", values=frozenset({"true", "false"}))
_TEXT: Final = Attribute(default="", length_max=TOPIC_LENGTH_MAX)

GROUP_ATTRIBUTES: Final[Mapping[str, Attribute]] = {
    keys.ORDER_SCOPE: Attribute(default="queue", values=frozenset({"queue", "message_group"})),
    keys.PRIORITY_FACTOR: Attribute(default="100", minimum=0, maximum=100),
    keys.PRIORITY_RETRIES: Attribute(default="keep", values=frozenset({"keep", "last"})),
    keys.LITE_PARENT: _TEXT,
    keys.LITE_MODEL: Attribute(default="Shared", values=frozenset({"Shared", "Exclusive"})),
    keys.LITE_RESET_ON_EVICTION: _FLAG,
    keys.LITE_RESET_ON_UNSUBSCRIBE: _FLAG,
    keys.LITE_CLIENT_QUOTA: Attribute(default=str(keys.LITE_CLIENT_QUOTA_DEFAULT)),
    # This attribute sizes a buffer in RocketMQ's brokers. It has no effect here.
    keys.LITE_CLIENT_EVENTS_MAX: Attribute(default="400", minimum=10),
    keys.LITE_WILDCARD: _TEXT,
    **QUOTA_ATTRIBUTES,
}


@frozen(kw_only=True)
class GroupOptions:
    """The parsed attributes of a consumer group."""

    by_message_group: bool
    """Whether ordered pops keep only the messages of each message group in order."""
    priority_percent: int
    retries_keep_priority: bool
    lite_parent: str
    """The topic whose lite topics the group consumes, or "" for an ordinary group."""
    is_exclusive: bool
    """Whether a new subscriber to a lite topic replaces the previous one."""
    resets_on_eviction: bool
    resets_on_unsubscribe: bool
    client_quota: int
    """The maximum number of lite topics per client, or -1 for no limit."""
    is_wildcard: bool
    """Whether every client receives messages from all lite topics of the parent."""


@lru_cache(maxsize=4096)  # Every pop needs the options.
def group_options(attributes: Attributes) -> GroupOptions:
    """Parse the attributes of a consumer group."""
    values = {key: attribute.default for key, attribute in GROUP_ATTRIBUTES.items()}
    for key, value in attributes:
        if key in values and GROUP_ATTRIBUTES[key].expectation(value) is None:
            values[key] = value
    return GroupOptions(
        by_message_group=values[keys.ORDER_SCOPE] == "message_group",
        priority_percent=int(values[keys.PRIORITY_FACTOR]),
        retries_keep_priority=values[keys.PRIORITY_RETRIES] == "keep",
        lite_parent=values[keys.LITE_PARENT],
        is_exclusive=values[keys.LITE_MODEL] == "Exclusive",
        resets_on_eviction=values[keys.LITE_RESET_ON_EVICTION] == "true",
        resets_on_unsubscribe=values[keys.LITE_RESET_ON_UNSUBSCRIBE] == "true",
        client_quota=int(values[keys.LITE_CLIENT_QUOTA]),
        is_wildcard=bool(values[keys.LITE_WILDCARD]),
    )
