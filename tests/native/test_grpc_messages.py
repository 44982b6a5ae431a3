"""The C and Python code convert a record to the same gRPC message."""

from random import Random

import pytest

from dledger_py.proxy import messages
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.remoting.wire.message import MalformedRecord, encode_record, pack_host
from tests.native.mutations import mutated, seeds

COMMON_NAMES = (
    *("TAGS", "KEYS", "UNIQ_KEY", "__BORNHOST", "__SHARDINGKEY", "TRACE_CONTEXT"),
    *("WAIT", "region", "地区", ""),
)
VALUES = ("", "paid", " a  b c ", "已支付", "true", "1700000000000", "x\x01y", "v" * 200)
TIMES_MS = (-1, 0, 1000, 1_700_000_000_123, 253_402_300_800_000, 2**63 - 1)


def record(properties: str = "", **fields) -> bytes:
    defaults = {
        "queue_id": 3,
        "flag": 0,
        "sys_flag": 0,
        "born_timestamp_ms": 1,
        "born_host": pack_host("192.0.2.255", 4711),
        "store_timestamp_ms": 2,
        "store_host": pack_host("10.0.0.1", 10911),
        "body": b"body",
        "topic": "stored",
    }
    return encode_record(**defaults | fields, properties=f"UNIQ_KEY\x01A1\x02{properties}".encode())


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


def converted(data: bytes, earlier_pops: int = 0) -> rpc.ReceiveMessageResponse:
    response = messages.encode_received_message(data, "orders", "0 1 2 handle", earlier_pops)
    return rpc.ReceiveMessageResponse.FromString(response)


@seeds
@pytest.mark.sampled(2)
def test_c_and_python_agree_on_intact_and_mutated_records(both, seed) -> None:
    random = Random(seed)
    for _ in range(300):
        data, taken = random_record(random), both.taken["encode_received_message"]

        both.agree(converted, data, random.choice((0, 0, 1, 200)))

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
