"""A flipped bit in a small JSON file never changes the values that are read."""

import json

import pytest

from dledger_py.broker.clock.saved_time import FILE_NAME, SavedTime, load_time, save_time
from dledger_py.storage import RealFiles
from dledger_py.storage.checked_json import add_checksum, verified


@pytest.mark.parametrize("content", [b"{}", b'{"a":"1"}', b'{"a": {"b": 2}}'])
def test_the_checksum_is_an_optional_member_of_the_object(content):
    assert content == verified(add_checksum(content)) == verified(content)
    assert json.loads(content).items() < json.loads(add_checksum(content)).items()


def test_no_flipped_bit_changes_the_saved_time(tmp_path, instant_syncs):
    saved, path = SavedTime(time_ms=1_800_000_000_000, uptime_ms=12), tmp_path / FILE_NAME
    save_time(RealFiles(), str(tmp_path), saved)
    intact = path.read_bytes()
    assert saved == load_time(RealFiles(), str(tmp_path))
    for bit in range(8 * len(intact)):
        content = bytearray(intact)
        content[bit // 8] ^= 1 << bit % 8
        path.write_bytes(content)
        assert load_time(RealFiles(), str(tmp_path)) in (None, saved)
