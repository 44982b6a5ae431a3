"""Separates the retries of different consumer groups that are stored in one topic.

Below feature level 3, `%RETRY%a_b_c` holds the pop retries of group `a` for topic `b_c`, those of
group `a_b` for topic `c`, and the pull retries of group `a_b_c`. Each group has its own offset in
that topic, and skips the records whose properties show that they belong to another group.

Invariant: a record whose properties do not show its owner is delivered, so no retry is lost.

See also: docs/decisions/pop-retry-topics.md.
"""

from collections.abc import Mapping
from functools import partial

from dledger_py.broker.filters.sql import SqlFilter
from dledger_py.broker.state import names
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.remoting.wire import properties as props


def own_retries(state: ReplicatedState, group: str, stored_in: str) -> SqlFilter | None:
    """The filter for a group that reads one of its retry topics. None if it needs no filter."""
    if stored_in == names.retry_topic_name(group):
        prefixes = (group[:at] for at, letter in enumerate(group) if letter == "_")
        others = frozenset(prefix for prefix in prefixes if prefix in state.groups)
        if not others:
            return None
        return SqlFilter(f"pull retries of {group}", partial(_is_pull_retry, stored_in, others))
    if stored_in.startswith(names.legacy_pop_retry_topic_name(group, "")):
        return SqlFilter(f"pop retries of {group}", partial(_is_pop_retry_of, stored_in, group))
    return None


def _is_pull_retry(stored_in: str, others: frozenset[str], properties: Mapping[str, str]) -> bool:
    return _popped_by(stored_in, properties) not in others


def _is_pop_retry_of(stored_in: str, group: str, properties: Mapping[str, str]) -> bool:
    return not _was_sent_back(stored_in, properties) and (
        _popped_by(stored_in, properties) in (group, None)
    )


def _was_sent_back(stored_in: str, properties: Mapping[str, str]) -> bool:
    """Only a pull retry has waited as a delayed message, which names its retry topic."""
    return properties.get(props.REAL_TOPIC) == stored_in


def _popped_by(stored_in: str, properties: Mapping[str, str]) -> str | None:
    """The group whose pop retry this is; None if it is not recognizable as a pop retry."""
    if props.FIRST_POP_TIME not in properties or _was_sent_back(stored_in, properties):
        return None
    suffix = f"_{properties.get(props.RETRY_TOPIC)}"
    if not stored_in.endswith(suffix):
        return None
    return stored_in.removeprefix(names.RETRY_PREFIX).removesuffix(suffix)
