"""Lists the contents of the replicated state, so that tests can compare two states.

This does not use the sections of a snapshot, so it also shows what a snapshot has left out.
"""

import hashlib

from dledger_py.access.users import User
from dledger_py.broker.state import pop_rows
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.state.cbor import Primitives, converter, encode
from dledger_py.broker.state.config_tables import DataVersion
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.lite_subscriptions import subscription_rows
from dledger_py.broker.state.peers import peer_topic_rows
from dledger_py.broker.state.queues import Queues
from dledger_py.broker.state.recalls import row_to_primitives
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.topics import TopicConfig

_TOPIC = converter(TopicConfig)
_GROUP = converter(GroupConfig)
_USER = converter(User)
_CHUNK = converter(Chunk)
_VERSION = converter(DataVersion)


def state_digest(tables: Tables) -> bytes:
    """Return the SHA-256 of the state's canonical CBOR.

    Members that have applied the same entries have the same digest.
    """
    return hashlib.sha256(encode(contents_of(tables))).digest()


def contents_of(tables: Tables) -> Primitives:
    """Return the complete state as primitives, in a form independent of insertion order."""
    moves, pops, archive, peers = tables.moves, tables.pops, tables.archive, tables.peers
    return [
        _VERSION.to_primitives(tables.topics.data_version),
        [_TOPIC.to_primitives(config) for config in tables.topics.sorted()],
        _VERSION.to_primitives(tables.groups.data_version),
        [_GROUP.to_primitives(config) for config in tables.groups.sorted()],
        queue_contents(tables.queues),
        tables.offsets.state(),
        tables.locks.state(),
        [moves.delivered_up_to_ms, moves.recalls_count, moves.recall_count_at_last_deletion],
        moves.cursors(),
        moves.legacy_recalls(),
        [row_to_primitives(row) for row in moves.recall_hashes_by_minute.rows()],
        moves.moved_ahead(),
        tables.declined_puts.state(),
        tables.resets.state(),
        tables.transactions.state(),
        tables.request_modes.state(),
        tables.deletions.state(),
        tables.feature_level.number,
        [_USER.to_primitives(user) for user in tables.users],
        pop_rows.pop_rows(pops),
        pop_rows.releases(pops),
        pop_rows.key_rows(pops),
        pop_rows.marks(pops),
        pop_rows.error_rows(pops),
        pop_rows.deferred_rows(pops),
        pop_rows.purged_rows(pops),
        tables.lite_topics.parent_rows(),
        tables.lite_topics.released_rows(),
        tables.lite_topics.rows.copy_buckets(),
        tables.lite_topics.marks.copy_buckets(),
        list(subscription_rows(tables.lite_subscriptions.by_client)),
        [archive.highest_id, archive.rules_version],
        archive.expired_rows(),
        [_CHUNK.to_primitives(chunk) for chunk in archive.chunks.values()],
        archive.rule_changes.rows(),
        list(tables.user_quotas.rows()),
        tables.subscribers.rows(),
        [tables.log_losses.is_gap_due, tables.log_losses.positions.ranges],
        tables.writers.rows(),
        list(tables.change_times.rows()),
        sorted(peers.by_name.values()),
        list(peer_topic_rows(peers.topics)),
        sorted(peers.plans.values()),
        tables.idempotency_keys.copy_buckets(),
        tables.purges.rows(),
        tables.dead_letter_marks.rows(),
        tables.resizes.rows(),
        tables.group_tags.rows(),
        tables.idle_groups.rows(),
        tables.unread_topics.rows(),
        tables.settings.rows(),
        tables.closure.row(),
        tables.adoption.row(),
    ]


def queue_contents(queues: Queues) -> Primitives:
    """Return the totals and all rows of the queues as primitives."""
    totals = queues.messages_total, queues.bytes_total
    return [*totals, queues.rows(), queues.lowest_new_offset, queues.gap_rows()]
