"""Decides between a retry and a dead letter, for every kind of consumer.

See also: `consume.retry_messages` creates both, and docs/decisions/one-retry-rule.md has reasons.
"""

from attrs import frozen
from msgspec.json import decode as json_decode

from dledger_py.broker.state import names
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.remoting.commands.pop import parse_count
from dledger_py.remoting.consumed_topics import failed_pops
from dledger_py.remoting.retry_policies import stored_policy
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record


@frozen(kw_only=True)
class Judgement:
    """What follows a failed attempt of a popped message."""

    is_dead_letter: bool
    attempts_max: int | None = None
    """The consumer's limit, if the retry must record it because it is higher than the group's."""


def judge_report(
    group: GroupConfig, attempt: int, attempts_max: int | None, *, ordered: bool
) -> Judgement:
    """Judge a failure that a pop consumer has reported together with its own limit."""
    if not is_retried(group, attempt, attempts_max, ordered=ordered):
        return Judgement(is_dead_letter=True)
    must_record = not ordered and _exceeds_group_limit(group, attempts_max)
    return Judgement(is_dead_letter=False, attempts_max=attempts_max if must_record else None)


def is_retried(
    group: GroupConfig, attempt: int, attempts_max: int | None, *, ordered: bool = False
) -> bool:
    """Check whether a retry follows the failed `attempt`, of which the first is number 1.

    The consumer's limit applies, which is 0 if it rejects the message. Without one, the group's
    limit applies, except that only its consumer may give up an ordered message.
    """
    if attempts_max is not None:
        return max(0, attempt) < attempts_max  # A producer may have set a negative count.
    return ordered or attempt < 1 + group.retry_max_times


def policy_delay_ms(group: GroupConfig, attempt: int) -> int | None:
    """Return the delay after the failed `attempt`, or None if the group has no retry policy."""
    policy = stored_policy(json_decode(group.retry_policy))
    return None if policy is None else policy.delay_ms(attempt - 1)


def _exceeds_group_limit(group: GroupConfig, attempts_max: int | None) -> bool:
    """Check whether a consumer allows more attempts than its group."""
    return attempts_max is not None and attempts_max > 1 + group.retry_max_times


def recorded_attempts_max(group: GroupConfig, record: Record) -> int | None:
    """Return the consumer's limit for an attempt that ends without a report, if it is known."""
    if not names.is_retry_topic(record.topic):  # A forwarded message may have inherited one.
        return None
    attempts_max = parse_count(record.property(props.ATTEMPTS_MAX))
    return attempts_max if _exceeds_group_limit(group, attempts_max) else None


def is_last_pop(group: GroupConfig, record: Record) -> bool:
    """Check whether an unordered message that has failed becomes a dead letter when it is due."""
    return not is_retried(group, failed_pops(record) + 1, recorded_attempts_max(group, record))
