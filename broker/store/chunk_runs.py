"""Extracts from records what a chunk's index stores about them: store times and key hashes.

Invariants: A message has a hash for its unique key, and for each word of its `KEYS` and
`RESEND_KEYS` properties. Hashes can collide, so a search must also check the record. They are
stored in chunks, so the hash function never changes.

See also: `dledger_py.archive.chunk_format` builds chunks from runs.
"""

from array import array
from collections.abc import Iterator
from zlib import crc32

from dledger_py import native
from dledger_py.archive.chunk_format import Run, key_entry
from dledger_py.broker.formats import UNIT_LOCATION
from dledger_py.remoting.wire import properties
from dledger_py.remoting.wire.message import properties_of, store_timestamp_ms


def run_of(queue_id: int, first_offset: int, units: bytes, records: bytes) -> Run:
    """Return the run for intact, concatenated records that have consecutive offsets."""
    times, keys = array("q"), array("Q")
    if native.compiled and (columns := native.compiled.index_records(bytes(records))):
        times.frombytes(columns[0])
        keys.frombytes(columns[1])
    else:
        start = 0
        for index, (_position, size) in enumerate(UNIT_LOCATION.iter_unpack(units)):
            times.append(store_timestamp_ms(records, start))
            for key in _keys_in(properties_of(records, start, size)):
                keys.append(key_entry(key_hash(key), index))
            start += size
    return Run(
        queue_id=queue_id,
        first_offset=first_offset,
        units=units,
        records=records,
        stored_ms=times,
        keys=keys,
    )


def key_hash(key: str) -> int:
    """Return the hash under which `ChunkIndex.find_key` finds the messages with this key."""
    return crc32(key.encode())


def _keys_in(encoded_properties: str) -> Iterator[str]:
    for pair in encoded_properties.split("\x02"):
        name, _, value = pair.partition("\x01")
        if name == properties.UNIQ_KEY and value:
            yield value
        elif name in (properties.KEYS, properties.RESEND_KEYS):
            yield from filter(None, value.split(properties.KEY_SEPARATOR))
