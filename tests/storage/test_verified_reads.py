"""Entries that startup has skipped are verified before they are first served."""

import pytest

from dledger_py.storage import Corrupt, RealFiles, recover
from dledger_py.storage.formats import HEADER_BLOCK_BYTES, KIND_COMMAND, segment_name
from tests.storage.log_harness import ME, Entry

SEGMENT_BYTES = 256 << 10


@pytest.mark.parametrize("damaged", [True, False])
def test_a_segment_with_a_summary_is_verified_by_its_first_read(tmp_path, instant_syncs, damaged):
    opened = recover(RealFiles(), str(tmp_path), ME, SEGMENT_BYTES)
    entries = [Entry(index, 1, KIND_COMMAND, bytes(1000)) for index in range(1, 400)]
    opened.log.write([opened.log.encode(entries)], sync=True)
    opened.close()
    if damaged:
        with (tmp_path / segment_name(0)).open("r+b") as segment:
            segment.seek(HEADER_BLOCK_BYTES + 100)
            segment.write(b"x")
    opened = recover(RealFiles(), str(tmp_path), ME, SEGMENT_BYTES)
    try:
        with pytest.raises(BlockingIOError):
            opened.log.read_verified([(100, 1)], nowait=True)
        if damaged:
            with pytest.raises(Corrupt):
                opened.log.read_verified([(opened.log.end_position - 1, 1), (100, 1)])
        else:
            assert b"\0" == opened.log.read_verified([(100, 1)])
    finally:
        opened.close()
