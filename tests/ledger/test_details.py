"""Tests for the encoding of member details in the log."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dledger_py.ledger.membership.member_info import TEXT_BYTES_MAX, Details, Fork, decode, encode

TEXTS = st.text(st.characters(codec="utf-8"), max_size=TEXT_BYTES_MAX // 4)


@given(
    st.builds(
        Details,
        address=TEXTS,
        directory_id=st.integers(0, 2**64 - 1),
        contact=TEXTS,
        stays_learner=st.booleans(),
        arriving=st.booleans(),
    )
)
def test_member_details_round_trip(details):
    data = encode(details)

    assert details == decode(data)
    for wrong in (*(data[:length] for length in range(len(data))), data + b"\0"):
        with pytest.raises(ValueError):
            decode(wrong)


def test_member_details_encoding_is_stable():
    """Released versions have written these bytes to disk."""
    details = Details(address="h:1", directory_id=258, contact="c", stays_learner=True)

    assert b"\x01\x01\0\0\0\0\0\0\x01\x02\0\x03h:1\0\x01c" == encode(details)
    with pytest.raises(ValueError, match="version 2"):
        decode(b"\x02" + encode(details)[1:])
    with pytest.raises(ValueError, match="flags 64"):
        decode(b"\x01\x40" + encode(details)[2:])


def test_the_replaced_member_comes_last():
    details = Details(address="", site="west", replaces="n0", preferred=True)

    assert b"\x01\x1a" + bytes(12) + b"\0\x04west\0\x02n0" == encode(details)
    assert details == decode(encode(details))


def test_a_site_and_a_fork_follow_the_addresses():
    details = Details(address="", site="west", fork=Fork(commit=1, index=2, term=3))
    fork = b"".join(number.to_bytes(8) for number in (1, 2, 3))

    assert b"\x01\x06" + bytes(12) + b"\0\x04west" + fork == encode(details)
    assert details == decode(encode(details))


def test_overlong_address_is_rejected():
    with pytest.raises(ValueError, match=r"301 bytes \(the limit is 300\)"):
        encode(Details(address="a" * 301))
