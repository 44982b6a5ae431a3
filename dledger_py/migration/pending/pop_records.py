"""Decodes Apache's descriptions of popped messages.

**Source**: RocketMQ's `PopCheckPoint.java`, `AckMsg.java`, `BatchAckMsg.java`,
`PopConsumerRecord.java` and `ConsumerOrderInfoManager.java`.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct, field

from dledger_py.broker.state.pops import GroupQueue
from dledger_py.migration.errors import UnreadableStore
from dledger_py.migration.metadata.apache_json import read_config
from dledger_py.migration.metadata.rocksdb import is_database, open_database

_Long = Annotated[int, Meta(ge=-(2**61), le=2**61)]  # The sum of two values fits in 64 bits.
_Count = Annotated[int, Meta(ge=0, le=127)]


class _Handle(Struct, frozen=True, kw_only=True):
    group: str = field(name="c")
    topic: str = field(name="t")
    queue_id: _Long = field(name="q")
    first_offset: _Long = field(name="so")
    pop_ms: _Long = field(name="pt")

    @property
    def key(self) -> GroupQueue:
        return self.group, self.topic, self.queue_id


class Checkpoint(_Handle, frozen=True, kw_only=True):
    """The messages that one pop received from one queue, or a changed invisible time."""

    invisible_ms: _Long = field(name="it")
    count: _Count = field(name="n")
    acknowledged_bits: int = field(name="bm", default=0)
    distances: list[_Long] | None = field(name="d", default=None)

    def offsets(self) -> list[int]:
        """Return the offsets of the messages."""
        return [self.first_offset + distance for distance in self.distances or range(self.count)]


class Acknowledgement(_Handle, frozen=True, kw_only=True):
    """A single acknowledgement or a batch."""

    offset: _Long = field(name="ao", default=-1)
    batch: list[_Long] | None = field(name="aol", default=None)


class _InFlight(Struct, frozen=True, kw_only=True, rename="camel"):
    group_id: str
    topic_id: str
    queue_id: _Long
    offset: _Long
    pop_time: _Long
    invisible_time: _Long


class OrderedPop(Struct, frozen=True, kw_only=True):
    """The latest ordered pop of one queue."""

    encoded_offsets: list[int] = field(name="o", default_factory=list)
    """The first offset, followed by the distance of each other offset from it."""
    acknowledged_bits: int = field(name="cm", default=0)

    def offsets(self) -> list[int]:
        """Return the offsets of the messages."""
        first = self.encoded_offsets[:1]
        return first + [first[0] + distance for distance in self.encoded_offsets[1:]]


decode_checkpoint: Final = msgspec.json.Decoder(Checkpoint).decode
decode_acknowledgement: Final = msgspec.json.Decoder(Acknowledgement).decode


def read_rocksdb_pops(store: Path) -> Iterator[tuple[GroupQueue, int, int]]:
    """Yield the queue, offset and due time of each unacknowledged message in `kvStore`.

    **Raises** `UnreadableStore`.
    """
    folder = store / "kvStore"
    if not is_database(folder):
        return
    with open_database(folder) as database:
        for _key, value in database.items("popState"):
            try:
                message = msgspec.json.decode(value, type=_InFlight)
            except (msgspec.DecodeError, UnicodeDecodeError) as error:
                raise UnreadableStore(folder, f"unknown format of a pop record: {error}") from error
            key = (message.group_id, message.topic_id, message.queue_id)
            yield key, message.offset, message.pop_time + message.invisible_time


def read_ordered_pops(store: Path) -> dict[GroupQueue, OrderedPop]:
    """Return the latest ordered pop of each queue.

    **Raises** `UnreadableStore`.
    """
    path = store / "config" / "consumerOrderInfo.json"
    table = (read_config(path) or {}).get("table") or {}
    try:
        queues = msgspec.convert(table, dict[str, dict[int, OrderedPop]], str_keys=True)
    except msgspec.ValidationError as error:
        raise UnreadableStore(path, f"the table has an unknown format: {error}") from error
    return {
        (name.partition("@")[2], name.partition("@")[0], queue_id): pop
        for name, pops in queues.items()
        for queue_id, pop in pops.items()
    }
