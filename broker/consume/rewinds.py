"""Moves consumers that kept running through a loss back to their group's offset.

Such a consumer may have passed a message by sending it back for a retry that was then lost. It may
also have read a lost message at the same offset, if a rescue has kept an uncommitted entry. Any
number of consumers may hold such a position in one queue, and each may reconnect at any time.

A site that has yet to learn of a promotion can also leave a gap, which ends after the promoted
site's. A consumer that has crossed it is far beyond the end of the queue here, and is moved back
too. Moving it to the end would skip what the promoted site has stored.

Invariants: While a group has unconsumed messages before a gap, the leader accepts the commits of a
push consumer only on a connection that has resumed from the group's offset in the current term.
Nothing is replicated, so a reconnection or a leader change causes repeats, but never a skip.

See also: docs/decisions/gaps-after-a-loss.md.
"""

from typing import Final

from attrs import define, field

from dledger_py.access.forwarding import BORN_HOST
from dledger_py.broker.consume.broadcasters import is_broadcaster
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.broker.state.positions import position_before_gap, position_of
from dledger_py.remoting.commands.heartbeats import ConsumeType, MessageModel
from dledger_py.remoting.router import RequestContext

FORWARDING_INTERVAL_MS: Final = 1_000
"""How often a follower forwards a queue's pulls. It serves the others, which may have to wait."""

FOREIGN_DISTANCE_MIN: Final = 10_000
FOREIGN_OFFSET_LIMIT: Final = 2**53
"""The bounds of another site's offsets, which are times in microseconds. Other offsets beyond the
end of a queue come from programs that want to skip to its end.
"""

_READERS_KEY: Final = "readers before a gap"


@define(eq=False)
class _Reader:
    """What this member knows in one term about one client's position in one queue."""

    was_moved: bool = False
    has_resumed: bool = False
    forwarded_ms: int | None = None
    forwarded_offset: int = 0


@define(eq=False)
class _Readers:
    """The readers on one connection. Forwarded requests have the address of their client."""

    term: int
    by_address: dict[tuple[str | None, GroupQueue], _Reader] = field(factory=dict)


def rewind_offset(
    broker: BrokerContext, context: RequestContext, key: GroupQueue, offset: int
) -> int:
    """Return the offset from which the leader lets a consumer continue that pulls from `offset`."""
    if _is_foreign(broker, key, offset):
        is_subscribed = key[0] in broker.state.subscribed_groups(key[1])
        if _may_send_back(broker, context, key, if_unknown=is_subscribed):
            return min(position_of(broker.state, *key), broker.queues.next_offset(*key[1:]))
    if (position := position_before_gap(broker.state, *key)) is None:
        return offset
    reader = _reader(broker, context, key)
    reader.has_resumed |= reader.was_moved or offset <= position
    if reader.has_resumed or not _sends_back(broker, context, key):
        return offset
    reader.was_moved = True
    return position


def must_forward_pull(
    broker: BrokerContext, context: RequestContext, key: GroupQueue, offset: int
) -> bool:
    """Check whether a follower must let the leader see this pull.

    The leader must always see the pull of a consumer that has moved back, because it refuses the
    consumer's commits until then.
    """
    if position_before_gap(broker.state, *key) is None or not _sends_back(broker, context, key):
        return False
    reader, now_ms = _reader(broker, context, key), broker.monotonic_ms()
    is_due = reader.forwarded_ms is None or now_ms >= reader.forwarded_ms + FORWARDING_INTERVAL_MS
    if not is_due and offset >= reader.forwarded_offset:
        return False
    reader.forwarded_ms, reader.forwarded_offset = now_ms, offset
    return True


def is_outdated_commit(
    broker: BrokerContext,
    context: RequestContext,
    key: GroupQueue,
    offset: int,
    *,
    by_consumer: bool,
) -> bool:
    """Check whether the leader must refuse a commit, because its sender has yet to resume.

    `by_consumer` decides if no consumer of the group has sent a heartbeat yet.
    """
    is_foreign = _is_foreign(broker, key, offset)
    if not is_foreign and position_before_gap(broker.state, *key) is None:
        return False
    return _may_send_back(broker, context, key, if_unknown=by_consumer) and (
        is_foreign or not _reader(broker, context, key).has_resumed
    )


def _is_foreign(broker: BrokerContext, key: GroupQueue, offset: int) -> bool:
    """Check whether an offset may come from a superseded site."""
    queues = broker.state.queues
    if not queues.lowest_new_offset or broker.state.log_losses.is_gap_due:
        return False
    end = max(queues.next_offset(key[1], key[2]), queues.lowest_new_offset)
    return end + FOREIGN_DISTANCE_MIN <= offset < FOREIGN_OFFSET_LIMIT


def _may_send_back(
    broker: BrokerContext, context: RequestContext, key: GroupQueue, *, if_unknown: bool
) -> bool:
    """Like `_sends_back`, but return `if_unknown` before the group's first heartbeat."""
    is_known = broker.client_table.consumer_group(key[0]) is not None
    return _sends_back(broker, context, key) if is_known else if_unknown


def _sends_back(broker: BrokerContext, context: RequestContext, key: GroupQueue) -> bool:
    """Check whether the sender is a clustering push consumer. Others choose their own offsets."""
    group = broker.client_table.subscriber(key[0])
    return (
        group is not None
        and group.consume_type is ConsumeType.CONSUME_PASSIVELY
        and group.message_model is MessageModel.CLUSTERING
        and not is_broadcaster(group, context.connection, context.frame.fields.get(BORN_HOST))
    )


def _reader(broker: BrokerContext, context: RequestContext, key: GroupQueue) -> _Reader:
    attributes, term = context.connection.attributes, broker.ledger.view.term
    readers: _Readers | None = attributes.get(_READERS_KEY)
    if readers is None or readers.term != term:
        readers = attributes[_READERS_KEY] = _Readers(term)
    return readers.by_address.setdefault((context.frame.fields.get(BORN_HOST), key), _Reader())
