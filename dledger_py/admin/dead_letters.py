"""The dead letters of a consumer group: reading them, and sending them again.

Dead letters are an ordinary topic, `%DLQ%group`. Sending one again does not remove it. The copy
goes to the group's retry topic, so that only this group gets it, or to a topic that the operator
names. It is delivered immediately, and its retries count from zero. If the group pops, the broker
stores the copy in the group's pop retry topic instead (`broker/produce/resent_dead_letters.py`).
"""

from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Final

from dledger_py.admin.topic_reader import read_range
from dledger_py.client import Client, Message, Receipt
from dledger_py.client.errors import NoRoute
from dledger_py.remoting.wire import properties as props

DEAD_LETTER_PREFIX: Final = "%DLQ%"
RETRY_PREFIX: Final = "%RETRY%"

_OF_THE_COPY: Final = frozenset(
    {
        props.UNIQ_KEY,
        props.KEYS,
        props.TAGS,
        props.WAIT,
        props.SHARDING_KEY,
        props.DELAY,
        props.REAL_TOPIC,
        props.REAL_QUEUE_ID,
        props.MSG_REGION,
        props.TRACE_ON,
        props.CLUSTER,
        props.POP_CK,
        # It was committed already: as a half message it would not be delivered.
        props.TRANSACTION_PREPARED,
        props.PRODUCER_GROUP,
        props.TRANSACTION_ID,
    }
)
"""Properties that the copy gets anew, or that describe how the message became a dead letter."""


async def dead_letters(client: Client, group: str) -> AsyncIterator[Message]:
    """The group's dead letters, queue by queue, the oldest first; none if it never had any.

    Letters that arrive meanwhile are left out.
    """
    topic = DEAD_LETTER_PREFIX + group
    try:
        queues = await client.queues(topic)
    except NoRoute:
        return
    for queue in queues:
        begin = await client.min_offset(topic, queue.queue_id, broker=queue.broker)
        end = await client.max_offset(topic, queue.queue_id, broker=queue.broker)
        async with aclosing(read_range(client, queue, begin, end)) as messages:
            async for message in messages:
                yield message


async def send_again(client: Client, letter: Message, group: str, to: str | None) -> Receipt:
    """Store a dead letter once more, in the topic `to` or the group's retry topic.

    **Durability**, **Raises**: as `Client.send`.
    """
    kept = {
        name: value
        for name, value in letter.properties.items()
        if name not in _OF_THE_COPY and not name.startswith("TIMER_")
    }
    if to is not None:  # in that topic it is a new message, which groups may pull
        kept.pop(props.FIRST_POP_TIME, None)
    if len(props.encode(letter.properties).encode()) > props.PROPERTIES_SIZE_MAX // 2:
        # A large letter may have lost this mark of a copy, for which the broker makes room.
        kept.setdefault(props.ORIGIN_MESSAGE_ID, letter.offset_message_id)
    return await client.send(
        to or RETRY_PREFIX + group,
        letter.body,
        tag=letter.tag,
        keys=letter.keys,
        properties=kept,
        queue=0 if to is None else None,
    )
