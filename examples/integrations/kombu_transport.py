"""A Kombu transport for Celery. Each task queue is a topic that workers consume with pop.

A task with a countdown waits in the broker, not in a worker. A task that is not acknowledged within
`invisible_s` is redelivered, and a rejected task becomes a dead letter.

Not supported: fanout (remote control, events), priorities, purging, the `rpc://` result backend.
"""

from contextlib import ExitStack
from datetime import datetime
from queue import Empty

from kombu.transport import virtual
from kombu.utils import json

from dledger_py.client import ClientError
from dledger_py.client.shared import SharedClient

RECEIVE_TIMEOUT_S = 0.05  # Kombu polls a worker's queues in turn.


class Channel(virtual.Channel):
    from_transport_options = ("name_servers", "invisible_s")
    name_servers = "127.0.0.1:9876"
    invisible_s = 300
    do_restore = False  # The broker keeps unacknowledged messages.

    def __init__(self, connection, **options):
        super().__init__(connection, **options)
        self._mq = SharedClient(self.name_servers)
        self._stack = ExitStack()
        self._stack.callback(self._mq.close)
        self._consumers = {}
        self._unacknowledged = {}

    def _put(self, queue, message, **options):
        eta = message["headers"].get("eta")
        due = datetime.fromisoformat(eta).astimezone() if eta else None
        self._mq.send(topic_of(queue), json.dumps(message).encode(), delay=due)

    def _get(self, queue, timeout=None):
        if queue not in self._consumers:
            topic = topic_of(queue)
            consumer = self._mq.pop_consumer(
                f"{topic}-workers",
                topic,
                invisible_s=self.invisible_s,
                concurrency=self.qos.prefetch_count or 16,
            )
            self._consumers[queue] = self._stack.enter_context(consumer)
        if (message := self._consumers[queue].receive(RECEIVE_TIMEOUT_S)) is None:
            raise Empty
        tag = self._next_delivery_tag()  # Use a new tag, because a message may be redelivered.
        try:
            payload = json.loads(message.body)
            payload["properties"]["delivery_tag"] = tag
        except (ValueError, KeyError, TypeError):  # Kombu did not send this message.
            message.reject()
            raise Empty from None
        self._unacknowledged[tag] = message
        return payload

    def basic_ack(self, delivery_tag, multiple=False):
        self._unacknowledged.pop(delivery_tag).ack()
        self.qos.ack(delivery_tag)

    def basic_reject(self, delivery_tag, requeue=False):
        message = self._unacknowledged.pop(delivery_tag)
        if requeue:
            message.nack(retry_after=1)
        else:
            message.reject()
        self.qos.ack(delivery_tag)

    def close(self):
        super().close()
        self._stack.close()


class Transport(virtual.Transport):
    Channel = Channel
    driver_type = driver_name = "dledger"
    polling_interval = 0.01
    connection_errors = (*virtual.Transport.connection_errors, ClientError)


def topic_of(queue):
    return queue.replace(".", "|")  # Topic names cannot contain dots.
