"""Reads a queue's records for a task, wherever its messages are stored."""

from collections.abc import Mapping
from functools import partial

import trio

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.owners import BROKER
from dledger_py.broker.store.cold_reads import wait_for_read
from dledger_py.broker.store.message_reader import MESSAGES_MAX
from dledger_py.broker.store.units import Units
from dledger_py.remoting.commands.gaps import NO_END
from dledger_py.remoting.wire.message import Record, decode_record, decode_records


def first_offset_from(broker: BrokerContext, topic: str, queue_id: int, position: int) -> int:
    """Return the offset of the first message from a position on, or the start of its chunk."""
    for span, chunk in broker.state.archive.spans(topic, queue_id):
        if chunk.end_position > position:
            return span.first_offset
    return broker.queues.first_at(topic, queue_id, position)


async def read_records(
    broker: BrokerContext, topic: str, queue_id: int, offset: int, end: int = NO_END
) -> tuple[list[Record], int]:
    """Return some records from an offset on, and the offset at which to continue.

    The list is empty only at `end` or at the end of the queue. **Raises** `MessagesTrimmed` and
    `ArchiveUnavailable`.
    """
    await trio.lowlevel.checkpoint()
    queues = broker.queues
    offset = max(offset, queues.min_offset(topic, queue_id))
    while not (units := queues.range(topic, queue_id, offset, MESSAGES_MAX)):
        if units.next_offset <= offset:
            return [], offset
        offset = units.next_offset
    if not (units := units.before(end)):
        return [], end
    read = partial(broker.reader.read, units, range(len(units.offsets)))
    fetched = await wait_for_read(read, broker.cold_reads)
    return list(decode_records(fetched.body)), fetched.next_offset


async def read_record(broker: BrokerContext, units: Units, owner: str, number: int = 0) -> Record:
    """Return the record of the unit at this index."""
    read = partial(broker.reader.read, units, (number,))
    return decode_record((await wait_for_read(read, broker.cold_reads, owner)).body)


async def read_properties(
    broker: BrokerContext, units: Units, owner: str = BROKER
) -> list[Mapping[str, str]]:
    """Return the properties of the leading units, as `MessageReader.read_properties` does."""
    properties: list[Mapping[str, str]] = await wait_for_read(
        lambda *, nowait: list(broker.reader.read_properties(units, nowait=nowait)),
        broker.cold_reads,
        owner,
    )
    return properties
