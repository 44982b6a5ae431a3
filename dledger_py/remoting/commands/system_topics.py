"""The names of the topics that RocketMQ reserves. Operators cannot create, change or delete them.

Source: TopicValidator.java, TopicConfigManager.java.
"""

from typing import Final

SYSTEM_TOPIC_PREFIX: Final = "rmq_sys_"

TEMPLATE_TOPIC: Final = "TBW102"
SELF_TEST_TOPIC: Final = "SELF_TEST_TOPIC"
BENCHMARK_TOPIC: Final = "BenchmarkTest"
OFFSET_MOVED_TOPIC: Final = "OFFSET_MOVED_EVENT"
SCHEDULE_TOPIC: Final = "SCHEDULE_TOPIC_XXXX"
HALF_TOPIC: Final = "RMQ_SYS_TRANS_HALF_TOPIC"
HALF_OP_TOPIC: Final = "RMQ_SYS_TRANS_OP_HALF_TOPIC"
TRACE_TOPIC: Final = "RMQ_SYS_TRACE_TOPIC"
TIMER_TOPIC: Final = "rmq_sys_wheel_timer"
CHECKPOINT_TOPIC: Final = "CHECKPOINT_TOPIC"
CHECKS_EXHAUSTED_TOPIC: Final = "TRANS_CHECK_MAX_TIME_TOPIC"

SYSTEM_TOPICS: Final = frozenset(
    {
        TEMPLATE_TOPIC,
        SELF_TEST_TOPIC,
        BENCHMARK_TOPIC,
        OFFSET_MOVED_TOPIC,
        SCHEDULE_TOPIC,
        HALF_TOPIC,
        HALF_OP_TOPIC,
        CHECKS_EXHAUSTED_TOPIC,
        TRACE_TOPIC,
        CHECKPOINT_TOPIC,
    }
)


def is_reserved_everywhere(name: str) -> bool:
    """Check whether a name is that of a system topic in every cluster."""
    return name in SYSTEM_TOPICS or name.startswith(SYSTEM_TOPIC_PREFIX)


def is_system_topic(name: str, *, cluster: str, broker: str) -> bool:
    """Check whether a name is that of a system topic in this broker group."""
    return is_reserved_everywhere(name) or name in {cluster, broker, reply_topic_name(cluster)}


def reply_topic_name(cluster: str) -> str:
    """Return the name of the reply topic for request-reply messaging."""
    return f"{cluster}_REPLY_TOPIC"
