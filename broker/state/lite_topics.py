"""The lite topics of all parent topics, and the offsets of their consumer groups.

A message for a lite topic is stored once, in a queue of the parent. It also gets a unit in a single
shared queue, the *lite index*. In place of a tag code, that unit has a *link*: the distance back to
the previous unit of the same lite topic. The table holds the index offset of each lite topic's last
message, and a *mark* with the index offset of every 64th message. Any message can therefore be
found by following at most 63 links (see `store.lite_index`).

Unfinished messages move to the archive together with their units. A link from the log into the
archive cannot be derived from the log, so the table keeps it until its unit is archived too.

Pops treat a lite topic as a queue named `%LMQ%$<parent>$<name>`. The queue id is the index offset
of the first message, so a lease request for an expired lite topic cannot apply to its successor.

Invariants: Every lite message in the log has a unit in the lite index, even if the message was
rejected, so the index can be rebuilt from a trimmed log. Rows refer to parents and consumer groups
by ids that are never reused. Deleting either one takes constant time, and leaves obsolete rows for
`CleanUpLiteTopics`.

See also: docs/decisions/lite-topic-storage.md.
"""

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from attrs import define, field
from msgspec import Struct, msgpack, structs

from dledger_py.broker.formats import UNIT
from dledger_py.broker.state import names
from dledger_py.broker.state.effects import IndexLiteMessages
from dledger_py.broker.state.errors import MalformedCommand
from dledger_py.broker.state.packed_table import PackedTable
from dledger_py.broker.state.put_messages import MESSAGE, PutMessages
from dledger_py.broker.state.replies import MessageReply, Reason
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import MalformedRecord, properties_of

MARK_INTERVAL: Final = 64
"""The number of messages per mark. This number is part of the snapshot format."""

_LINK_PREFIX: Final = "$"


class LiteTopic(Struct, array_like=True, frozen=True, gc=False):
    """The row of one lite topic. Its offsets start at 0."""

    queue_id: int
    """The index offset of the first message."""
    next_offset: int
    last_index_offset: int
    last_stored_ms: int
    offsets: tuple[tuple[int, int], ...]
    """The sorted (group id, offset) pairs of the consumer groups that have an offset."""


@define
class GroupProgress:
    """One consumer group's progress in all lite topics of a parent."""

    id: int
    consumed: int = 0
    """The sum of the group's offsets."""


@define
class Parent:
    """The totals of one parent topic."""

    id: int
    """The index offset of the parent's first lite message."""
    topics: int = 0
    messages: int = 0
    """The sum of the next offsets of the lite topics."""
    next_group_id: int = 0
    groups: dict[str, GroupProgress] = field(factory=dict)
    released: int = 0
    """The end of the index when the last lite group was deleted. No earlier message is awaited."""

    def offset(self, group: str, lite_topic: LiteTopic) -> int | None:
        """Return a consumer group's offset in one of this parent's lite topics."""
        progress = self.groups.get(group)
        return None if progress is None else dict(lite_topic.offsets).get(progress.id)


class ParentRow(NamedTuple):
    """A `Parent` as stored in a snapshot."""

    name: str
    id: int
    topics: int
    messages: int
    next_group_id: int
    groups: tuple[tuple[str, int, int], ...]
    """The name, id and sum of offsets of each consumer group."""


class LiteMessage(NamedTuple):
    """A message of a `PutMessages` command that belongs to a lite topic."""

    number: int
    """The number of the message within the command."""
    parent: str
    name: str
    position: int
    size: int


_ROW_DECODER: Final = msgpack.Decoder(dict[str, LiteTopic])
_MARK_DECODER: Final = msgpack.Decoder(dict[str, int])


@define
class LiteTopics:
    """All lite topics of the broker group."""

    count: int = 0
    parents: dict[str, Parent] = field(factory=dict)
    rows: PackedTable[LiteTopic] = field(factory=lambda: PackedTable(_ROW_DECODER))
    """The lite topics, keyed by `<parent id>$<name>`."""
    marks: PackedTable[int] = field(factory=lambda: PackedTable(_MARK_DECODER))
    """The index offsets of the marked messages, keyed by `<queue id>$<offset>`, and the targets of
    the links into the archive, keyed by `$<index offset>`.
    """

    def get(self, parent: str, name: str, queue_id: int | None = None) -> LiteTopic | None:
        """Return a lite topic, or None if it does not exist or has a different queue id."""
        totals = self.parents.get(parent)
        row = None if totals is None else self.rows.get(f"{totals.id}${name}")
        return row if row is not None and queue_id in (None, row.queue_id) else None

    def in_bucket(self, parent: str, number: int) -> dict[str, LiteTopic]:
        """Return the parent's lite topics in one bucket of `rows`, by name."""
        totals = self.parents.get(parent)
        if totals is None:
            return {}
        prefix = f"{totals.id}$"
        rows = self.rows.bucket(number).items()
        return {key.removeprefix(prefix): row for key, row in rows if key.startswith(prefix)}

    def mark(self, lite_topic: LiteTopic, offset: int) -> tuple[int, int | None]:
        """Return the first offset at or after `offset` that has a mark or is the last one.

        The second value is its index offset. It may be None if the message has been trimmed.
        """
        marked = offset - offset % MARK_INTERVAL + MARK_INTERVAL - 1
        if marked >= lite_topic.next_offset - 1:
            return lite_topic.next_offset - 1, lite_topic.last_index_offset
        return marked, self.marks.get(f"{lite_topic.queue_id}${marked}")

    def kept_link(self, index_offset: int) -> int | None:
        """Return the index offset to which a unit links, if that link leads into the archive."""
        return self.marks.get(f"{_LINK_PREFIX}{index_offset}")

    def keep_link(self, index_offset: int, previous: int) -> None:
        """Record a link that leads into the archive."""
        self.marks.put(f"{_LINK_PREFIX}{index_offset}", previous)

    def offset(self, group: str, parent: str, name: str, queue_id: int | None = None) -> int | None:
        """Return the group's offset in a lite topic, or None if it has none."""
        row = self.get(parent, name, queue_id)
        return None if row is None else self.parents[parent].offset(group, row)

    def lag(self, group: str, parent: str) -> int:
        """Return the number of messages after the group's offsets in all lite topics of a parent.

        Trimmed messages are included until a pop skips them or their lite topic is deleted.
        """
        totals = self.parents.get(parent)
        if totals is None:
            return 0
        return totals.messages - (totals.groups[group].consumed if group in totals.groups else 0)

    def add(
        self,
        messages: Sequence[LiteMessage],
        replies: Sequence[MessageReply],
        first_index_offset: int,
        stamped_ms: int,
        archive_end: int,
    ) -> IndexLiteMessages:
        """Append the stored messages to their lite topics, and create any that do not exist.

        `archive_end` is the index offset after the last archived message, or 0.
        """
        units, topics = [], {}
        for index_offset, message in enumerate(messages, first_index_offset):
            link = 0
            if not isinstance(replies[message.number], Reason):
                link = self._append(message.parent, message.name, index_offset, stamped_ms)
                topics[message.parent, message.name] = True
                if index_offset - link < archive_end:
                    self.keep_link(index_offset, index_offset - link)
            units.append(UNIT.pack(message.position, message.size, link))
        return IndexLiteMessages(first_index_offset, b"".join(units), tuple(topics))

    def _append(self, parent: str, name: str, index_offset: int, stamped_ms: int) -> int:
        """Add one message, and return its link."""
        totals = self.parents.get(parent)
        if totals is None:
            totals = self.parents[parent] = Parent(index_offset)
        key = f"{totals.id}${name}"
        row = self.rows.get(key)
        if row is None:
            row = LiteTopic(index_offset, 0, index_offset, stamped_ms, ())
            totals.topics += 1
            self.count += 1
        if row.next_offset % MARK_INTERVAL == MARK_INTERVAL - 1:
            self.marks.put(f"{row.queue_id}${row.next_offset}", index_offset)
        link = index_offset - row.last_index_offset
        totals.messages += 1
        self.rows.put(
            key, LiteTopic(row.queue_id, row.next_offset + 1, index_offset, stamped_ms, row.offsets)
        )
        return link

    def put_offset(self, group: str, parent: str, name: str, offset: int) -> None:
        """Store the group's offset in an existing lite topic."""
        totals, row = self.parents[parent], self.get(parent, name)
        assert row is not None
        progress = totals.groups.get(group)
        if progress is None:
            progress = totals.groups[group] = GroupProgress(totals.next_group_id)
            totals.next_group_id += 1
        live_ids = {other.id for other in totals.groups.values()}
        offsets = {group_id: stored for group_id, stored in row.offsets if group_id in live_ids}
        if offsets.get(progress.id) != offset:
            progress.consumed += offset - offsets.get(progress.id, 0)
            pairs = tuple(sorted((offsets | {progress.id: offset}).items()))
            self.rows.put(f"{totals.id}${name}", structs.replace(row, offsets=pairs))

    def delete(self, parent: str, name: str) -> None:
        """Delete an existing lite topic and its offsets."""
        totals, row = self.parents[parent], self.get(parent, name)
        assert row is not None
        for group, progress in totals.groups.items():
            progress.consumed -= totals.offset(group, row) or 0
        totals.messages -= row.next_offset
        totals.topics -= 1
        self.count -= 1
        self.rows.delete(f"{totals.id}${name}")

    def drop_parent(self, parent: str) -> bool:
        """Delete all lite topics of a parent. Return False if it has never had any."""
        totals = self.parents.pop(parent, None)
        self.count -= 0 if totals is None else totals.topics
        return totals is not None

    def drop_group(self, group: str) -> bool:
        """Delete all offsets of a consumer group. Return False if it had none."""
        dropped = [totals.groups.pop(group, None) for totals in self.parents.values()]
        return any(dropped)

    def parent_rows(self) -> list[ParentRow]:
        """Return the totals of all parents, sorted by name."""
        return [
            ParentRow(
                name,
                totals.id,
                totals.topics,
                totals.messages,
                totals.next_group_id,
                tuple(sorted((group, p.id, p.consumed) for group, p in totals.groups.items())),
            )
            for name, totals in sorted(self.parents.items())
        ]

    def released_rows(self) -> list[tuple[str, int]]:
        """Return sorted rows of (parent, `Parent.released`), except where that is 0."""
        parents = sorted(self.parents.items())
        return [(name, totals.released) for name, totals in parents if totals.released]

    def restore_released(self, row: tuple[str, int]) -> None:
        """Restore a row of `released_rows`. **Raises** `MalformedCommand` for an unknown parent."""
        if row[0] not in self.parents:
            raise MalformedCommand(f"topic {row[0]!r} has no lite topics to release")
        self.parents[row[0]].released = row[1]

    def restore_parent(self, row: ParentRow) -> None:
        """Restore the totals of a parent from a snapshot."""
        groups = {name: GroupProgress(number, consumed) for name, number, consumed in row.groups}
        self.parents[row.name] = Parent(row.id, row.topics, row.messages, row.next_group_id, groups)
        self.count += row.topics


def linking_unit(mark_key: str) -> int | None:
    """Return the index offset in a key of `LiteTopics.marks`, if it is the key of a link."""
    return int(mark_key[1:]) if mark_key.startswith(_LINK_PREFIX) else None


def split_row_key(key: str) -> tuple[int, str]:
    """Return the parent id and the name in a key of `LiteTopics.rows`."""
    parent_id, _, name = key.partition("$")
    return int(parent_id), name


def lite_messages(command: PutMessages, position: int) -> Sequence[LiteMessage]:
    """Return the messages of a command that belong to lite topics.

    Copies in retry, dead-letter and system topics keep their `__LITE_TOPIC` property, but are not
    included. `position` is the log position of the payload.

    **Raises** `MalformedCommand` if a record cannot be read.
    """
    records = command.lite_records
    if records is None:
        return ()
    messages, start = [], 0
    try:
        for number, (queue_number, size, _code) in enumerate(MESSAGE.iter_unpack(command.table)):
            topic = command.queues[queue_number][0]
            name = props.find(properties_of(records, start, size), props.LITE_TOPIC)
            if name and _may_be_parent(topic):
                record_position = position + command.records_at + start
                messages.append(LiteMessage(number, topic, name, record_position, size))
            start += size
    except (MalformedRecord, IndexError, struct.error) as error:
        raise MalformedCommand(f"PutMessages contains an invalid record: {error}") from error
    return messages


def _may_be_parent(topic: str) -> bool:
    is_copy = names.is_retry_topic(topic) or names.is_dead_letter_topic(topic)
    return names.producers_may_send(topic) and not is_copy
