"""Searches the records in log entries for a key.

Invariants: Records are located through the message table of their command, so bytes inside a
message body are never mistaken for a record. Only the consume queues know whether a record was
assigned an offset (see `message_lookup.confirm_record`).
"""

from collections.abc import Iterator, Sequence
from typing import Final

from attrs import frozen

from dledger_py.broker.state.codec import messages_in
from dledger_py.broker.state.put_messages import MESSAGE, PutMessages
from dledger_py.remoting.commands.queries import ANY_TOPIC
from dledger_py.remoting.wire import properties
from dledger_py.remoting.wire.message import (
    TRANSACTION_MASK,
    TRANSACTION_ROLLBACK,
    Record,
    decode_record,
)
from dledger_py.storage import StoredEntry
from dledger_py.storage.formats import KIND_COMMAND

LOG_POSITION_MAX: Final = 2**63 - 1


@frozen(kw_only=True)
class KeyQuery:
    """A query for messages by topic and key, within an inclusive range of store times."""

    topic: str
    key: str
    begin_ms: int
    end_ms: int
    unique: bool
    """Whether to match only the unique key, and not the words in the KEYS property."""
    before: int = LOG_POSITION_MAX
    """The search covers only log positions below this one."""
    archive_prefixes: tuple[str, ...] = ()
    """If there are any, a search of all topics skips the chunks of topics with other prefixes."""

    def covers(self, topic: str) -> bool:
        return self.topic in (topic, ANY_TOPIC)

    def matches_record(self, record: Record) -> bool:
        if not self.covers(record.topic):
            return False
        if not self.begin_ms <= record.store_timestamp_ms <= self.end_ms:
            return False
        if record.sys_flag & TRANSACTION_MASK == TRANSACTION_ROLLBACK:
            return False
        if record.property(properties.UNIQ_KEY) == self.key:
            return True
        words = (record.property(properties.KEYS) or "").split(properties.KEY_SEPARATOR)
        if not record.reconsume_times:  # Retries inherit the property from the resent copy.
            words += (record.property(properties.RESEND_KEYS) or "").split(properties.KEY_SEPARATOR)
        return not self.unique and self.key in words


def matches(entries: Sequence[StoredEntry], query: KeyQuery) -> list[int]:
    """Return the log positions of the matching records in ascending order.

    Entries that do not contain the key are skipped with a fast substring search.
    """
    key = query.key.encode()
    positions = []
    for entry in entries:
        if entry.kind != KIND_COMMAND:
            continue
        payload = bytes(entry.payload)
        if key in payload and (embedded_put := messages_in(payload)) is not None:
            positions += [
                entry.payload_position + offset
                for offset in _matching_offsets(payload, *embedded_put, query)
            ]
    return positions


def _matching_offsets(
    payload: bytes, start: int, put: PutMessages, query: KeyQuery
) -> Iterator[int]:
    """Yield the offset within the payload of each matching record."""
    numbers = {number for number, (topic, _) in enumerate(put.queues) if query.covers(topic)}
    key = query.key.encode()
    offset = start + put.records_at
    for number, size, _tags_code in MESSAGE.iter_unpack(put.table):
        if (
            number in numbers
            and payload.find(key, offset, offset + size) >= 0
            and query.matches_record(decode_record(payload, offset))
        ):
            yield offset
        offset += size
