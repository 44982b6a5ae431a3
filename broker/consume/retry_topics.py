"""Finds the retry topics that are deleted together with a topic or a group.

`%RETRY%a_b` is the retry topic of group `a_b`, and also the legacy retry topic of group `a` for
topic `b`. Such a topic stays while another group or topic may use it.
"""

from collections.abc import Callable

from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.names import RETRY_PREFIX, pop_retry_topic_names, retry_topic_name


def of_topic(machine: ReplicatedState, topic: str) -> tuple[str, ...]:
    """Retry topics for messages that groups popped of this topic."""
    suffixes = (name.removeprefix(RETRY_PREFIX) for name in pop_retry_topic_names("", topic))
    retries = (
        name
        for suffix in suffixes
        for name in machine.topics.ending_with(suffix)
        if name.startswith(RETRY_PREFIX)
        and name.removeprefix(RETRY_PREFIX).removesuffix(suffix) in machine.groups
    )
    return tuple(
        name for name in retries if not _is_shared(machine, name, lambda _group, of: of != topic)
    )


def of_group(machine: ReplicatedState, group: str) -> tuple[str, ...]:
    """All retry topics of this group."""
    separate, shared = pop_retry_topic_names(group, "")
    popped = (
        name
        for name in machine.topics.starting_with(shared)
        if name.removeprefix(shared) in machine.topics
        and not _is_shared(machine, name, lambda other, _topic: other != group)
    )
    own = retry_topic_name(group)
    return (
        *((own,) if own in machine.topics else ()),
        *machine.topics.starting_with(separate),
        *popped,
    )


def _is_shared(
    machine: ReplicatedState, retries: str, is_other: Callable[[str, str], bool]
) -> bool:
    """Whether a retry topic may belong to another group or topic. `is_other` says whether a group
    and a topic are others."""
    name = retries.removeprefix(RETRY_PREFIX)
    return name in machine.groups or any(
        name[:at] in machine.groups
        and name[at + 1 :] in machine.topics
        and is_other(name[:at], name[at + 1 :])
        for at, letter in enumerate(name)
        if letter == "_"
    )
