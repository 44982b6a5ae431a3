"""Limits the size of heartbeats; checked before anything of one is recorded.

What a client says about itself stays in the memory of every member while it is connected.
RocketMQ's clients check lengths before they send (`Validators.java`), its brokers check none; a
client without checks would fill the memory of all members.
"""

from typing import Final

from dledger_py.broker.state.names import DERIVED_TOPIC_LENGTH_MAX
from dledger_py.remoting.commands.heartbeats import HeartbeatData, SubscriptionData

BODY_BYTES_MAX: Final = 1024 * 1024
"""A subscription takes some 250 bytes: room for 4,000 topics. Decoding this much takes 10 ms."""

CLIENT_ID_LENGTH_MAX: Final = 255  # as RocketMQ's names; Java's ids have some 40 characters
GROUP_LENGTH_MAX: Final = 255  # of producers, `Validators.CHARACTER_MAX_LENGTH`
EXPRESSION_LENGTH_MAX: Final = 32_767  # a message's properties, and so its tag, are no longer
SUBSCRIPTIONS_MAX: Final = 1_000  # topics per group

SHOWN_MAX: Final = 32  # characters of a name that is too long, in the remark


def body_size_error(size: int) -> str | None:
    """The error for a heartbeat that is too large to be decoded, or None."""
    if size > BODY_BYTES_MAX:
        return f"a heartbeat of {size} bytes, at most {BODY_BYTES_MAX} are possible"
    return None


def heartbeat_error(data: HeartbeatData) -> str | None:
    """The error for a heartbeat with something too long or too much, or None. Names of consumer
    groups are checked by `names.group_name_error`: such groups are left out."""
    if error := _length_error("client id", data.client_id, CLIENT_ID_LENGTH_MAX):
        return error
    for producer in data.producer_data_set:
        if error := _length_error("producer group", producer.group_name, GROUP_LENGTH_MAX):
            return error
    for consumer in data.consumer_data_set:
        subscriptions = consumer.subscription_data_set
        if len(subscriptions) > SUBSCRIPTIONS_MAX:
            return (
                f"group {consumer.group_name!r} subscribes to {len(subscriptions)} topics,"
                f" at most {SUBSCRIPTIONS_MAX} are possible"
            )
        for subscription in subscriptions:
            if error := _subscription_error(subscription):
                return f"group {consumer.group_name!r}: {error}"
    return None


def _subscription_error(subscription: SubscriptionData) -> str | None:
    topic = subscription.topic
    if error := _length_error("topic", topic, DERIVED_TOPIC_LENGTH_MAX):
        return error
    length = max(len(subscription.sub_string), sum(map(len, subscription.tags_set)))
    if length > EXPRESSION_LENGTH_MAX:
        return (
            f"the expression for topic {topic!r} has {length} characters,"
            f" at most {EXPRESSION_LENGTH_MAX} are possible"
        )
    return None


def _length_error(kind: str, name: str, length_max: int) -> str | None:
    if len(name) <= length_max:
        return None
    return (
        f"{kind} {name[:SHOWN_MAX]!r}... has {len(name)} characters,"
        f" at most {length_max} are possible"
    )
