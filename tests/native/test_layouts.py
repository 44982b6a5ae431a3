"""The C and Python code give the same results for batches, commands, pulls and Raft headers."""

import struct
from random import Random

import pytest

from dledger_py.broker.formats import UNIT
from dledger_py.broker.produce.message_encoding import SharedFields, fast_batch
from dledger_py.broker.retention.copier import Window
from dledger_py.broker.state.put_messages import Message, encode_put_messages
from dledger_py.broker.store.key_ranges import _find_keys
from dledger_py.broker.store.message_reader import _count_leading, _extract_records, _plan_reads
from dledger_py.ledger.errors import Reopen
from dledger_py.remoting.wire.message import (
    BatchItem,
    decode_record,
    encode_batch_body,
    encode_record,
    split_batch_body,
    tags_code,
)
from dledger_py.remoting.wire.properties import decode
from tests.native.mutations import mutated, seeds

pytestmark = [seeds, pytest.mark.sampled(2)]

ROUNDS = 300
SHARED = SharedFields("orders", 3, 1, -5, b"bornhost", 1_700_000_000_000, b"storhost", 2)
PROPERTIES = [
    b"",
    b"TAGS\x01a long tag",
    "TAGS\x01ä已𝄞".encode(),
    b"UNIQ_KEY\x01U\x02TAGS\x01a\x02TAGS\x01b\x02",
]
UNUSUAL = [b"TAGS\x01\x02", b"MYTAGS\x01a", b"DELAY\x013", b"k\x01\xc3\xa4", b"v" * 32_768]


def batch(random: Random, properties: list[bytes]) -> bytes:
    return encode_batch_body(
        BatchItem(
            flag=random.randrange(-(2**31), 2**31),
            body=random.randbytes(random.randrange(40)),
            properties=random.choice(properties),
        )
        for _ in range(random.randint(1, 6))
    )


def encoded_in_python(body: bytes) -> list[Message]:
    messages = []
    for item in split_batch_body(body):
        tag = decode(item.properties.decode()).get("TAGS", "")
        record = encode_record(
            queue_id=SHARED.queue_id,
            flag=item.flag,
            sys_flag=SHARED.sys_flag,
            born_timestamp_ms=SHARED.born_ms,
            born_host=SHARED.born_host,
            store_timestamp_ms=SHARED.stored_ms,
            store_host=SHARED.store_host,
            reconsume_times=SHARED.reconsume_times,
            body=item.body,
            topic=SHARED.topic,
            properties=item.properties,
        )
        messages.append((SHARED.topic, SHARED.queue_id, tags_code(tag), record))
    return messages


def test_c_and_python_agree_on_batches(both, seed) -> None:
    random = Random(seed)
    for _ in range(ROUNDS):
        whole = batch(random, 9 * PROPERTIES + UNUSUAL)
        for body in (whole, mutated(whole, random)):
            bytes_max = random.randrange(2000)
            if messages := both.run(True, fast_batch, body, SHARED, 5, bytes_max):
                assert encoded_in_python(body) == messages
                assert len(messages) <= 5
                assert sum(len(record) for *_, record in messages) <= bytes_max

    assert ROUNDS / 5 < both.taken["encode_batch"]


def test_c_and_python_agree_on_put_commands(both, seed) -> None:
    random = Random(seed)
    for _ in range(ROUNDS):
        messages = [
            (
                random.choice(["a", "ä", "t" * 255]),
                random.choice([-1, 0, 2**31 - 1]),
                random.randrange(-(2**63), 2**63),
                random.randbytes(random.randrange(9)),
            )
            for _ in range(random.randint(1, 12))
        ]
        both.agree(encode_put_messages, 2**41, messages)

    assert ROUNDS == both.taken["encode_put_messages"]


def test_c_and_python_agree_on_read_plans(both, seed) -> None:
    random = Random(seed)
    for _ in range(ROUNDS):
        units, position = b"", 10**6
        for _ in range(12):
            size = random.choice([100, 1000, 256 * 1024])
            units += UNIT.pack(position, size, 7)
            position += size + random.choice([0, 0, 8192, 8193, -2000])
        chosen = random.choice([range(12), sorted(random.sample(range(12), 5)), ()])
        limits = (random.randrange(14), random.choice([0, 1200, 1 << 62]))
        for variant in (units, mutated(units, random)):
            both.agree(_plan_reads, variant, chosen, *limits, raising=(struct.error,))

    assert ROUNDS <= both.taken["plan_reads"]


def test_c_and_python_agree_on_pulled_records(both, seed) -> None:
    def extract(log: bytes, units: bytes, numbers: range, run_at: int) -> bytearray:
        buffer = bytearray(b"packed" + bytes(run_at - 6) + log)
        return buffer[: _extract_records(buffer, run_at, 6, units, numbers, 2**33)]

    random = Random(seed)
    for _ in range(ROUNDS):
        log = units = b""
        for *_, record in encoded_in_python(batch(random, PROPERTIES)):
            units += UNIT.pack(2**40 + len(log), len(record), 7) + bytes(UNIT.size)
            log += record + bytes(random.choice([0, 0, 40]))
        every_other = range(0, len(units) // UNIT.size, 2)
        for variant in ((log, units), (mutated(log, random), units), (log, mutated(units, random))):
            both.agree(
                extract,
                *variant,
                every_other,
                random.choice([6, 7, 500]),
                raising=(Reopen, struct.error, OverflowError, IndexError),
            )

    assert ROUNDS < both.taken["extract_records"] < 3 * ROUNDS


def test_c_and_python_agree_on_runs_of_a_property(both, seed) -> None:
    random = Random(seed)
    for _ in range(ROUNDS):
        log = units = b""
        records = [record for *_, record in encoded_in_python(batch(random, PROPERTIES))]
        for record in records:
            units += UNIT.pack(2**40 + len(log), len(record), 7)
            log += record + bytes(random.choice([0, 0, 40]))
        name = random.choice(["TAGS", "KEYS", "AGS"])
        found = [decode_record(record).property(name) or "" for record in records]
        values = {value.encode() for value in found if random.random() < 0.8}
        numbers = range(len(units) // UNIT.size)
        both.agree(_count_leading, bytearray(log), units, numbers, name, values)

    assert ROUNDS // 2 < both.taken["count_leading"]


def test_c_and_python_agree_on_records_copied_for_the_archive(both, seed) -> None:
    def copy(log: bytes, units: bytes) -> bytes:
        window = Window(2**40, bytearray(log))
        records = window.records(units, 2**33)
        assert log == window.data
        return records

    random = Random(seed)
    for _ in range(ROUNDS):
        log, units = bytes(random.choice([0, 7])), b""
        for *_, record in encoded_in_python(batch(random, PROPERTIES)):
            units += UNIT.pack(2**40 + len(log), len(record), 7)
            log += record + bytes(random.choice([0, 0, 40]))
        for variant in ((log, units), (mutated(log, random), units), (log, mutated(units, random))):
            both.agree(copy, *variant, raising=(Reopen, struct.error, OverflowError, IndexError))

    assert ROUNDS < both.taken["copy_records"] < 3 * ROUNDS


def test_c_and_python_agree_on_the_keys_in_a_range(both, seed) -> None:
    random = Random(seed)
    pieces = [b"KEYS\1", b"UNIQ_KEY\1", b"KEY", b"S", b"UNIQ_", b"\0", b"\1", b"\2", b" ", b"order"]
    for _ in range(10 * ROUNDS):
        raw = b"".join(random.choices(pieces, k=random.randrange(12)))
        both.agree(lambda raw: sorted(_find_keys(raw)), raw)

    assert 10 * ROUNDS == both.taken["find_keys"]
