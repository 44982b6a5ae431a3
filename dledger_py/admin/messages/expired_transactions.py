"""Lists, resumes and discards expired transactions.

Each broker group keeps a copy of its expired half messages in `EXPIRED_TOPIC`, and marks those that
have been resumed or discarded as it marks dead letters.
"""

from collections.abc import AsyncIterator, Iterable
from contextlib import aclosing
from datetime import datetime
from itertools import groupby

from attrs import frozen

from dledger_py.admin.admin import Admin
from dledger_py.admin.messages.queue_browser import address_of
from dledger_py.admin.messages.topic_reader import available_queues, read_range
from dledger_py.admin.requests.requester import ask
from dledger_py.client import Client, Message, Queue, job_requests
from dledger_py.client.errors import NoRoute
from dledger_py.remoting.commands.job_actions import DiscardDeadLetters, QueueMarks
from dledger_py.remoting.commands.offset_ranges import joined, outside
from dledger_py.remoting.commands.transactions import EXPIRED_TOPIC, ResumeCheck
from dledger_py.remoting.wire import properties as props


@frozen(kw_only=True)
class ExpiredTransaction:
    """The copy of an expired half message, without its body."""

    id: str
    """The copy's offset message id."""
    message_id: str
    """The id that the producer knows."""
    topic: str
    producer_group: str
    keys: tuple[str, ...]
    expired_at: datetime
    queue: Queue
    offset: int


async def expired_transactions(client: Client) -> AsyncIterator[ExpiredTransaction]:
    """Yield those that were neither resumed nor discarded, oldest first in each broker group."""
    try:
        queues = await available_queues(client, EXPIRED_TOPIC)
    except NoRoute:
        return
    for queue in queues:
        begin = await client.min_offset(EXPIRED_TOPIC, queue.queue_id, broker=queue.broker)
        end = await client.max_offset(EXPIRED_TOPIC, queue.queue_id, broker=queue.broker)
        marks = await job_requests.dead_letter_marks(client, queue) or QueueMarks()
        for offsets in outside(marks.handled, (begin, end)):
            async with aclosing(read_range(client, queue, *offsets)) as messages:
                async for message in messages:
                    yield _described(message)


async def resume(admin: Admin, transactions: Iterable[ExpiredTransaction]) -> None:
    """Let the brokers check these transactions with their producers again."""
    for queue, in_queue in groupby(transactions, lambda transaction: transaction.queue):
        address = await address_of(admin, queue.broker)
        for transaction in in_queue:
            await ask(admin, address, ResumeCheck(msg_id=transaction.id))


async def discard(admin: Admin, transactions: Iterable[ExpiredTransaction]) -> None:
    """Give these transactions up. They cannot be resumed afterwards."""
    for queue, in_queue in groupby(transactions, lambda transaction: transaction.queue):
        address = await address_of(admin, queue.broker)
        offsets = (transaction.offset for transaction in in_queue)
        for first, end in joined((offset, offset + 1) for offset in offsets):
            request = DiscardDeadLetters(
                topic=EXPIRED_TOPIC, queue_id=queue.queue_id, first_offset=first, end_offset=end
            )
            await ask(admin, address, request)


def _described(message: Message) -> ExpiredTransaction:
    return ExpiredTransaction(
        id=message.offset_message_id,
        message_id=message.message_id,
        topic=message.properties.get(props.REAL_TOPIC, ""),
        producer_group=message.properties.get(props.PRODUCER_GROUP, ""),
        keys=tuple(message.keys),
        expired_at=message.stored_at,
        queue=message.queue,
        offset=message.queue_offset,
    )
