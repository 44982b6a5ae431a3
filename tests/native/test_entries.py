"""Log entries are accepted and refused alike, compiled and in Python."""

from random import Random

import pytest
from crc32c import crc32c
from msgspec.structs import replace

from dledger_py.storage import BadBatch, batch
from dledger_py.storage.formats import End, walk
from tests.native.mutations import mutated, seeds
from tests.storage.log_harness import Entry

BEFORE = End(7, 2, 2**40, 0xFFFF_FFFE)


@seeds
@pytest.mark.sampled(2)
def test_whole_and_mutated_entries(both, seed) -> None:
    random = Random(seed)
    for _ in range(300):
        entries = [
            Entry(8 + n, 2 + n // 2, random.randrange(3), random.randbytes(random.randrange(30)))
            for n in range(random.randint(1, 5))
        ]
        encoded = batch.encode(BEFORE, entries)

        assert encoded.end == both.agree(walk, b"x" + encoded.data, BEFORE, 1).end
        assert (
            len(encoded.data)
            == both.walk_entries(encoded.data, 0, 7, 2, 2**40, BEFORE.crc, [], crc32c)[0]
        )
        both.agree(walk, mutated(encoded.data, random), BEFORE)


def test_each_wrong_bit_of_a_header_under_a_matching_crc(both) -> None:
    header = int.from_bytes(batch.encode(BEFORE, [Entry(8, 2, 1, b"abc")]).data[:36])
    accepted = 0
    for bit in range(36 * 8):
        changed = (header ^ 1 << bit).to_bytes(36)
        data = changed + crc32c(changed + b"abc").to_bytes(4) + b"abc"
        accepted += both.agree(walk, data, BEFORE).bad is None

    assert 63 + 1 == accepted  # higher terms, and the kind of a no-op


@pytest.mark.parametrize("field", ["index", "term", "position", "crc"])
def test_verified_entries_must_still_continue_the_log(field) -> None:
    entries = [Entry(8, 2, 1, b"abc")]

    with pytest.raises(BadBatch, match="does not continue"):
        batch.batch_from_verified(
            replace(BEFORE, **{field: 9}), entries, batch.encode(BEFORE, entries).data
        )
