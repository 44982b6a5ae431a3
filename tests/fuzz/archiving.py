"""Fuzz target for copying records from the log into a chunk.

The C and Python code accept the same records, and compute the same store times and key hashes.
"""

from array import array

import pytest

from dledger_py.archive.chunk_format import _sorted
from dledger_py.broker.formats import UNIT
from dledger_py.broker.retention.copier import Window
from dledger_py.broker.store.chunk_runs import run_of
from dledger_py.broker.store.key_ranges import _find_keys
from dledger_py.broker.store.message_reader import _count_leading
from dledger_py.ledger.errors import Reopen
from dledger_py.remoting.wire.message import RECORD_OVERHEAD
from tests.native.conftest import ExtensionComparer
from tests.native.records import record_with

GUIDED_BY = ("dledger_py.native", "dledger_py.broker.store.chunk_runs")
WORDS = [b"KEYS\x01", b"UNIQ_KEY\x01", b"RESEND_KEYS\x01", b"\x02", b" "]

POSITION = 1 << 40


def check(data: bytes) -> None:
    with pytest.MonkeyPatch.context() as monkeypatch:
        both = ExtensionComparer(monkeypatch)
        both.index_records(data)
        both.agree(lambda raw: sorted(_find_keys(raw)), data)
        both.agree(_sorted, array("Q", data[: len(data) // 8 * 8]))
        if len(data) >= RECORD_OVERHEAD:
            window = Window(POSITION, bytearray(data))
            both.agree(window.records, UNIT.pack(POSITION, len(data), 0), 7, raising=(Reopen,))
        record = record_with(data)
        unit = UNIT.pack(POSITION, len(record), 0)
        both.agree(_count_leading, bytearray(record), unit, range(1), "KEYS", {b"", b"a  b"})
        both.agree(columns_of, record)


def columns_of(record: bytes) -> tuple[list[int], list[int]]:
    run = run_of(0, 0, UNIT.pack(POSITION, len(record), 0), record)
    return list(run.stored_ms), list(run.keys)


def seeds() -> list[bytes]:
    properties = [b"KEYS\x01a  b\x02UNIQ_KEY\x01c d", "RESEND_KEYS\x01键\x02TAGS\x01t".encode()]
    return [*properties, *map(record_with, properties)]
