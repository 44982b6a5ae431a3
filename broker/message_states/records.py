"""Finds the state of one stored record for a consumer group."""

from functools import partial

from attrs import evolve

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.message_states import leases
from dledger_py.broker.message_states.delayed import delivery_ms, destination
from dledger_py.broker.message_states.positions import (
    is_blocked_by_any_key,
    is_unread,
    may_consume,
    only_broadcasts,
    pull_offsets,
)
from dledger_py.broker.message_states.unadmitted import is_unreachable
from dledger_py.broker.pop.key_scan import key_of
from dledger_py.broker.pop.redelivery import read_error
from dledger_py.broker.request_checks import destination_of
from dledger_py.broker.state import names
from dledger_py.broker.state.failures import is_last_pop
from dledger_py.broker.state.pops import PopQueue
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.broker.store.cold_reads import wait_for_read
from dledger_py.broker.store.units import Units
from dledger_py.broker.table_places import table_place
from dledger_py.remoting.commands.message_states import MessageState, RecordState
from dledger_py.remoting.commands.offset_ranges import contains
from dledger_py.remoting.consumed_topics import failed_pops
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record


def record_state(broker: BrokerContext, group: str, record: Record, unit: Units) -> RecordState:
    """Return the state of the record that this unit refers to."""
    result = _record_state(broker, group, record, unit)
    if result.state is MessageState.READY and (
        is_unread(broker, record.topic, record.queue_id)
        or not may_consume(broker, group, record.topic)
        or is_blocked_by_any_key(broker, (group, record.topic, record.queue_id))
    ):
        return evolve(result, state=MessageState.BLOCKED)
    return result


async def last_error(broker: BrokerContext, group: str, record: Record) -> str:
    """Return the reason that a consumer gave when it last returned a message that is not dead."""
    place = table_place(broker, group, record)
    if place is not None and (queue := broker.state.pops.get(place[0])) is not None:
        has_failed, error = leases.last_outcome(queue, place[1])
        if has_failed or error:
            read = partial(read_error, broker.log_reader, error)
            text: str = await wait_for_read(read, broker.cold_reads)
            return text
    is_retry = names.is_retry_topic(destination_of(record))
    return (is_retry and record.property(props.LAST_ERROR)) or ""


def _record_state(broker: BrokerContext, group: str, record: Record, unit: Units) -> RecordState:
    state, position = broker.state, record.physical_offset
    result = RecordState(failed_attempts=max(0, record.reconsume_times))
    if record.topic in DELAY_TOPICS:
        return _delayed_state(broker, record, unit, result)
    if record.topic == names.HALF_TOPIC:
        is_pending = state.transactions.get(position) is not None
        return evolve(
            result, state=MessageState.UNCOMMITTED if is_pending else MessageState.FINISHED
        )
    if record.topic == names.dead_letter_topic_name(group):
        marks = state.dead_letter_marks.get(record.topic, record.queue_id)
        is_handled = contains(marks.handled, record.queue_offset)
        return evolve(result, state=MessageState.FINISHED if is_handled else MessageState.DEAD)
    if only_broadcasts(broker, group, record.topic):
        return result
    if (place := table_place(broker, group, record)) is None:
        return evolve(result, state=MessageState.FINISHED)
    group_queue, offset = place
    if record.topic == state.groups.options(group).lite_parent:
        first = undelivered = state.progress(group_queue) or 0
    else:
        first, undelivered = pull_offsets(broker, group_queue)
    if (queue := state.pops.get(group_queue)) is not None:
        held = leases.held_state(queue, offset, failed_pops(record), broker.now_ms())
        if held is None:
            return evolve(result, state=_unheld_state(broker, group, queue, offset, record))
        has_failed = held.state is MessageState.RETRYING and leases.last_outcome(queue, offset)[0]
        if has_failed and offset not in queue.order.held:
            settings = state.groups.get_or_default(group)
            return evolve(held, is_exhausted=is_last_pop(settings, record))
        return held
    if offset < first:
        return evolve(result, state=MessageState.FINISHED)
    is_delivered = offset < undelivered
    return evolve(result, state=MessageState.IN_FLIGHT if is_delivered else MessageState.READY)


def _delayed_state(
    broker: BrokerContext, record: Record, unit: Units, result: RecordState
) -> RecordState:
    offsets = record.queue_offset, record.queue_offset + 1
    properties = props.decode(record.properties)
    target = destination(broker.state, record.physical_offset, properties)
    if target is None or not broker.state.moves.waiting(record.topic, record.queue_id, offsets):
        return evolve(result, state=MessageState.FINISHED)
    is_retry = names.is_retry_topic(target.topic)
    return evolve(
        result,
        state=MessageState.RETRYING if is_retry else MessageState.SCHEDULED,
        next_delivery_ms=delivery_ms(properties, unit),
    )


def _unheld_state(
    broker: BrokerContext, group: str, queue: PopQueue, offset: int, record: Record
) -> MessageState:
    """Return the state of a message that is not among the popped messages of its queue."""
    key, now_ms = key_of(props.decode(record.properties)), broker.now_ms()
    if offset < queue.order.deferred.get(key, queue.next_offset):
        return MessageState.FINISHED
    is_blocked = (
        leases.is_queue_blocked(queue.order, now_ms)
        or key in leases.blocked_keys(queue.order, now_ms)
        or (offset >= queue.next_offset and is_unreachable(broker, group, queue))
    )
    return MessageState.BLOCKED if is_blocked else MessageState.READY
