"""Reads the settings of topics that affect a pop consumer.

A consumer works without these settings, so a refusal is not an error.
"""

from typing import Final

from dledger_py.client.errors import ClientError
from dledger_py.client.messages import Message
from dledger_py.client.queues import Queue
from dledger_py.client.transport import retry
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.remoting.commands.attribute_names import MESSAGE_TYPE
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.topics import GetTopic, TopicConfig
from dledger_py.remoting.wire import properties as property_text
from dledger_py.remoting.wire.schema import Malformed

_DELAY_PROPERTIES: Final = (
    property_text.DELAY,
    property_text.TIMER_DELAY_MS,
    property_text.TIMER_DELAY_SEC,
    property_text.TIMER_DELIVER_MS,
    property_text.REAL_TOPIC,
)


def was_delayed(message: Message) -> bool:
    """Check whether *message* has a property that its producer or the broker sets for a delay."""
    return any(name in message.properties for name in _DELAY_PROPERTIES)


async def is_priority_topic(requester: QueueRequester, queue: Queue) -> bool:
    """Check whether the topic of *queue* is known to have the type `PRIORITY`."""
    if requester.is_apache(queue):
        return False
    try:
        request = GetTopic(topic=queue.topic)
        reply = await requester.request(queue, request, retry.ATTEMPT_TIMEOUT_S)
        return decode_body(TopicConfig, reply.body).attributes.get(MESSAGE_TYPE) == "PRIORITY"
    except (ClientError, Malformed):
        return False
