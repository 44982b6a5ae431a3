"""Defines the sections of a snapshot, and how each is captured from the tables and restored.

    kind            body (one canonical CBOR array)
    COUNTERS        [topic data version, group data version, total messages, total bytes]
    MOVES           [latest delivery time of any delivered delayed message, number of recalls]
    FEATURE_LEVEL   [feature level, number of recalls at the last topic deletion]
    ARCHIVE         [highest chunk id, version of the retention rules]
    LOG_LOSSES      [whether a gap is due, lowest new offset, gaps in the positions]
    CLOSURE         [whether the broker group is closed, stage of its retirement, drained topics]
    SETTINGS        [changes to the settings, the members' files]
    ADOPTION        [time at which the broker group was founded, whether it has yet to adopt]
    all others      the sorted rows of one table; a large table uses several sections

Invariants: A section kind is never reused, and the format of its rows never changes. A new table
requires a new kind and a new snapshot version.

See also: `snapshot_rows` checks the rows and adds them to the tables.
"""

from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from itertools import islice
from operator import attrgetter, itemgetter
from typing import Any, Final

from attrs import frozen

from dledger_py.access.users import User
from dledger_py.broker.state import pop_rows, snapshot_rows
from dledger_py.broker.state.archive import Chunk, ChunkId
from dledger_py.broker.state.cbor import Primitives, converter, encode
from dledger_py.broker.state.change_times import ChangeTimeRow
from dledger_py.broker.state.closure import ClosureRow
from dledger_py.broker.state.group_tags import TagRow
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.idempotency_keys import BucketRow, generation_rows
from dledger_py.broker.state.lite_subscriptions import SubscriptionRow, subscription_rows
from dledger_py.broker.state.lite_topics import ParentRow
from dledger_py.broker.state.packed_table import PackedTable, bucket_rows
from dledger_py.broker.state.peers import Peer, PeerTopicRow, Plan, peer_topic_rows
from dledger_py.broker.state.quotas import UserQuotaRow
from dledger_py.broker.state.recalls import split_into_sections
from dledger_py.broker.state.recorded_settings import Change, MemberFiles
from dledger_py.broker.state.resizes import ResizeRow
from dledger_py.broker.state.subscribers import SubscriberRow
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.broker.state.unread_topics import UnreadTopicRow
from dledger_py.broker.state.writers import Writer
from dledger_py.remoting.commands.gaps import Range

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
    RELEASES = 19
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
    WRITERS = 30
    RULE_CHANGES = 31
    MOVED_AHEAD = 32
    LOG_LOSSES = 33
    GAPS = 34
    DEFERRED_KEYS = 35
    POP_MARKS = 36
    CHANGE_TIMES = 37
    PEERS = 38
    PEER_TOPICS = 39
    PLANS = 40
    CLOSURE = 41
    SETTINGS = 42
    ADOPTION = 44
    IDEMPOTENCY_KEYS = 45
    POP_ERRORS = 47
    PURGES = 48
    DEAD_LETTER_MARKS = 49
    RESIZES = 52
    PURGED_POPS = 53
    GROUP_TAGS = 58
    IDLE_GROUPS = 59
    UNREAD_TOPICS = 60
    LITE_RELEASES = 62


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


def _bodies(rows: Sequence[Primitives]) -> Iterator[bytes]:
    """Encode the rows of a table as bodies, each limited by `ROWS_MAX` and `BODY_BYTES_MAX`."""
    return _lazy_bodies(iter(rows), ROWS_MAX)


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
        return _lazy_bodies(map(to_primitives, sorted(configs, key=name)), ROWS_MAX)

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
    SectionKind.COUNTERS: _single_value_section(
        snapshot_rows.Counters, snapshot_rows.capture_counters, snapshot_rows.restore_counters
    ),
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
        snapshot_rows.QueueRow,
        lambda tables: tables.queues.rows(),
        snapshot_rows.restore_queue,
        key=itemgetter(0, 1),
    ),
    SectionKind.OFFSETS: _table_section(
        tuple[str, str, int, int],  # group, topic, queue id, offset
        lambda tables: tables.offsets.state(),
        snapshot_rows.restore_offset,
        key=itemgetter(0, 1, 2),
    ),
    SectionKind.LOCKS: _table_section(
        snapshot_rows.LockRow,
        lambda tables: tables.locks.state(),
        snapshot_rows.restore_lock,
        key=itemgetter(0, 1, 2),
    ),
    SectionKind.CURSORS: _table_section(
        tuple[str, int, int],  # topic, queue id, offset
        lambda tables: tables.moves.cursors(),
        snapshot_rows.restore_cursor,
        key=itemgetter(0, 1),
    ),
    SectionKind.RECALLS: _table_section(
        tuple[int, str, str, int],  # number, topic, unique id, deliver ms
        lambda tables: tables.moves.legacy_recalls(),
        snapshot_rows.restore_recall,
        key=itemgetter(0),
    ),
    SectionKind.TRANSACTIONS: _table_section(
        snapshot_rows.HalfMessageRow,
        lambda tables: tables.transactions.state(),
        snapshot_rows.restore_half,
        key=itemgetter(0),
    ),
    SectionKind.RESETS: _table_section(
        snapshot_rows.ResetRow,
        lambda tables: tables.resets.state(),
        snapshot_rows.restore_reset,
        key=itemgetter(0, 1, 2),
    ),
    SectionKind.MOVES: _single_value_section(
        tuple[int, int],
        lambda tables: (tables.moves.delivered_up_to_ms, tables.moves.recalls_count),
        snapshot_rows.restore_moves,
    ),
    SectionKind.DECLINED_PUTS: _table_section(
        int,  # log position
        lambda tables: tables.declined_puts.state(),
        lambda tables, position: tables.declined_puts.add(position),
        key=int,
    ),
    SectionKind.POPS: _table_section(
        snapshot_rows.PopRow,
        lambda tables: pop_rows.pop_rows(tables.pops),
        snapshot_rows.restore_pops,
        key=itemgetter(0, 1, 2),
    ),
    SectionKind.REQUEST_MODES: _table_section(
        tuple[str, str, str, int],  # topic, group, mode, pop_share_queues
        lambda tables: tables.request_modes.state(),
        snapshot_rows.restore_request_mode,
        key=itemgetter(0, 1),
    ),
    SectionKind.FEATURE_LEVEL: _single_value_section(
        tuple[int, int],
        lambda tables: (tables.feature_level.number, tables.moves.recall_count_at_last_deletion),
        snapshot_rows.restore_feature_level,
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
        snapshot_rows.restore_deletion,
        key=itemgetter(0, 1),
    ),
    SectionKind.USERS: _config_section(
        User, lambda tables: tuple(tables.users), lambda tables, user: tables.users.put(user)
    ),
    SectionKind.RELEASES: _table_section(
        pop_rows.Release,
        lambda tables: pop_rows.releases(tables.pops),
        snapshot_rows.restore_release,
        key=tuple,
    ),
    SectionKind.POP_KEYS: _table_section(
        pop_rows.KeyRow,
        lambda tables: pop_rows.key_rows(tables.pops),
        snapshot_rows.restore_key,
        key=itemgetter(0, 1, 2, 3),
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
        snapshot_rows.restore_archive,
    ),
    SectionKind.EXPIRED_OFFSETS: _table_section(
        tuple[str, int, int],  # topic, queue id, offset
        lambda tables: tables.archive.expired_rows(),
        snapshot_rows.restore_expired_offset,
        key=itemgetter(0, 1),
    ),
    SectionKind.CHUNKS: _table_section(
        Chunk,
        lambda tables: tuple(tables.archive.chunks.values()),
        snapshot_rows.restore_chunk,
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
    SectionKind.WRITERS: _table_section(
        Writer,
        lambda tables: tables.writers.rows(),
        lambda tables, writer: tables.writers.by_number.update({writer.number: writer}),
        key=attrgetter("number"),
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
        snapshot_rows.restore_log_losses,
    ),
    SectionKind.GAPS: _table_section(
        tuple[str, int, tuple[Range, ...]],  # topic, queue id, gaps
        lambda tables: tables.queues.gap_rows(),
        snapshot_rows.restore_gaps,
        key=itemgetter(0, 1),
    ),
    SectionKind.DEFERRED_KEYS: _table_section(
        pop_rows.DeferredRow,
        lambda tables: pop_rows.deferred_rows(tables.pops),
        snapshot_rows.restore_deferred,
        key=itemgetter(0, 1, 2),
    ),
    SectionKind.POP_MARKS: _table_section(
        pop_rows.Mark,
        lambda tables: pop_rows.marks(tables.pops),
        snapshot_rows.restore_mark,
        key=tuple,
    ),
    SectionKind.CHANGE_TIMES: _table_section(
        ChangeTimeRow,
        lambda tables: tuple(tables.change_times.rows()),
        lambda tables, row: tables.change_times.put(row[0], *row[2:]),
        key=itemgetter(0, 1),
    ),
    SectionKind.PEERS: _table_section(
        Peer,
        lambda tables: sorted(tables.peers.by_name.values()),
        lambda tables, peer: tables.peers.by_name.update({peer.name: peer}),
        key=attrgetter("name"),
    ),
    SectionKind.PEER_TOPICS: _table_section(
        PeerTopicRow,
        lambda tables: {peer: dict(topics) for peer, topics in tables.peers.topics.items()},
        lambda tables, row: tables.peers.restore_topic(row),
        key=itemgetter(0, 1),
        bodies=lambda topics: _lazy_bodies(peer_topic_rows(topics), ROWS_MAX),
    ),
    SectionKind.PLANS: _table_section(
        Plan,
        lambda tables: sorted(tables.peers.plans.values()),
        lambda tables, plan: tables.peers.plans.update({plan.topic: plan}),
        key=attrgetter("topic"),
    ),
    SectionKind.CLOSURE: _single_value_section(
        ClosureRow,
        lambda tables: tables.closure.row(),
        lambda tables, row: tables.closure.restore(row),
    ),
    SectionKind.SETTINGS: _single_value_section(
        tuple[tuple[Change, ...], tuple[MemberFiles, ...]],
        lambda tables: tables.settings.rows(),
        lambda tables, rows: tables.settings.restore(*rows),
    ),
    SectionKind.ADOPTION: _single_value_section(
        tuple[int | None, bool],
        lambda tables: tables.adoption.row(),
        lambda tables, row: tables.adoption.restore(row),
    ),
    SectionKind.IDEMPOTENCY_KEYS: _table_section(
        BucketRow,
        lambda tables: tables.idempotency_keys.copy_buckets(),
        lambda tables, row: tables.idempotency_keys.restore(*row),
        key=itemgetter(0, 1),
        bodies=lambda generations: _lazy_bodies(generation_rows(generations), LARGE_ROWS_MAX),
    ),
    SectionKind.POP_ERRORS: _table_section(
        pop_rows.ErrorRow,
        lambda tables: pop_rows.error_rows(tables.pops),
        snapshot_rows.restore_error,
        key=tuple,
    ),
    SectionKind.PURGES: _table_section(
        tuple[str, str, int],  # destination topic, original topic, log position
        lambda tables: tables.purges.rows(),
        lambda tables, row: tables.purges.put(*row),
        key=itemgetter(0, 1),
    ),
    SectionKind.DEAD_LETTER_MARKS: _table_section(
        tuple[str, int, tuple[Range, ...], tuple[Range, ...]],  # topic, queue, handled, discarded
        lambda tables: tables.dead_letter_marks.rows(),
        lambda tables, row: tables.dead_letter_marks.restore(*row),
        key=itemgetter(0, 1),
    ),
    SectionKind.RESIZES: _table_section(
        ResizeRow,
        lambda tables: tables.resizes.rows(),
        lambda tables, row: tables.resizes.put(row),
        key=attrgetter("topic"),
    ),
    SectionKind.PURGED_POPS: _table_section(
        pop_rows.PurgedRow,
        lambda tables: pop_rows.purged_rows(tables.pops),
        snapshot_rows.restore_purged,
        key=itemgetter(0, 1, 2),
    ),
    SectionKind.GROUP_TAGS: _table_section(
        TagRow,
        lambda tables: tables.group_tags.rows(),
        lambda tables, row: tables.group_tags.put(row),
        key=itemgetter(0, 1, 2),
    ),
    SectionKind.IDLE_GROUPS: _table_section(
        tuple[str, int],  # group, time since which it is idle
        lambda tables: tables.idle_groups.rows(),
        lambda tables, row: tables.idle_groups.since_ms.update([row]),
        key=itemgetter(0),
    ),
    SectionKind.UNREAD_TOPICS: _table_section(
        UnreadTopicRow,
        lambda tables: tables.unread_topics.rows(),
        lambda tables, row: tables.unread_topics.restore(row),
        key=attrgetter("topic"),
    ),
    SectionKind.LITE_RELEASES: _table_section(
        tuple[str, int],  # parent, index offset
        lambda tables: tables.lite_topics.released_rows(),
        lambda tables, row: tables.lite_topics.restore_released(row),
        key=itemgetter(0),
    ),
}
"""The definition of each kind of section, in the order in which the sections are written."""
