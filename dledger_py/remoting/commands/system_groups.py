"""The names of the consumer groups that RocketMQ reserves for its brokers and tools.

Source: MixAll.java, SubscriptionGroupManager.java.
"""

from typing import Final

SYSTEM_GROUP_PREFIX: Final = "CID_RMQ_SYS_"

PREDEFINED_GROUPS: Final = (
    "DEFAULT_PRODUCER",
    "DEFAULT_CONSUMER",
    "TOOLS_CONSUMER",
    "SCHEDULE_CONSUMER",
    "FILTERSRV_CONSUMER",
    "__MONITOR_CONSUMER",
    "CLIENT_INNER_PRODUCER",
    "SELF_TEST_P_GROUP",
    "SELF_TEST_C_GROUP",
    "CID_ONS-HTTP-PROXY",
    "CID_ONSAPI_PERMISSION",
    "CID_ONSAPI_OWNER",
    "CID_ONSAPI_PULL",
    "CID_RMQ_SYS_TRANS",
)


def is_system_group(name: str) -> bool:
    """Check whether a consumer group is predefined or internal. Such groups cannot be deleted."""
    return name in PREDEFINED_GROUPS or name.startswith(SYSTEM_GROUP_PREFIX)
