"""Filters that select one consumer group's messages from a shared retry topic.

At feature levels 1 and 2, `%RETRY%a_b_c` contains the pop retries of consumer group `a` for topic
`b_c`, the pop retries of group `a_b` for topic `c`, and the pull retries of group `a_b_c`. Each
group has its own offset in that topic, and uses the record properties to skip other groups'
retries.

Invariant: No retry is lost. If a record's properties do not identify its owner, the record is
delivered.

See also: docs/decisions/pop-retry-topics.md.
"""

from collections.abc import Mapping
from functools import partial

from dledger_py.broker.filters.sql import SqlFilter
from dledger_py.broker.state import names
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.remoting.wire import properties as props


def own_retries_filter(state: ReplicatedState, group: str, stored_topic: str) -> SqlFilter | None:
    """Return the filter that a consumer group needs for one of its retry topics, or None."""
    if stored_topic == names.retry_topic_name(group):
        prefixes = (group[:index] for index, letter in enumerate(group) if letter == "_")
        other_groups = frozenset(prefix for prefix in prefixes if prefix in state.groups)
        if not other_groups:
            return None
        return SqlFilter(
            f"pull retries of {group}", partial(_is_pull_retry, stored_topic, other_groups)
        )
    if stored_topic.startswith(names.legacy_pop_retry_topic_name(group, "")):
        return SqlFilter(f"pop retries of {group}", partial(_is_pop_retry_of, stored_topic, group))
    return None


def _is_pull_retry(
    stored_topic: str, other_groups: frozenset[str], properties: Mapping[str, str]
) -> bool:
    return _owning_group(stored_topic, properties) not in other_groups


def _is_pop_retry_of(stored_topic: str, group: str, properties: Mapping[str, str]) -> bool:
    return not _was_sent_back(stored_topic, properties) and (
        _owning_group(stored_topic, properties) in (group, None)
    )


def _was_sent_back(stored_topic: str, properties: Mapping[str, str]) -> bool:
    """Check whether the record is a pull retry.

    Unlike other records, a pull retry starts out as a delayed message, so its `REAL_TOPIC` property
    names the retry topic.
    """
    return properties.get(props.REAL_TOPIC) == stored_topic


def _owning_group(stored_topic: str, properties: Mapping[str, str]) -> str | None:
    """Return the consumer group that owns a pop retry, or None for any other record."""
    if props.FIRST_POP_TIME not in properties or _was_sent_back(stored_topic, properties):
        return None
    suffix = f"_{properties.get(props.RETRY_TOPIC)}"
    if not stored_topic.endswith(suffix):
        return None
    return stored_topic.removeprefix(names.RETRY_PREFIX).removesuffix(suffix)
