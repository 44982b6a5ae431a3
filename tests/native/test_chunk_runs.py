"""The C and Python code compute the same store times and key hashes for a chunk."""

from array import array
from random import Random

import pytest

from dledger_py.archive.chunk_format import key_entry
from dledger_py.broker.formats import UNIT
from dledger_py.broker.store.chunk_runs import key_hash, run_of
from tests.native.records import record_with

PIECES = [
    *(b"KEYS\x01", b"UNIQ_KEY\x01", b"RESEND_KEYS\x01", b"TAGS\x01", b"KEYS"),
    *(b"\x01", b"\x02", b"\x02", b" ", b"a", "键".encode()),
]


def columns_of(records: list[bytes]) -> tuple[list[int], list[int]]:
    units = b"".join(UNIT.pack(0, len(record), 0) for record in records)
    run = run_of(0, 0, units, b"".join(records))
    return list(run.stored_ms), list(run.keys)


def test_the_unique_key_and_each_word_of_the_keys_are_hashed(both) -> None:
    records = [record_with(b"", 7), record_with(b"KEYS\x01a  b\x02UNIQ_KEY\x01c d", 8)]
    keys = [key_entry(key_hash(key), 1) for key in ("a", "b", "c d")]

    assert both.agree(columns_of, records) == ([7, 8], keys)


def test_random_properties_give_the_same_columns(both) -> None:
    random = Random(1)
    for _ in range(300):
        records = [
            record_with(b"".join(random.choices(PIECES, k=random.randrange(12))), stored_ms)
            for stored_ms in (-1, 1 << 50, 3)
        ]
        both.agree(columns_of, records)

    assert both.taken["index_records"] == 300


def test_the_c_code_declines_unusual_and_incomplete_records(both) -> None:
    record = record_with(b"KEYS\x01a")

    assert both.agree(columns_of, [record_with(b"KEYS\x01\xff")])[0] == [5]
    assert not any(both.index_records(record[:size]) for size in range(1, len(record)))
    assert both.taken["index_records"] == 0


def test_numbers_are_sorted(both) -> None:
    for count in (0, 1, 1000):
        numbers = array("Q", Random(count).randbytes(8 * count))
        assert list(array("Q", both.sort_numbers(numbers.tobytes()))) == sorted(numbers)
    with pytest.raises(ValueError, match="multiple of 8"):
        both.sort_numbers(b"short")
