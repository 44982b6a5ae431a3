"""The names of the topic and consumer group attributes that clients and brokers both use.

Source: RocketMQ's `TopicAttributes.java` and `SubscriptionGroupAttributes.java`.
"""

from typing import Final

# Topic attributes

MESSAGE_TYPE: Final = "message.type"
LITE_EXPIRATION: Final = "lite.topic.expiration"
"""The number of minutes after its last message at which a lite topic is deleted."""
PRIORITY_LOWEST: Final = "priority.lowest"
"""The number that tools show for the lowest priority level. This is an extension to RocketMQ."""
CLEANUP_POLICY: Final = "cleanup.policy"
RESERVE_TIME: Final = "reserve.time"
"""The number of hours for which the topic keeps a message."""
RESERVE_BYTES: Final = "reserve.bytes"
"""The number of bytes that the topic keeps per broker group. This is an extension to RocketMQ."""
RESERVE_MODE: Final = "reserve.mode"
"""`limits`, `forever` or `consumed` (see `retention_rules`). This is an extension to RocketMQ."""

# Attributes of both topics and consumer groups. They are extensions to RocketMQ.

QUOTA_MESSAGES_ATTRIBUTE: Final = "quota.messages.per.second"
QUOTA_BYTES_ATTRIBUTE: Final = "quota.bytes.per.second"

# Consumer group attributes

ORDER_SCOPE: Final = "order.scope"
"""What ordered pops keep in order: `queue` or `message_group`. This is an extension to RocketMQ."""
PRIORITY_FACTOR: Final = "priority.factor"
"""The percentage of pops that search the queues of a priority topic in order of priority."""
PRIORITY_RETRIES: Final = "priority.retries"
"""Whether retries `keep` their priority or come `last`. This is an extension to RocketMQ."""
LITE_PARENT: Final = "lite.bind.topic"
LITE_MODEL: Final = "lite.sub.model"
LITE_RESET_ON_EVICTION: Final = "lite.sub.reset.offset.exclusive"
LITE_RESET_ON_UNSUBSCRIBE: Final = "lite.sub.reset.offset.unsubscribe"
LITE_CLIENT_QUOTA: Final = "lite.sub.client.quota"
LITE_CLIENT_EVENTS_MAX: Final = "lite.sub.client.max.event.cnt"
LITE_WILDCARD: Final = "lite.sub.wildcard"

LITE_CLIENT_QUOTA_DEFAULT: Final = 2_000
