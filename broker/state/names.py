"""Validates topic and consumer group names, and defines the names that the broker reserves.

See also: `topics.standard_topics` defines the settings of the reserved topics.

**Source**: RocketMQ's `TopicValidator.java`, `Validators.java` and `MixAll.java`.
"""

import re
from typing import Final

from dledger_py.remoting.commands.system_groups import PREDEFINED_GROUPS as PREDEFINED_GROUPS
from dledger_py.remoting.commands.system_groups import SYSTEM_GROUP_PREFIX as SYSTEM_GROUP_PREFIX
from dledger_py.remoting.commands.system_groups import is_system_group as is_system_group
from dledger_py.remoting.commands.system_topics import BENCHMARK_TOPIC as BENCHMARK_TOPIC
from dledger_py.remoting.commands.system_topics import CHECKPOINT_TOPIC as CHECKPOINT_TOPIC
from dledger_py.remoting.commands.system_topics import (
    CHECKS_EXHAUSTED_TOPIC as CHECKS_EXHAUSTED_TOPIC,
)
from dledger_py.remoting.commands.system_topics import HALF_OP_TOPIC as HALF_OP_TOPIC
from dledger_py.remoting.commands.system_topics import HALF_TOPIC as HALF_TOPIC
from dledger_py.remoting.commands.system_topics import OFFSET_MOVED_TOPIC as OFFSET_MOVED_TOPIC
from dledger_py.remoting.commands.system_topics import SCHEDULE_TOPIC as SCHEDULE_TOPIC
from dledger_py.remoting.commands.system_topics import SELF_TEST_TOPIC as SELF_TEST_TOPIC
from dledger_py.remoting.commands.system_topics import SYSTEM_TOPIC_PREFIX as SYSTEM_TOPIC_PREFIX
from dledger_py.remoting.commands.system_topics import SYSTEM_TOPICS as SYSTEM_TOPICS
from dledger_py.remoting.commands.system_topics import TEMPLATE_TOPIC as TEMPLATE_TOPIC
from dledger_py.remoting.commands.system_topics import TIMER_TOPIC as TIMER_TOPIC
from dledger_py.remoting.commands.system_topics import TRACE_TOPIC as TRACE_TOPIC
from dledger_py.remoting.commands.system_topics import is_system_topic as is_system_topic
from dledger_py.remoting.commands.system_topics import reply_topic_name as reply_topic_name
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX as DEAD_LETTER_PREFIX
from dledger_py.remoting.commands.topic_prefixes import RETRY_PREFIX as RETRY_PREFIX

TOPIC_LENGTH_MAX: Final = 127  # Several clients read a record's topic length as one signed byte.
GROUP_LENGTH_MAX: Final = 120  # The name %RETRY%<group> must fit in 127 characters.
DERIVED_TOPIC_LENGTH_MAX: Final = 255  # This is RocketMQ's limit for retry and dead-letter topics.

POP_RETRY_SEPARATOR: Final = "+"  # This character is not legal in group or topic names.

LITE_INDEX: Final = "$lite"
"""The name of the queue that indexes the messages of all lite topics (see `lite_topics`). It is not
a topic, and no topic can have this name.
"""

ARCHIVED_LITE_TOPICS: Final = "$lite$archived"
"""The name under which `rule_changes` records that archived lite messages may be needed again."""

BROKER_ONLY_TOPICS: Final = frozenset(
    {
        SCHEDULE_TOPIC,
        HALF_TOPIC,
        HALF_OP_TOPIC,
        CHECKS_EXHAUSTED_TOPIC,
        SELF_TEST_TOPIC,
        OFFSET_MOVED_TOPIC,
        TIMER_TOPIC,
    }
)

_LEGAL_NAME = re.compile(r"[%|A-Za-z0-9_-]+")


def topic_name_error(name: str) -> str | None:
    """Return an error message if a topic name is invalid, or None if it is valid."""
    is_derived = name.startswith((RETRY_PREFIX, DEAD_LETTER_PREFIX))
    return _name_error("topic", name, DERIVED_TOPIC_LENGTH_MAX if is_derived else TOPIC_LENGTH_MAX)


def is_legal_pop_retry_topic(name: str) -> bool:
    """Check whether `name` is a pop retry topic formed from valid group and topic names.

    Only the broker creates such topics, so `topic_name_error` rejects their names.
    """
    parts = split_pop_retry_topic(name)
    if parts is None or len(name) > DERIVED_TOPIC_LENGTH_MAX:
        return False
    group, topic = parts
    return group_name_error(group) is None and topic_name_error(topic) is None


def group_name_error(name: str) -> str | None:
    """Return an error message if a consumer group name is invalid, or None if it is valid."""
    return _name_error("group", name, GROUP_LENGTH_MAX)


def producers_may_send(topic: str) -> bool:
    """Check whether producers may send to the topic. Some topics are written only by the broker."""
    return topic not in BROKER_ONLY_TOPICS


def waits_for_operator(topic: str) -> bool:
    """Check whether a topic has dead letters or expired transactions, which an operator marks."""
    return is_dead_letter_topic(topic) or topic == CHECKS_EXHAUSTED_TOPIC


def is_retry_topic(topic: str) -> bool:
    """Check whether the topic is the retry topic of a consumer group."""
    return topic.startswith(RETRY_PREFIX)


def is_dead_letter_topic(topic: str) -> bool:
    """Check whether the topic is the dead-letter topic of a consumer group."""
    return topic.startswith(DEAD_LETTER_PREFIX)


def retry_topic_name(group: str) -> str:
    """Return the name of a consumer group's retry topic."""
    return RETRY_PREFIX + group


def dead_letter_topic_name(group: str) -> str:
    """Return the name of a consumer group's dead-letter topic."""
    return DEAD_LETTER_PREFIX + group


def pop_retry_topic_name(group: str, topic: str) -> str:
    """Return the name of the retry topic for popped messages that were not acknowledged in time."""
    return f"{RETRY_PREFIX}{group}{POP_RETRY_SEPARATOR}{topic}"


def legacy_pop_retry_topic_name(group: str, topic: str) -> str:
    """Return the pop retry topic name for feature levels 1 and 2.

    The broker still reads this topic at higher levels. The name is ambiguous, because different
    (group, topic) pairs can produce the same name (see `consume.retry_filters`).
    """
    return f"{RETRY_PREFIX}{group}_{topic}"


def pop_retry_topic_names(group: str, topic: str) -> tuple[str, str]:
    """Return the current and legacy pop retry topic names for a group and a topic."""
    return pop_retry_topic_name(group, topic), legacy_pop_retry_topic_name(group, topic)


def split_pop_retry_topic(name: str) -> tuple[str, str] | None:
    """Split a name from `pop_retry_topic_name` into (group, topic). Return None for other names."""
    group, separator, topic = name.removeprefix(RETRY_PREFIX).partition(POP_RETRY_SEPARATOR)
    return (group, topic) if separator and is_retry_topic(name) else None


def group_of_retry_topic(name: str) -> str:
    """Return the consumer group of a retry topic. A legacy pop retry topic is not recognised."""
    return name.removeprefix(RETRY_PREFIX).partition(POP_RETRY_SEPARATOR)[0]


def popped_topic(group: str, stored_topic: str) -> str:
    """Return the original topic if `stored_topic` is one of the group's pop retry topics.

    Otherwise, return `stored_topic` unchanged.
    """
    for prefix in pop_retry_topic_names(group, ""):
        if stored_topic.startswith(prefix):
            return stored_topic.removeprefix(prefix)
    return stored_topic


def revive_topic_name(cluster: str) -> str:
    """Return the name of the topic that RocketMQ uses to redeliver popped messages."""
    return f"{SYSTEM_TOPIC_PREFIX}REVIVE_LOG_{cluster}"


def broker_member_topic_name(broker: str) -> str:
    """Return the name of the topic that announces membership changes of a broker group."""
    return f"{SYSTEM_TOPIC_PREFIX}SYNC_BROKER_MEMBER_{broker}"


def _name_error(kind: str, name: str, length_max: int) -> str | None:
    if not name:
        return f"the {kind} name is empty"
    if len(name) > length_max:
        return (
            f"{kind} name {name[:32]!r}... is too long ({len(name)} characters, at most "
            f"{length_max} are allowed)"
        )
    if not _LEGAL_NAME.fullmatch(name):
        return f"invalid {kind} name {name!r}: may contain only letters, digits and % | _ -"
    return None
