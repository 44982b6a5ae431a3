"""Defines the rows of a snapshot that need their own types, and restores rows into the tables.

Each `restore_` function **raises** `MalformedCommand` if its row does not fit the tables.

See also: `snapshot_sections` assigns the rows to sections.
"""

from typing import NamedTuple

from attrs import frozen

from dledger_py.broker.state.archive import Chunk, ChunkId
from dledger_py.broker.state.config_tables import DataVersion
from dledger_py.broker.state.deletions import Deletion
from dledger_py.broker.state.errors import MalformedCommand
from dledger_py.broker.state.feature_level import FIRST, HIGHEST
from dledger_py.broker.state.handles import PopId, StoredError
from dledger_py.broker.state.lease_requests import Run, count_offsets, runs_to_offsets
from dledger_py.broker.state.locks import QueueLock
from dledger_py.broker.state.moves import Recall
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.state.ordered_pops import NEVER_POPPED, OrderedMessage, OrderedQueue
from dledger_py.broker.state.pop_checkpoints import Checkpoint
from dledger_py.broker.state.pop_rows import DeferredRow, ErrorRow, KeyRow, Mark, PurgedRow, Release
from dledger_py.broker.state.pops import MESSAGES_MAX, PopQueue
from dledger_py.broker.state.queues import QueueRange
from dledger_py.broker.state.request_modes import RequestMode
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.transactions import PendingHalfMessage
from dledger_py.remoting.commands.gaps import Gaps, Range
from dledger_py.remoting.commands.lite import split_lite_queue_name


@frozen(kw_only=True)
class Counters:
    """The counters in the first section of a snapshot."""

    topics_version: DataVersion
    groups_version: DataVersion
    messages_total: int
    bytes_total: int


# The row classes define the format of their sections, but are instantiated only during a restore.
# Capturing uses plain tuples and lists with the same field order, because it runs on the event loop
# and a NamedTuple is several times slower to create.


class QueueRow(NamedTuple):
    """The offset range of one queue."""

    topic: str
    queue_id: int
    min_offset: int
    next_offset: int
    last_stored_ms: int


class LockRow(NamedTuple):
    """A consumer's lock on one queue."""

    group: str
    topic: str
    queue_id: int
    owner: str
    renewed_ms: int


class HalfMessageRow(NamedTuple):
    """A pending half message. See `PendingHalfMessage` for the meaning of the fields."""

    position: int
    """The log position of the record."""
    queue_offset: int
    size: int
    stamped_ms: int
    checks: int
    checked_ms: int


class ResetRow(NamedTuple):
    """A pending offset reset."""

    group: str
    topic: str
    queue_id: int
    offset: int
    stamped_ms: int


class CheckpointRow(NamedTuple):
    """The messages that one pop received from one queue."""

    first_offset: int
    """The first offset of the handle."""
    pop_ms: int
    """The timestamp of the handle."""
    until_ms: int
    """The time at which the messages become visible again."""
    pending: int
    """The bit mask of the messages that are still in flight."""
    runs: tuple[Run, ...]


OrderedMessageRow = tuple[int, int, int, int]
"""(offset, pop timestamp, due time, number of failed attempts) of a message consumed in order."""


class PopRow(NamedTuple):
    """The in-flight messages of one consumer group in one queue."""

    group: str
    topic: str
    queue_id: int
    next_offset: int
    checkpoints: tuple[CheckpointRow, ...]
    attempt_id: str
    held: tuple[OrderedMessageRow, ...]


def capture_counters(tables: Tables) -> Counters:
    return Counters(
        topics_version=tables.topics.data_version,
        groups_version=tables.groups.data_version,
        messages_total=tables.queues.messages_total,
        bytes_total=tables.queues.bytes_total,
    )


def restore_counters(tables: Tables, counters: Counters) -> None:
    tables.topics.data_version = counters.topics_version
    tables.groups.data_version = counters.groups_version
    tables.queues.messages_total = counters.messages_total
    tables.queues.bytes_total = counters.bytes_total


def restore_queue(tables: Tables, row: QueueRow) -> None:
    exists = row.topic in tables.topics or row.topic == LITE_INDEX
    if not exists or not 0 <= row.min_offset <= row.next_offset:
        raise MalformedCommand(
            f"invalid offset range {row.min_offset}-{row.next_offset} for topic {row.topic!r}, "
            f"queue {row.queue_id}"
        )
    queue = QueueRange(row.min_offset, row.next_offset, row.last_stored_ms)
    tables.queues.restore(row.topic, row.queue_id, queue)


def restore_offset(tables: Tables, row: tuple[str, str, int, int]) -> None:
    _group, topic, queue_id, offset = row
    if topic not in tables.topics or offset < 0:
        raise MalformedCommand(f"invalid offset {offset} for topic {topic!r}, queue {queue_id}")
    tables.offsets.put(*row)


def restore_lock(tables: Tables, row: LockRow) -> None:
    tables.locks.put(row.group, row.topic, row.queue_id, QueueLock(row.owner, row.renewed_ms))


def restore_cursor(tables: Tables, row: tuple[str, int, int]) -> None:
    topic, queue_id, offset = row
    exists = queue_id in tables.queues.queue_ids(topic)
    if not exists or not 0 <= offset <= tables.queues.next_offset(topic, queue_id):
        raise MalformedCommand(
            f"invalid cursor {offset} for delay topic {topic!r}, queue {queue_id}"
        )
    tables.moves.restore_cursor(topic, queue_id, offset)


def restore_recall(tables: Tables, row: tuple[int, str, str, int]) -> None:
    number, topic, unique_id, deliver_ms = row
    tables.moves.restore_recall(topic, unique_id, Recall(number, deliver_ms))


def restore_half(tables: Tables, row: HalfMessageRow) -> None:
    half = PendingHalfMessage(
        row.queue_offset, row.size, row.stamped_ms, row.checks, row.checked_ms
    )
    if min(row) < 0:
        raise MalformedCommand(
            f"the half message at log position {row.position} has a negative field: {half}"
        )
    tables.transactions.restore(row.position, half)


def restore_reset(tables: Tables, row: ResetRow) -> None:
    if tables.offsets.get(row.group, row.topic, row.queue_id) != row.offset:
        raise MalformedCommand(
            f"reset offset {row.offset} does not match the group's offset (topic {row.topic!r}, "
            f"queue {row.queue_id})"
        )
    tables.resets.put(row.group, row.topic, row.queue_id, (row.offset, row.stamped_ms))


def restore_moves(tables: Tables, row: tuple[int, int]) -> None:
    tables.moves.delivered_up_to_ms, tables.moves.recalls_count = row


def restore_pops(tables: Tables, row: PopRow) -> None:
    key = (row.group, row.topic, row.queue_id)
    queue = PopQueue(row.next_offset)
    for checkpoint in row.checkpoints:
        _restore_checkpoint(queue, checkpoint)
    queue.order = OrderedQueue(
        row.attempt_id, {offset: OrderedMessage(*fields) for offset, *fields in row.held}
    )
    for message in queue.order.held.values():
        message.released = message.pop_ms == NEVER_POPPED
    queue.in_flight += len(queue.order.held)
    if list(queue.order.held) != sorted(queue.order.held):
        raise MalformedCommand(
            f"the snapshot's list of in-flight messages for topic {row.topic!r}, queue "
            f"{row.queue_id} is not sorted by offset"
        )
    tables.pops.restore(key, queue)


def check_pops(tables: Tables) -> None:
    """Check the in-flight messages, once all sections have been restored."""
    for key, queue in tables.pops.queues():
        _group, topic, queue_id = key
        if not queue.in_flight and not queue.order.deferred:
            raise MalformedCommand(
                f"the snapshot's list of in-flight messages for topic {topic!r}, queue {queue_id} "
                "is empty"
            )
        if queue.is_rewinding:  # The group may have been deleted with its offsets.
            continue
        if not split_lite_queue_name(topic) and tables.offsets.get(*key) != queue.progress:
            raise MalformedCommand(
                f"first in-flight offset {queue.progress} does not match the group's offset (topic "
                f"{topic!r}, queue {queue_id})"
            )


def _restore_checkpoint(queue: PopQueue, row: CheckpointRow) -> None:
    pop_id = PopId(row.first_offset, row.pop_ms)
    count = count_offsets(row.runs)
    if not 0 < count <= MESSAGES_MAX or any(size < 1 for _first, size in row.runs):
        raise MalformedCommand(
            f"a pop checkpoint has invalid offset ranges ({count} messages in total)"
        )
    if not 0 < row.pending < 1 << count or pop_id in queue.checkpoints:
        raise MalformedCommand(
            f"pop checkpoint {tuple(pop_id)} is a duplicate or has an invalid bit mask "
            f"{row.pending}"
        )
    queue.add(pop_id, Checkpoint(runs_to_offsets(row.runs), row.pending, row.until_ms))


def restore_release(tables: Tables, row: Release) -> None:
    queue = tables.pops.get((row.group, row.topic, row.queue_id)) or PopQueue(row.offset)
    pop_id = PopId(row.offset, row.pop_ms)
    message = queue.checkpoints.get(pop_id) or queue.order.held.get(row.offset)
    if message is None:
        raise MalformedCommand(
            f"released message is not in flight (topic {row.topic!r}, offset {row.offset})"
        )
    message.released = True


def restore_error(tables: Tables, row: ErrorRow) -> None:
    queue = tables.pops.get((row.group, row.topic, row.queue_id))
    delivery = queue.delivery(PopId(row.offset, row.pop_ms)) if queue else None
    if delivery is None:
        raise MalformedCommand(
            f"message with an error is not in flight (topic {row.topic!r}, offset {row.offset})"
        )
    delivery.error = StoredError(row.position, row.size_bytes)


def restore_mark(tables: Tables, row: Mark) -> None:
    queue = tables.pops.get((row.group, row.topic, row.queue_id)) or PopQueue(row.offset)
    pop_id = PopId(row.offset, row.pop_ms)
    if (checkpoint := queue.checkpoints.get(pop_id)) is not None:
        checkpoint.deaths = row.deaths
        if row.failed:
            queue.failed.add(pop_id)
    elif (message := queue.order.held.get(row.offset)) is not None:
        message.failed, message.deaths = row.failed, row.deaths
    else:
        raise MalformedCommand(
            f"marked message is not in flight (topic {row.topic!r}, offset {row.offset})"
        )


def restore_deferred(tables: Tables, row: DeferredRow) -> None:
    queue = tables.pops.get(row[:3])
    if queue is None or not row[3]:
        raise MalformedCommand(f"invalid deferred message groups for topic {row[1]!r}")
    tables.pops.rows.add(row[0], not queue.order.is_active)
    queue.order.deferred = dict(row[3])


def restore_purged(tables: Tables, row: PurgedRow) -> None:
    queue = tables.pops.get(row[:3])
    if queue is None or row[3] <= 0:
        raise MalformedCommand(f"invalid purged messages for topic {row[1]!r}")
    queue.purged_end = row[3]


def restore_key(tables: Tables, row: KeyRow) -> None:
    queue = tables.pops.get((row.group, row.topic, row.queue_id))
    if queue is None or not row.messages:
        raise MalformedCommand(f"a message group of topic {row.topic!r} has no messages in flight")
    for offset, first_offset in row.messages:
        message = queue.order.held.get(offset)
        if message is None or message.key is not None:
            raise MalformedCommand(
                f"message {offset} of topic {row.topic!r} is not in flight or has two keys"
            )
        message.first_offset = first_offset
        queue.order.assign_key(offset, row.key)
    queue.order.by_key[row.key].attempt_id = row.attempt_id
    tables.pops.recount_keyed(row.group, queue)


def restore_request_mode(tables: Tables, row: tuple[str, str, str, int]) -> None:
    topic, group, mode, pop_share_queues = row
    tables.request_modes.put(topic, group, RequestMode(mode, pop_share_queues))


def restore_feature_level(tables: Tables, row: tuple[int, int]) -> None:
    tables.feature_level.number, tables.moves.recall_count_at_last_deletion = row
    if not FIRST < tables.feature_level.number <= HIGHEST:
        raise MalformedCommand(f"unsupported feature level {tables.feature_level.number}")


def restore_deletion(tables: Tables, row: tuple[int, str, tuple[tuple[int, int], ...]]) -> None:
    position, topic, ends = row
    tables.deletions.put(topic, Deletion(position, dict(ends)))


def restore_archive(tables: Tables, row: tuple[ChunkId, int]) -> None:
    tables.archive.highest_id, tables.archive.rules_version = row


def restore_expired_offset(tables: Tables, row: tuple[str, int, int]) -> None:
    topic, queue_id, offset = row
    if not 0 < offset <= tables.queues.min_offset(topic, queue_id):
        raise MalformedCommand(
            f"invalid expired offset {offset} for topic {topic!r}, queue {queue_id}"
        )
    tables.archive.expire(*row)


def restore_chunk(tables: Tables, chunk: Chunk) -> None:
    archive = tables.archive
    exists = chunk.topic in tables.topics or chunk.topic == LITE_INDEX
    is_valid = chunk.is_well_formed() and exists
    if not is_valid or chunk.id > archive.highest_id or archive.overlapping(chunk):
        raise MalformedCommand(f"invalid chunk {tuple(chunk.id)} of topic {chunk.topic!r}")
    archive.add(chunk)


def _gaps(ranges: tuple[Range, ...]) -> Gaps:
    if not (gaps := Gaps(ranges)).is_well_formed():
        raise MalformedCommand(f"invalid gaps {ranges}")
    return gaps


def restore_log_losses(tables: Tables, row: tuple[bool, int, tuple[Range, ...]]) -> None:
    is_gap_due, tables.queues.lowest_new_offset, positions = row
    tables.log_losses.restore(is_gap_due, _gaps(positions))


def restore_gaps(tables: Tables, row: tuple[str, int, tuple[Range, ...]]) -> None:
    topic, queue_id, ranges = row
    queue = tables.queues.by_topic.get(topic, {}).get(queue_id)
    if queue is None or not ranges or ranges[-1][1] > queue.next_offset:
        raise MalformedCommand(f"invalid gaps {ranges} for topic {topic!r}, queue {queue_id}")
    queue.gaps = _gaps(ranges)
