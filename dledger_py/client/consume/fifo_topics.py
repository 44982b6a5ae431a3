"""Stops a `Consumer` that would ignore the order of a FIFO topic without having been told to.

Unlike a pop consumer, it cannot follow the topic. It takes either locks or markers for all of its
queues, and it chooses between them before its topics have to exist.
"""

from collections.abc import Iterable

from attrs import define, field

from dledger_py.client.errors import ClientError, ConsumerFailed, ResponseError
from dledger_py.client.queues import Queue
from dledger_py.client.transport import retry
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.remoting.commands.attribute_names import MESSAGE_TYPE
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.topic_prefixes import RETRY_PREFIX
from dledger_py.remoting.commands.topics import GetTopic, TopicConfig
from dledger_py.remoting.wire.schema import Malformed


@define(eq=False)
class FifoCheck:
    """Requests the type of each topic once."""

    _requester: QueueRequester
    _checked_topics: set[str] = field(factory=set, init=False)

    async def check(self, topic: str, queues: Iterable[Queue]) -> None:
        """Ask the broker groups of the *queues* in turn, until one of them responds.

        **Raises** ConsumerFailed if the topic has the type FIFO, and ClientError if none responds.
        """
        if topic in self._checked_topics or topic.startswith(RETRY_PREFIX):
            return
        failure = None
        for queue in {queue.broker: queue for queue in queues}.values():
            try:
                message_type = await self._type_of(queue)
            except ClientError as error:
                failure = error
                continue
            if message_type == "FIFO":
                raise ConsumerFailed(
                    f"topic {topic!r} has the type FIFO, but this consumer does not keep its order",
                    hint="pass ordered=True, or ordered=False to ignore the order",
                )
            self._checked_topics.add(topic)
            return
        if failure is not None:
            raise failure

    async def _type_of(self, queue: Queue) -> str | None:
        """Return None if the broker withholds the type, as RocketMQ 4 does, which has no types."""
        request = GetTopic(topic=queue.topic)
        try:
            reply = await self._requester.request_once(queue, request, retry.ATTEMPT_TIMEOUT_S)
            return decode_body(TopicConfig, reply.body).attributes.get(MESSAGE_TYPE)
        except Malformed:
            return None
        except ResponseError as error:
            if retry.is_transient(error):
                raise
            return None
