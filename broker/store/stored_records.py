"""Searches the records in the log's entries for a key.

Invariants: records are found by the table of their command, so bytes within a body never count as a
record. Whether a record got an offset is known to the consume queues (`message_lookup.confirmed`).
"""

from collections.abc import Iterator, Sequence
from typing import Final, Protocol

from attrs import frozen

from dledger_py.broker.state.codec import messages_in
from dledger_py.broker.state.put_messages import MESSAGE, PutMessages
from dledger_py.remoting.wire import properties
from dledger_py.remoting.wire.message import (
    TRANSACTION_MASK,
    TRANSACTION_ROLLBACK,
    Record,
    decode_record,
)
from dledger_py.storage.formats import KIND_COMMAND

LOG_POSITION_MAX: Final = 2**63 - 1


class SearchedEntry(Protocol):
    """An entry of the log."""

    @property
    def index(self) -> int: ...
    @property
    def kind(self) -> int: ...
    @property
    def payload(self) -> memoryview: ...
    @property
    def payload_position(self) -> int: ...
    @property
    def raw(self) -> memoryview:
        """The payload with the entry's header before it."""


@frozen(kw_only=True)
class KeyQuery:
    """A search: messages of a topic with a key, stored between two times (inclusive)."""

    topic: str
    key: str
    begin_ms: int
    end_ms: int
    unique: bool
    """Compare only the unique key, not the words of KEYS."""
    before: int = LOG_POSITION_MAX
    """Search only below this log position."""

    def fits(self, record: Record) -> bool:
        if record.topic != self.topic:
            return False
        if not self.begin_ms <= record.store_timestamp_ms <= self.end_ms:
            return False
        if record.sys_flag & TRANSACTION_MASK == TRANSACTION_ROLLBACK:
            return False
        if record.property(properties.UNIQ_KEY) == self.key:
            return True
        words = (record.property(properties.KEYS) or "").split(properties.KEY_SEPARATOR)
        return not self.unique and self.key in words


def matches(entries: Sequence[SearchedEntry], wanted: KeyQuery) -> list[int]:
    """The log positions of the records that match, ascending.

    Entries that do not contain the key are skipped at the speed of `bytes.find`.
    """
    key = wanted.key.encode()
    found = []
    for entry in entries:
        if entry.kind != KIND_COMMAND:
            continue
        payload = bytes(entry.payload)
        if key in payload and (carried := messages_in(payload)) is not None:
            found += [entry.payload_position + at for at in _fitting(payload, *carried, wanted)]
    return found


def _fitting(payload: bytes, start: int, put: PutMessages, wanted: KeyQuery) -> Iterator[int]:
    """Where in the payload the matching records begin."""
    numbers = {number for number, (topic, _) in enumerate(put.queues) if topic == wanted.topic}
    key = wanted.key.encode()
    at = start + put.records_at
    for number, size, _tags_code in MESSAGE.iter_unpack(put.table):
        if (
            number in numbers
            and payload.find(key, at, at + size) >= 0
            and wanted.fits(decode_record(payload, at))
        ):
            yield at
        at += size
