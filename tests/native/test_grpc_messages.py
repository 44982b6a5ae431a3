"""The C and Python code convert a record to the same gRPC message."""

from random import Random

import pytest

from dledger_py.proxy import messages
from dledger_py.remoting.wire.message import MalformedRecord, pack_host
from tests.native.conversions import converted
from tests.native.mutations import mutated, seeds
from tests.native.records import record

COMMON_NAMES = (
    *("TAGS", "KEYS", "UNIQ_KEY", "__BORNHOST", "__SHARDINGKEY", "TRACE_CONTEXT"),
    *("WAIT", "region", "地区", ""),
)
VALUES = ("", "paid", " a  b c ", "已支付", "true", "1700000000000", "x\x01y", "v" * 200)
TIMES_MS = (-1, 0, 1000, 1_700_000_000_123, 253_402_300_800_000, 2**63 - 1)


def random_record(random: Random) -> bytes:
    pairs = [
        f"{random.choice(COMMON_NAMES)}\x01{random.choice(VALUES)}"
        for _ in range(random.randrange(8))
    ]
    return record(
        "\x02".join(pairs) + random.choice(("", "\x02")),
        queue_id=random.choice((0, 300, -1)),
        queue_offset=random.choice((0, 128, 2**62, -5)),
        sys_flag=random.choice((0, 1, 2, 0x301)),
        born_timestamp_ms=random.choice(TIMES_MS),
        store_timestamp_ms=random.choice(TIMES_MS),
        reconsume_times=random.choice((0, 1, -1, -(2**31), 2**31 - 1)),
        body=random.randbytes(random.choice((0, 1, 20, 200))),
    )


@seeds
@pytest.mark.sampled(2)
def test_c_and_python_agree_on_intact_and_mutated_records(both, seed) -> None:
    random = Random(seed)
    for _ in range(300):
        data, taken = random_record(random), both.taken["encode_received_message"]

        both.agree(converted, data, random.choice((None, 0, 1, 200)))

        assert taken + 1 == both.taken["encode_received_message"]
        both.agree(converted, mutated(data, random), raising=MalformedRecord)


def test_c_and_python_agree_on_every_system_property(both) -> None:
    for name in (*messages.RESERVED, "INNER_MULTI_DISPATCH"):
        for value in ("true", "7"):
            both.agree(converted, record(f"{name}\x01{value}\x02DLQ_ORIGIN_MESSAGE_ID\x01B2"))


def test_c_and_python_agree_on_large_and_uncommon_records(both) -> None:
    for size in (*range(3_800, 4_200, 3), 30_000):
        for name in ("region", "TAGS"):
            both.agree(converted, record(f"{name}\x01{'x' * size}"))
    both.agree(converted, record(body=bytes(3 << 20)))
    both.agree(converted, record(born_host=pack_host("2001:db8::1", 1)))
    both.agree(converted, record(store_host=pack_host("2001:db8::1", 1)))
    both.agree(converted, record(topic="t" * 200))
