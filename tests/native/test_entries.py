"""The C and Python code accept and reject the same log entries."""

from random import Random

import pytest
from crc32c import crc32c
from msgspec.structs import astuple, replace

from dledger_py.storage import BadBatch, batch
from dledger_py.storage.formats import End, walk
from tests.native.mutations import mutated, seeds
from tests.storage.log_harness import Entry

BEFORE = End(7, 2, 2**40, 0xFFFF_FFFE)


@seeds
@pytest.mark.sampled(2)
def test_c_and_python_agree_on_intact_and_mutated_entries(both, seed) -> None:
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


def test_c_and_python_agree_on_every_flipped_header_bit_with_a_matching_crc(both) -> None:
    header = int.from_bytes(batch.encode(BEFORE, [Entry(8, 2, 1, b"abc")]).data[:36])
    accepted = 0
    for bit in range(36 * 8):
        changed = (header ^ 1 << bit).to_bytes(36)
        data = changed + crc32c(changed + b"abc").to_bytes(4) + b"abc"
        accepted += both.agree(walk, data, BEFORE).bad is None

    assert 63 + 1 == accepted  # The accepted changes are higher terms and the no-op entry kind.


@pytest.mark.parametrize("field", ["index", "term", "position", "crc"])
def test_verified_entries_must_still_continue_the_log(field) -> None:
    entries = [Entry(8, 2, 1, b"abc")]

    with pytest.raises(BadBatch, match="does not continue"):
        batch.batch_from_verified(
            replace(BEFORE, **{field: 9}), entries, batch.encode(BEFORE, entries).data
        )


@seeds
@pytest.mark.sampled(2)
def test_c_and_python_agree_on_the_encoding_and_the_description_of_a_batch(both, seed) -> None:
    def encode(before: End, entries: tuple[Entry, ...]) -> object:
        return astuple(batch.encode(before, entries))

    def accept(before: End, entries: tuple[Entry, ...], data: bytes) -> object:
        return astuple(batch.batch_from_verified(before, entries, data))

    random = Random(seed)
    for _ in range(300):
        term = random.choice([2, 3])
        entries = tuple(
            Entry(8 + n, term + n // 3, random.choice([0, 1, 1, 1, 2]), random.randbytes(n * 9))
            for n in range(random.randint(1, 4))
        )
        field = random.choice(["index", "term", "position", "crc"])
        other_end = replace(BEFORE, **{field: random.choice([0, 9])})

        data = both.agree(encode, BEFORE, entries)[2]
        both.agree(encode, other_end, entries, raising=(AssertionError,))
        both.agree(accept, other_end, entries, data, raising=(BadBatch,))

    assert 100 < min(both.taken["encode_entries"], both.taken["describe_entries"])
