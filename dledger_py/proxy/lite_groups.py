"""Reads the lite topic settings of a consumer group, and checks that a client matches them.

A *lite group* is a consumer group that is bound to a parent topic. The brokers enforce these
settings too. The proxy checks them first so that clients get the same statuses as from Apache's
proxy.

Source: RocketMQ's ClientProcessor.java.
"""

from typing import Final

from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import ProxyError
from dledger_py.remoting.commands import attribute_names as keys
from dledger_py.remoting.commands.groups import GroupConfig

LITE_CLIENT_TYPES: Final = frozenset({pb.LITE_PUSH_CONSUMER, pb.LITE_SIMPLE_CONSUMER})

_UNLIMITED: Final = 2**31 - 1  # Clients would refuse every subscription if the quota were negative.


def lite_parent(group: GroupConfig) -> str:
    """Return the topic to which a lite group is bound, or "" for an ordinary group."""
    return group.attributes.get(keys.LITE_PARENT, "")


def client_quota(group: GroupConfig) -> int:
    """Return the number of lite topics to which each client of the group may subscribe."""
    try:
        quota = int(group.attributes[keys.LITE_CLIENT_QUOTA])
    except KeyError, ValueError:
        return keys.LITE_CLIENT_QUOTA_DEFAULT
    return quota if 0 <= quota < _UNLIMITED else _UNLIMITED


def client_type_error(client_type: int, group: GroupConfig) -> ProxyError | None:
    """Return an error unless the consumer and its group are both lite or both ordinary."""
    is_lite_client = client_type in LITE_CLIENT_TYPES
    if is_lite_client == bool(lite_parent(group)):
        return None
    reason = "regular group cannot" if is_lite_client else "lite group must"
    return ProxyError(pb.ILLEGAL_CONSUMER_GROUP, f"{reason} use LITE mode: {group.group_name}")


def check_parent(group: GroupConfig, topic: str) -> None:
    """Check that a consumer group may consume the lite topics of `topic`.

    **Raises** ProxyError if the group is not bound to that topic.
    """
    parent = lite_parent(group)
    if parent == topic:
        return
    name = group.group_name
    raise ProxyError(
        pb.ILLEGAL_TOPIC,
        f"lite group {name} is expected to bind topic {parent}, but actual is {topic}"
        if parent
        else f"group {name} is not a lite group; set its attribute {keys.LITE_PARENT} to {topic}",
    )
