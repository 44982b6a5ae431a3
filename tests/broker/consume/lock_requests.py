"""Locks queues of the topic `orders` in a broker harness."""

from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.locks import LockedQueues, LockQueues, QueueLockBody
from dledger_py.remoting.commands.statistics import MessageQueue
from tests.broker.harness import BROKER, BrokerHarness


def body(client: str, *queues: int, broker: str = BROKER, group: str = "shop") -> bytes:
    message_queues = tuple(
        MessageQueue(topic="orders", broker_name=broker, queue_id=queue_id) for queue_id in queues
    )
    return encode_body(QueueLockBody(client_id=client, consumer_group=group, mq_set=message_queues))


def lock(harness: BrokerHarness, client: str, *queues: int, **how: str) -> list[int]:
    answer = harness.ask(LockQueues(), body(client, *queues, **how))
    assert answer.code == 0, answer.remark
    owned = decode_body(LockedQueues, answer.body).queues
    assert all((queue.topic, queue.broker_name) == ("orders", BROKER) for queue in owned)
    return [queue.queue_id for queue in owned]
