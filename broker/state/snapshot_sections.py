"""Defines the sections of a snapshot, and how each is captured from the tables and restored.

    kind            body (one canonical CBOR array)
    COUNTERS        [topic data version, group data version, total messages, total bytes]
    MOVES           [latest delivery time of any delivered delayed message, number of recalls]
    FEATURE_LEVEL   [feature level, number of recalls at the last topic deletion]
    ARCHIVE         [highest chunk id, version of the retention rules]
    LOG_LOSSES      [whether a gap is due, lowest new offset, gaps in the positions]
    all others      the sorted rows of one table; a large table uses several sections

Invariants: A section kind is never reused, and the format of its rows never changes. A new table
requires a new kind and a new snapshot version.
"""

from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from itertools import islice
from operator import attrgetter, itemgetter
from typing import Any, Final, NamedTuple

from attrs import frozen

from dledger_py.access.users import User
from dledger_py.broker.state.archive import Chunk, ChunkId
from dledger_py.broker.state.cbor import Primitives, converter, encode
from dledger_py.broker.state.config_tables import DataVersion
from dledger_py.broker.state.deletions import Deletion
from dledger_py.broker.state.errors import MalformedCommand
from dledger_py.broker.state.feature_level import FIRST, HIGHEST
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.lite_subscriptions import SubscriptionRow, subscription_rows
from dledger_py.broker.state.lite_topics import ParentRow
from dledger_py.broker.state.locks import QueueLock
from dledger_py.broker.state.moves import Recall
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.state.ordered_pops import NEVER_POPPED, OrderedMessage, OrderedQueue
from dledger_py.broker.state.packed_table import PackedTable, bucket_rows
from dledger_py.broker.state.pops import (
    MESSAGES_MAX,
    Checkpoint,
    KeyRow,
    PopQueue,
    Run,
    Suspension,
    count_offsets,
    runs_to_offsets,
)
from dledger_py.broker.state.queues import QueueRange
from dledger_py.broker.state.quotas import UserQuotaRow
from dledger_py.broker.state.recalls import split_into_sections
from dledger_py.broker.state.request_modes import RequestMode
from dledger_py.broker.state.subscribers import SubscriberRow
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.broker.state.transactions import PendingHalfMessage
from dledger_py.remoting.commands.gaps import Gaps, Range
from dledger_py.remoting.commands.lite import split_lite_queue_name

# The maximum number of rows per section. Encoding a full section holds the GIL for about 1 ms.
ROWS_MAX: Final = 1000
LARGE_ROWS_MAX: Final = 32  # This limit applies if each row is a collection.
BODY_BYTES_MAX: Final = 256 * 1024  # A larger section is split in half, unless it has only one row.


class SectionKind(IntEnum):
    """The number that identifies each kind of section."""

    END = 0
    COUNTERS = 1
    TOPICS = 2
    GROUPS = 3
    QUEUES = 4
    OFFSETS = 5
    LOCKS = 6
    CURSORS = 7
    RECALLS = 8
    TRANSACTIONS = 9
    RESETS = 10
    MOVES = 11
    DECLINED_PUTS = 12
    POPS = 13
    REQUEST_MODES = 14
    FEATURE_LEVEL = 15
    RECALL_BUCKETS = 16
    DELETIONS = 17
    USERS = 18
    SUSPENSIONS = 19
    POP_KEYS = 20
    LITE_PARENTS = 21
    LITE_TOPICS = 22
    LITE_MARKS = 23
    LITE_SUBSCRIPTIONS = 24
    ARCHIVE = 25
    EXPIRED_OFFSETS = 26
    CHUNKS = 27
    USER_QUOTAS = 28
    SUBSCRIBERS = 29
    RULE_CHANGES = 31
    MOVED_AHEAD = 32
    LOG_LOSSES = 33
    GAPS = 34


@frozen(kw_only=True)
class Section:
    """The functions that write and read one part of the state."""

    capture: Callable[[Tables], Any]
    """Copies this part of the state. It runs on the event loop."""
    bodies: Callable[[Any], Iterator[bytes]]
    """Encodes the copy as section bodies. It may run in any thread."""
    rows: Callable[[Primitives], Sequence[Any]]
    """Returns the rows of a decoded body. **Raises** `MalformedCommand` if the body is invalid."""
    key: Callable[[Any], Any] | None
    """Returns the sort key of a row. It is None for a section that occurs only once."""
    restore: Callable[[Tables, Any], None]
    """Adds a row to the tables. **Raises** `MalformedCommand` if the row is inconsistent."""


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


def _capture_counters(tables: Tables) -> Counters:
    return Counters(
        topics_version=tables.topics.data_version,
        groups_version=tables.groups.data_version,
        messages_total=tables.queues.messages_total,
        bytes_total=tables.queues.bytes_total,
    )


def _restore_counters(tables: Tables, counters: Counters) -> None:
    tables.topics.data_version = counters.topics_version
    tables.groups.data_version = counters.groups_version
    tables.queues.messages_total = counters.messages_total
    tables.queues.bytes_total = counters.bytes_total


def _restore_queue(tables: Tables, row: QueueRow) -> None:
    exists = row.topic in tables.topics or row.topic == LITE_INDEX
    if not exists or not 0 <= row.min_offset <= row.next_offset:
        raise MalformedCommand(
            f"invalid offset range {row.min_offset}-{row.next_offset} for topic {row.topic!r}, "
            f"queue {row.queue_id}"
        )
    queue = QueueRange(row.min_offset, row.next_offset, row.last_stored_ms)
    tables.queues.restore(row.topic, row.queue_id, queue)


def _restore_offset(tables: Tables, row: tuple[str, str, int, int]) -> None:
    _group, topic, queue_id, offset = row
    if topic not in tables.topics or offset < 0:
        raise MalformedCommand(f"invalid offset {offset} for topic {topic!r}, queue {queue_id}")
    tables.offsets.put(*row)


def _restore_lock(tables: Tables, row: LockRow) -> None:
    if row.topic not in tables.topics:
        raise MalformedCommand(
            f"the snapshot has a lock on unknown topic {row.topic!r}, queue {row.queue_id}"
        )
    tables.locks.restore(row.group, (row.topic, row.queue_id), QueueLock(row.owner, row.renewed_ms))


def _restore_cursor(tables: Tables, row: tuple[str, int, int]) -> None:
    topic, queue_id, offset = row
    exists = queue_id in tables.queues.queue_ids(topic)
    if not exists or not 0 <= offset <= tables.queues.next_offset(topic, queue_id):
        raise MalformedCommand(
            f"invalid cursor {offset} for delay topic {topic!r}, queue {queue_id}"
        )
    tables.moves.restore_cursor(topic, queue_id, offset)


def _restore_recall(tables: Tables, row: tuple[int, str, str, int]) -> None:
    number, topic, unique_id, deliver_ms = row
    tables.moves.restore_recall(topic, unique_id, Recall(number, deliver_ms))


def _restore_half(tables: Tables, row: HalfMessageRow) -> None:
    half = PendingHalfMessage(
        row.queue_offset, row.size, row.stamped_ms, row.checks, row.checked_ms
    )
    if min(row) < 0:
        raise MalformedCommand(
            f"the half message at log position {row.position} has a negative field: {half}"
        )
    tables.transactions.restore(row.position, half)


def _restore_reset(tables: Tables, row: ResetRow) -> None:
    if tables.offsets.get(row.group, row.topic, row.queue_id) != row.offset:
        raise MalformedCommand(
            f"reset offset {row.offset} does not match the group's offset (topic {row.topic!r}, "
            f"queue {row.queue_id})"
        )
    tables.resets.put(row.group, row.topic, row.queue_id, (row.offset, row.stamped_ms))


def _restore_moves(tables: Tables, row: tuple[int, int]) -> None:
    tables.moves.delivered_up_to_ms, tables.moves.recalls_count = row


def _restore_pops(tables: Tables, row: PopRow) -> None:
    key = (row.group, row.topic, row.queue_id)
    queue = PopQueue(row.next_offset)
    for checkpoint in row.checkpoints:
        _restore_checkpoint(queue, checkpoint)
    queue.order = OrderedQueue(
        row.attempt_id, {offset: OrderedMessage(*fields) for offset, *fields in row.held}
    )
    for message in queue.order.held.values():
        message.suspended = message.pop_ms == NEVER_POPPED
    queue.in_flight += len(queue.order.held)
    if not queue.in_flight or list(queue.order.held) != sorted(queue.order.held):
        raise MalformedCommand(
            f"the snapshot's list of in-flight messages for topic {row.topic!r}, queue "
            f"{row.queue_id} is empty or not sorted by offset"
        )
    # The offsets in lite topics are restored later.
    if not split_lite_queue_name(row.topic) and tables.offsets.get(*key) != queue.progress:
        raise MalformedCommand(
            f"first in-flight offset {queue.progress} does not match the group's offset (topic "
            f"{row.topic!r}, queue {row.queue_id})"
        )
    tables.pops.restore(key, queue)


def _restore_checkpoint(queue: PopQueue, row: CheckpointRow) -> None:
    handle = (row.first_offset, row.pop_ms)
    count = count_offsets(row.runs)
    if not 0 < count <= MESSAGES_MAX or any(size < 1 for _first, size in row.runs):
        raise MalformedCommand(
            f"a pop checkpoint has invalid offset ranges ({count} messages in total)"
        )
    if not 0 < row.pending < 1 << count or handle in queue.checkpoints:
        raise MalformedCommand(
            f"pop checkpoint {handle} is a duplicate or has an invalid bit mask {row.pending}"
        )
    queue.add(handle, Checkpoint(runs_to_offsets(row.runs), row.pending, row.until_ms))


def _restore_suspension(tables: Tables, row: Suspension) -> None:
    queue = tables.pops.get((row.group, row.topic, row.queue_id)) or PopQueue(row.offset)
    message = queue.checkpoints.get((row.offset, row.pop_ms)) or queue.order.held.get(row.offset)
    if message is None:
        raise MalformedCommand(
            f"suspended message is not in flight (topic {row.topic!r}, offset {row.offset})"
        )
    message.suspended = True


def _restore_key(tables: Tables, row: KeyRow) -> None:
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
    tables.pops.recount_keyed(queue)


def _restore_request_mode(tables: Tables, row: tuple[str, str, str, int]) -> None:
    topic, group, mode, pop_share_queues = row
    tables.request_modes.put(topic, group, RequestMode(mode, pop_share_queues))


def _restore_feature_level(tables: Tables, row: tuple[int, int]) -> None:
    tables.feature_level.number, tables.moves.recall_count_at_last_deletion = row
    if not FIRST < tables.feature_level.number <= HIGHEST:
        raise MalformedCommand(f"unsupported feature level {tables.feature_level.number}")


def _restore_deletion(tables: Tables, row: tuple[int, str, tuple[tuple[int, int], ...]]) -> None:
    position, topic, ends = row
    tables.deletions.put(topic, Deletion(position, dict(ends)))


def _restore_archive(tables: Tables, row: tuple[ChunkId, int]) -> None:
    tables.archive.highest_id, tables.archive.rules_version = row


def _restore_expired_offset(tables: Tables, row: tuple[str, int, int]) -> None:
    topic, queue_id, offset = row
    if not 0 < offset <= tables.queues.min_offset(topic, queue_id):
        raise MalformedCommand(
            f"invalid expired offset {offset} for topic {topic!r}, queue {queue_id}"
        )
    tables.archive.expire(*row)


def _restore_chunk(tables: Tables, chunk: Chunk) -> None:
    archive = tables.archive
    is_valid = chunk.is_well_formed() and chunk.topic in tables.topics
    if not is_valid or chunk.id > archive.highest_id or archive.overlapping(chunk):
        raise MalformedCommand(f"invalid chunk {tuple(chunk.id)} of topic {chunk.topic!r}")
    archive.add(chunk)


def _gaps(ranges: tuple[Range, ...]) -> Gaps:
    if not (gaps := Gaps(ranges)).is_well_formed():
        raise MalformedCommand(f"invalid gaps {ranges}")
    return gaps


def _restore_log_losses(tables: Tables, row: tuple[bool, int, tuple[Range, ...]]) -> None:
    is_gap_due, tables.queues.lowest_new_offset, positions = row
    tables.log_losses.restore(is_gap_due, _gaps(positions))


def _restore_gaps(tables: Tables, row: tuple[str, int, tuple[Range, ...]]) -> None:
    topic, queue_id, ranges = row
    queue = tables.queues.by_topic.get(topic, {}).get(queue_id)
    if queue is None or not ranges or ranges[-1][1] > queue.next_offset:
        raise MalformedCommand(f"invalid gaps {ranges} for topic {topic!r}, queue {queue_id}")
    queue.gaps = _gaps(ranges)


def _bodies(rows: Sequence[Primitives]) -> Iterator[bytes]:
    """Encode the rows of a table as bodies, each limited by `ROWS_MAX` and `BODY_BYTES_MAX`."""
    for first in range(0, len(rows), ROWS_MAX):
        yield from _encode_in_halves(rows[first : first + ROWS_MAX])


def _encode_in_halves(rows: Sequence[Primitives]) -> Iterator[bytes]:
    """Encode the rows, splitting them in half until each body is small enough or has one row."""
    body = encode(rows)
    if len(body) <= BODY_BYTES_MAX or len(rows) == 1:
        yield body
        return
    middle = len(rows) // 2
    yield from _encode_in_halves(rows[:middle])
    yield from _encode_in_halves(rows[middle:])


def _table_section(
    row: Any,
    capture: Callable[[Tables], Any],
    restore: Callable[[Tables, Any], None],
    *,
    key: Callable[[Any], Any],
    bodies: Callable[[Any], Iterator[bytes]] = _bodies,
) -> Section:
    """Define a section whose rows have the type `row`."""
    rows = converter(tuple[row, ...]).from_primitives
    return Section(capture=capture, bodies=bodies, rows=rows, key=key, restore=restore)


def _config_section(
    value_type: Any,
    capture: Callable[[Tables], Sequence[Any]],
    restore: Callable[[Tables, Any], None],
) -> Section:
    """Define a section of configurations. They are sorted and converted during encoding."""
    to_primitives, name = converter(value_type).to_primitives, attrgetter("name")

    def bodies(configs: Sequence[Any]) -> Iterator[bytes]:
        configs = sorted(configs, key=name)
        for first in range(0, len(configs), ROWS_MAX):
            yield from _encode_in_halves([*map(to_primitives, configs[first : first + ROWS_MAX])])

    return _table_section(value_type, capture, restore, key=name, bodies=bodies)


def _single_value_section(
    value_type: Any, capture: Callable[[Tables], Any], restore: Callable[[Tables, Any], None]
) -> Section:
    """Define a section that occurs once and contains a single value."""
    value = converter(value_type)
    return Section(
        capture=capture,
        bodies=lambda captured: iter([encode(value.to_primitives(captured))]),
        rows=lambda plain: (value.from_primitives(plain),),
        key=None,
        restore=restore,
    )


def _lazy_bodies(rows: Iterator[Primitives], rows_max: int) -> Iterator[bytes]:
    """Encode rows that are produced during encoding, with at most `rows_max` in each body."""
    while batch := list(islice(rows, rows_max)):
        yield from _encode_in_halves(batch)


def _packed_section(table_of: Callable[[Tables], PackedTable[Any]]) -> Section:
    """Define a section that contains the buckets of a packed table."""
    return _table_section(
        tuple[int, bytes],
        lambda tables: table_of(tables).copy_buckets(),
        lambda tables, row: table_of(tables).restore(*row),
        key=itemgetter(0),
        bodies=lambda buckets: _lazy_bodies(bucket_rows(buckets), LARGE_ROWS_MAX),
    )


SECTIONS: Final[dict[SectionKind, Section]] = {
    SectionKind.COUNTERS: _single_value_section(Counters, _capture_counters, _restore_counters),
    SectionKind.TOPICS: _config_section(
        TopicConfig,
        lambda tables: tuple(tables.topics),
        lambda tables, config: tables.topics.restore(config),
    ),
    SectionKind.GROUPS: _config_section(
        GroupConfig,
        lambda tables: tuple(tables.groups),
        lambda tables, config: tables.groups.restore(config),
    ),
    SectionKind.QUEUES: _table_section(
        QueueRow,
        lambda tables: tables.queues.rows(),
        _restore_queue,
        key=itemgetter(0, 1),
    ),
    SectionKind.OFFSETS: _table_section(
        tuple[str, str, int, int],  # group, topic, queue id, offset
        lambda tables: tables.offsets.state(),
        _restore_offset,
        key=itemgetter(0, 1, 2),
    ),
    SectionKind.LOCKS: _table_section(
        LockRow,
        lambda tables: tables.locks.state(),
        _restore_lock,
        key=itemgetter(0, 1, 2),
    ),
    SectionKind.CURSORS: _table_section(
        tuple[str, int, int],  # topic, queue id, offset
        lambda tables: tables.moves.cursors(),
        _restore_cursor,
        key=itemgetter(0, 1),
    ),
    SectionKind.RECALLS: _table_section(
        tuple[int, str, str, int],  # number, topic, unique id, deliver ms
        lambda tables: tables.moves.legacy_recalls(),
        _restore_recall,
        key=itemgetter(0),
    ),
    SectionKind.TRANSACTIONS: _table_section(
        HalfMessageRow,
        lambda tables: tables.transactions.state(),
        _restore_half,
        key=itemgetter(0),
    ),
    SectionKind.RESETS: _table_section(
        ResetRow,
        lambda tables: tables.resets.state(),
        _restore_reset,
        key=itemgetter(0, 1, 2),
    ),
    SectionKind.MOVES: _single_value_section(
        tuple[int, int],
        lambda tables: (tables.moves.delivered_up_to_ms, tables.moves.recalls_count),
        _restore_moves,
    ),
    SectionKind.DECLINED_PUTS: _table_section(
        int,  # log position
        lambda tables: tables.declined_puts.state(),
        lambda tables, position: tables.declined_puts.add(position),
        key=int,
    ),
    SectionKind.POPS: _table_section(
        PopRow, lambda tables: tables.pops.state(), _restore_pops, key=itemgetter(0, 1, 2)
    ),
    SectionKind.REQUEST_MODES: _table_section(
        tuple[str, str, str, int],  # topic, group, mode, pop_share_queues
        lambda tables: tables.request_modes.state(),
        _restore_request_mode,
        key=itemgetter(0, 1),
    ),
    SectionKind.FEATURE_LEVEL: _single_value_section(
        tuple[int, int],
        lambda tables: (tables.feature_level.number, tables.moves.recall_count_at_last_deletion),
        _restore_feature_level,
    ),
    SectionKind.RECALL_BUCKETS: _table_section(
        tuple[int, int, tuple[int, ...]],  # minute, latest sequence number, recall hashes
        lambda tables: tables.moves.recall_hashes_by_minute.rows(),
        lambda tables, row: tables.moves.recall_hashes_by_minute.restore(*row),
        key=itemgetter(0),
        bodies=lambda rows: map(encode, split_into_sections(rows)),
    ),
    SectionKind.DELETIONS: _table_section(
        tuple[int, str, tuple[tuple[int, int], ...]],  # log position, topic, end offsets of queues
        lambda tables: tables.deletions.state(),
        _restore_deletion,
        key=itemgetter(0, 1),
    ),
    SectionKind.USERS: _config_section(
        User, lambda tables: tuple(tables.users), lambda tables, user: tables.users.put(user)
    ),
    SectionKind.SUSPENSIONS: _table_section(
        Suspension, lambda tables: tables.pops.suspensions(), _restore_suspension, key=tuple
    ),
    SectionKind.POP_KEYS: _table_section(
        KeyRow, lambda tables: tables.pops.key_rows(), _restore_key, key=itemgetter(0, 1, 2, 3)
    ),
    SectionKind.LITE_PARENTS: _table_section(
        ParentRow,
        lambda tables: tables.lite_topics.parent_rows(),
        lambda tables, row: tables.lite_topics.restore_parent(row),
        key=itemgetter(0),
    ),
    SectionKind.LITE_TOPICS: _packed_section(lambda tables: tables.lite_topics.rows),
    SectionKind.LITE_MARKS: _packed_section(lambda tables: tables.lite_topics.marks),
    SectionKind.LITE_SUBSCRIPTIONS: _table_section(
        SubscriptionRow,
        lambda tables: dict(tables.lite_subscriptions.by_client),
        lambda tables, row: tables.lite_subscriptions.restore(row),
        key=itemgetter(0, 1),
        bodies=lambda by_client: _lazy_bodies(subscription_rows(by_client), LARGE_ROWS_MAX),
    ),
    SectionKind.ARCHIVE: _single_value_section(
        tuple[ChunkId, int],
        lambda tables: (tables.archive.highest_id, tables.archive.rules_version),
        _restore_archive,
    ),
    SectionKind.EXPIRED_OFFSETS: _table_section(
        tuple[str, int, int],  # topic, queue id, offset
        lambda tables: tables.archive.expired_rows(),
        _restore_expired_offset,
        key=itemgetter(0, 1),
    ),
    SectionKind.CHUNKS: _table_section(
        Chunk,
        lambda tables: tuple(tables.archive.chunks.values()),
        _restore_chunk,
        key=attrgetter("id"),
        bodies=lambda chunks: _lazy_bodies(
            map(converter(Chunk).to_primitives, chunks), LARGE_ROWS_MAX
        ),
    ),
    SectionKind.USER_QUOTAS: _table_section(
        UserQuotaRow,
        lambda tables: tuple(tables.user_quotas.rows()),
        lambda tables, row: tables.user_quotas.restore(row, tables.users),
        key=itemgetter(0, 1),
    ),
    SectionKind.SUBSCRIBERS: _table_section(
        SubscriberRow,
        lambda tables: tables.subscribers.rows(),
        lambda tables, row: tables.subscribers.put(row),
        key=itemgetter(0, 1),
    ),
    SectionKind.RULE_CHANGES: _table_section(
        tuple[int, str],  # rules version, topic
        lambda tables: tables.archive.rule_changes.rows(),
        lambda tables, row: tables.archive.rule_changes.put(*row),
        key=itemgetter(0),
    ),
    SectionKind.MOVED_AHEAD: _table_section(
        tuple[str, int, int, int],  # topic, queue id, first offset, next offset
        lambda tables: tables.moves.moved_ahead(),
        lambda tables, row: tables.moves.restore_moved_ahead(*row),
        key=itemgetter(0, 1, 2),
    ),
    SectionKind.LOG_LOSSES: _single_value_section(
        tuple[bool, int, tuple[Range, ...]],
        lambda tables: (
            tables.log_losses.is_gap_due,
            tables.queues.lowest_new_offset,
            tables.log_losses.positions.ranges,
        ),
        _restore_log_losses,
    ),
    SectionKind.GAPS: _table_section(
        tuple[str, int, tuple[Range, ...]],  # topic, queue id, gaps
        lambda tables: tables.queues.gap_rows(),
        _restore_gaps,
        key=itemgetter(0, 1),
    ),
}
"""The definition of each kind of section, in the order in which the sections are written."""
