"""Applies what a route says about its topic to a send. This module does no I/O.

The client owns these rules. A broker does not enforce them, because RocketMQ accepts the same
messages from Apache's clients.
"""

from dledger_py.client.errors import SendRefused
from dledger_py.client.produce import queue_choice
from dledger_py.client.produce.encoded_send import EncodedSend
from dledger_py.client.queues import Queue
from dledger_py.client.transport.route_tables import TopicRoute
from dledger_py.remoting.wire import properties as props


def ignores_priority(route: TopicRoute) -> bool:
    """Check whether a priority is known to have no effect. A send creates only ordinary topics."""
    return route.inherited or route.has_priorities is False


def priority_refusal(encoded: EncodedSend, route: TopicRoute) -> SendRefused:
    """Return the error for a send whose priority the topic would ignore."""
    state = "does not exist or is unavailable" if route.inherited else "has another type"
    return SendRefused(
        encoded.topic,
        encoded.unique_id,
        f"priority= needs a topic of type PRIORITY, but the topic {state}",
        retryable=route.inherited,
        hint=f"call ensure_topic({encoded.topic!r}, queues=LEVELS, message_type='PRIORITY'), or "
        "omit priority=",
    )


def lowest_level(encoded: EncodedSend, queues: tuple[Queue, ...]) -> tuple[Queue, ...]:
    """Return the queues of a priority topic that suit a message without a message group.

    The broker moves a message that has a priority to its level.
    """
    if encoded.has_group:
        return queues
    return tuple(queue for queue in queues if queue.queue_id == 0)


def place_by_key(encoded: EncodedSend, route: TopicRoute) -> None:
    """Choose the queue in a compacted or FIFO topic, unless the caller has chosen one.

    A compacted topic's message goes to the queue of its key. In a FIFO topic, the messages without
    a message group go to one queue, where they form a group of their own.

    **Raises** SendRefused if the keys of a batch belong to different queues.
    """
    if encoded.has_group or encoded.queue_id is not None or not route.key_queues:
        return
    if not route.is_compacted:
        encoded.key, encoded.is_ordered = "", True
        return
    # The broker rejects a message without a key.
    keys = [key for text in encoded.property_texts() if (key := props.find(text, props.KEYS))]
    if len({queue_choice.by_key(route.key_queues, key) for key in keys}) > 1:
        raise SendRefused(
            encoded.topic,
            encoded.unique_id,
            "the topic is compacted, and the keys of the batch belong to different queues",
            retryable=False,
            hint="send the messages separately",
        )
    if keys:
        encoded.key, encoded.is_ordered = keys[0], True
