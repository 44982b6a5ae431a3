"""Size limits for heartbeats. They are checked before any part of a heartbeat is recorded.

Every member keeps the data from a client's heartbeat in memory while the client is connected.
RocketMQ's clients validate lengths before sending (`Validators.java`), but its brokers do not.
Without these limits, a client that skips validation could exhaust the memory of all members.
"""

from typing import Final

from dledger_py.broker.state.names import DERIVED_TOPIC_LENGTH_MAX
from dledger_py.remoting.commands.heartbeats import HeartbeatData, SubscriptionData

BODY_BYTES_MAX: Final = 1024 * 1024
"""The maximum size of a heartbeat body. A subscription uses about 250 bytes, so this is enough for
4,000 topics. Decoding a body of this size takes 10 ms.
"""

CLIENT_ID_LENGTH_MAX: Final = 255  # RocketMQ's name limit. Java ids are about 40 characters.
GROUP_LENGTH_MAX: Final = 255  # for producer groups; `Validators.CHARACTER_MAX_LENGTH`
EXPRESSION_LENGTH_MAX: Final = 32_767  # No tag can exceed the property size limit.
SUBSCRIPTIONS_MAX: Final = 1_000  # topics per consumer group

QUOTED_CHARACTERS_MAX: Final = 32  # characters of an overlong name to quote in the error


def body_size_error(size: int) -> str | None:
    """Return an error message if the heartbeat is too large to decode, or None."""
    if size > BODY_BYTES_MAX:
        return f"the heartbeat is {size} bytes, but the limit is {BODY_BYTES_MAX}"
    return None


def heartbeat_error(data: HeartbeatData) -> str | None:
    """Return an error message if any part of the heartbeat exceeds a limit, or None.

    Consumer group names are checked separately by `names.group_name_error`, and groups with invalid
    names are ignored.
    """
    if error := _length_error("client id", data.client_id, CLIENT_ID_LENGTH_MAX):
        return error
    for producer in data.producer_data_set:
        if error := _length_error("producer group", producer.group_name, GROUP_LENGTH_MAX):
            return error
    for consumer in data.consumer_data_set:
        subscriptions = consumer.subscription_data_set
        if len(subscriptions) > SUBSCRIPTIONS_MAX:
            return (
                f"group {consumer.group_name!r} subscribes to {len(subscriptions)} topics, but "
                f"the limit is {SUBSCRIPTIONS_MAX}"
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
            f"the expression for topic {topic!r} has {length} characters, but the limit is "
            f"{EXPRESSION_LENGTH_MAX}"
        )
    return None


def _length_error(kind: str, name: str, length_max: int) -> str | None:
    if len(name) <= length_max:
        return None
    return (
        f"{kind} {name[:QUOTED_CHARACTERS_MAX]!r}... has {len(name)} characters, but the limit "
        f"is {length_max}"
    )
