"""Guards against failures on Python 3.11 when the extension is built with other headers."""

import sys

import pytest

CALLS = {
    "add_identities": ({}, bytearray(8), 1, [1], 0),
    "decode_raft_message": (b"not CBOR", b"", (None,) * 4),
    "describe_entries": (None, b"", None),
    "encode_entries": (None, [], None),
    "encode_integers": (["not an integer"], 0),
}


@pytest.mark.parametrize("name", CALLS)
def test_returning_none_keeps_its_reference_count(both, name) -> None:
    function, before = getattr(both, name), sys.getrefcount(None)
    results = [function(*CALLS[name]) for _ in range(1000)]

    assert results.count(None) == 1000
    del results
    assert abs(sys.getrefcount(None) - before) < 500
