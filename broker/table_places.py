"""Finds the place of a stored record in the table of pops."""

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.remoting.commands.lite import lite_queue_name
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record


def table_place(broker: BrokerContext, group: str, record: Record) -> tuple[GroupQueue, int] | None:
    """Return the queue and offset under which a group consumes a record.

    For a lite group, these refer to the lite topic, and the result is None if it has been deleted.
    """
    if record.topic != broker.state.groups.options(group).lite_parent:
        return (group, record.topic, record.queue_id), record.queue_offset
    name = record.property(props.LITE_TOPIC) or ""
    row = broker.state.lite_topics.get(record.topic, name)
    index_offset = broker.lite_index.index_offset_of(record.physical_offset)
    if row is None or index_offset is None or index_offset < row.queue_id:
        return None
    group_queue = (group, lite_queue_name(record.topic, name), row.queue_id)
    return group_queue, broker.lite_index.offset_at(row, index_offset)
