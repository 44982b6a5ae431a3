"""The settings that the proxy sends to its clients. Source: GrpcClientSettingsManager.java."""

from typing import Final

from google.protobuf.duration_pb2 import Duration

from dledger_py.proxy.lite_groups import client_quota, lite_parent
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import ProxyError
from dledger_py.remoting.commands.groups import GroupConfig
from dledger_py.remoting.commands.heartbeats import (
    SQL_EXPRESSION,
    SubscriptionData,
    tag_subscription,
)
from dledger_py.remoting.commands.lite_names import NAME_LENGTH_MAX
from dledger_py.remoting.retry_policies import (
    DEFAULT_EXPONENTIAL,
    DEFAULT_POLICY,
    ExponentialPolicy,
    stored_policy,
)

SEND_ATTEMPTS: Final = 3
RECEIVE_BATCH: Final = 32
LONG_POLLING_S: Final = 20
EXPRESSION_CHARS_MAX: Final = 32_767  # the brokers' limit


def complete_for_producer(settings: pb.Settings, body_bytes_max: int) -> None:
    """Fill in the producer settings that the server controls."""
    settings.backoff_policy.max_attempts = SEND_ATTEMPTS
    settings.backoff_policy.exponential_backoff.CopyFrom(
        pb.ExponentialBackoff(initial=_duration(10), max=_duration(1000), multiplier=2)
    )
    settings.publishing.validate_message_type = True
    settings.publishing.max_body_size = body_bytes_max
    settings.metric.CopyFrom(pb.Metric(on=False))


def complete_for_consumer(settings: pb.Settings, group: GroupConfig) -> None:
    """Fill in the consumer settings that the server controls."""
    policy = retry_policy(group)
    settings.backoff_policy.CopyFrom(policy)
    if settings.user_agent.language == pb.NODE_JS and (delays := policy.customized_backoff.next):
        # The Node.js client ignores a customised back-off, and would stop after one attempt.
        settings.backoff_policy.exponential_backoff.CopyFrom(
            pb.ExponentialBackoff(initial=delays[0], max=delays[-1], multiplier=2)
        )
    settings.subscription.fifo = group.consume_message_orderly
    settings.subscription.receive_batch_size = RECEIVE_BATCH
    is_ordered = group.consume_message_orderly or lite_parent(group)
    if settings.user_agent.language == pb.GOLANG and is_ordered:
        # Go's push consumer continues with its batch while a failed message waits for its retry.
        settings.subscription.receive_batch_size = 1
    settings.subscription.long_polling_timeout.FromSeconds(LONG_POLLING_S)
    settings.subscription.lite_subscription_quota = client_quota(group)
    settings.subscription.max_lite_topic_size = NAME_LENGTH_MAX
    settings.metric.CopyFrom(pb.Metric(on=False))


def retry_policy(group: GroupConfig) -> pb.RetryPolicy:
    """Return a consumer group's maximum number of delivery attempts and its back-off."""
    policy = pb.RetryPolicy(max_attempts=min(group.retry_max_times + 1, 2**31 - 1))
    # Like Apache's proxy, honour the type of a policy that names no delays.
    is_exponential = group.group_retry_policy.get("type") == "EXPONENTIAL"
    default = DEFAULT_EXPONENTIAL if is_exponential else DEFAULT_POLICY
    delays = stored_policy(group.group_retry_policy) or default
    if isinstance(delays, ExponentialPolicy):
        policy.exponential_backoff.initial.FromMilliseconds(delays.initial_ms)
        policy.exponential_backoff.max.FromMilliseconds(delays.longest_ms)
        policy.exponential_backoff.multiplier = delays.multiplier
    else:
        # The clients start with the first delay, whereas brokers skip some.
        policy.customized_backoff.next.extend(map(_duration, delays.used_delays_ms))
    return policy


def to_subscription(topic: str, expression: pb.FilterExpression) -> SubscriptionData:
    """Convert a filter expression to a subscription. Brokers check the syntax of SQL filters.

    **Raises** ProxyError if the filter's type is unknown or its expression is invalid.
    """
    text = expression.expression
    if expression.type not in (pb.FILTER_TYPE_UNSPECIFIED, pb.TAG, pb.SQL):
        raise ProxyError(
            pb.ILLEGAL_FILTER_EXPRESSION,
            f"unknown filter type {expression.type}; use TAG or SQL",
        )
    if len(text) <= EXPRESSION_CHARS_MAX:
        if expression.type == pb.SQL and text:
            return SubscriptionData(topic=topic, sub_string=text, expression_type=SQL_EXPRESSION)
        if expression.type != pb.SQL and (not text or text.replace("||", "")):
            return tag_subscription(topic, text)
    raise ProxyError(pb.ILLEGAL_FILTER_EXPRESSION, "expression format is not correct")


def _duration(span_ms: int) -> Duration:
    return Duration(seconds=span_ms // 1000, nanos=span_ms % 1000 * 1_000_000)
