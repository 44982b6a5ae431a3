"""Finds the retry topics to delete along with a topic or a consumer group.

`%RETRY%a_b` is the retry topic of consumer group `a_b`, but it is also the legacy pop retry topic
of group `a` for topic `b`. Such a topic is kept as long as another group or topic may be using it.
"""

from collections.abc import Callable

from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.names import RETRY_PREFIX, pop_retry_topic_names, retry_topic_name


def of_topic(state: ReplicatedState, topic: str) -> tuple[str, ...]:
    """Return the pop retry topics that should be deleted along with this topic."""
    suffix, legacy_suffix = (
        name.removeprefix(RETRY_PREFIX) for name in pop_retry_topic_names("", topic)
    )
    legacy_names = (
        name
        for name in state.topics.ending_with(legacy_suffix)
        if name.removeprefix(RETRY_PREFIX).removesuffix(legacy_suffix) in state.groups
    )
    return tuple(
        name
        for name in (*state.topics.ending_with(suffix), *legacy_names)
        if name.startswith(RETRY_PREFIX)
        and not _is_shared(state, name, lambda _group, other: other != topic)
    )


def of_group(state: ReplicatedState, group: str) -> tuple[str, ...]:
    """Return the retry topics that should be deleted along with this consumer group."""
    prefix, legacy_prefix = pop_retry_topic_names(group, "")
    legacy_pop_topics = (
        name
        for name in state.topics.starting_with(legacy_prefix)
        if name.removeprefix(legacy_prefix) in state.topics
        and not _is_shared(state, name, lambda other, _topic: other != group)
    )
    pull_retry_topic = retry_topic_name(group)
    return (
        *((pull_retry_topic,) if pull_retry_topic in state.topics else ()),
        *state.topics.starting_with(prefix),
        *legacy_pop_topics,
    )


def _is_shared(
    state: ReplicatedState, retry_topic: str, is_other: Callable[[str, str], bool]
) -> bool:
    """Check whether a retry topic may also belong to another consumer group or topic.

    `is_other(group, topic)` returns True if that pair is unaffected by the deletion.
    """
    name = retry_topic.removeprefix(RETRY_PREFIX)
    return name in state.groups or any(
        name[:index] in state.groups
        and name[index + 1 :] in state.topics
        and is_other(name[:index], name[index + 1 :])
        for index, letter in enumerate(name)
        if letter == "_"
    )
