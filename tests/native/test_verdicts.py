"""The C and Python code give the same results when they parse and commit a half message."""

from random import Random

import pytest

from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.transaction.stored_halves import TIMING_KEYS, committed_record, parse_half
from dledger_py.ledger.errors import Reopen
from dledger_py.remoting.wire.message import MalformedRecord, encode_record
from tests.native.mutations import mutated, seeds

pytestmark = [seeds, pytest.mark.sampled(2)]

ROUNDS = 300
HOSTS = 9 * [b"ipv4host"] + [b"an ipv6 host, a port"]
REQUIRED = ["REAL_TOPIC\1orders", "REAL_QID\0013", "PGROUP\1payers"]
OPTIONAL = [
    *(f"{key}\1{value}" for key in TIMING_KEYS for value in ("5", "")),
    *(f"TAGS\1{tag}" for tag in ("paid", "已支付", "", "a\1b")),
    *(f"REAL_QID\1{queue_id}" for queue_id in ("0", "007", "-1", "9" * 9, "9" * 10, "x", "")),
    *("PGROUP\1other", "PGROUP\1", "MYTAGS\1a", "DELAYED\1a", "TAGS", "\1a", "", "k\1DELAY\0011"),
]


def int32(random: Random) -> int:
    return random.randrange(-(2**31), 2**31)


def half_record(random: Random) -> bytes:
    pairs = REQUIRED + random.choices(OPTIONAL, k=random.randrange(4))
    random.shuffle(pairs)
    return encode_record(
        queue_id=0,
        flag=int32(random),
        sys_flag=int32(random) & ~48,
        born_timestamp_ms=random.randrange(-(2**63), 2**63),
        born_host=random.choice(HOSTS),
        store_timestamp_ms=2**41,
        store_host=random.choice(HOSTS),
        reconsume_times=int32(random),
        body=random.randbytes(random.randrange(40)),
        topic=HALF_TOPIC,
        properties=("\2".join(pairs) + random.choice(["", "\2"])).encode(),
    )


def test_c_and_python_agree_on_half_messages_and_their_commits(both, seed) -> None:
    random = Random(seed)
    for _ in range(ROUNDS):
        whole = half_record(random)
        for data in (whole, *(mutated(whole, random) for _ in range(4))):
            stored = both.agree(parse_half, data, 77, raising=(Reopen, KeyError, ValueError))
            if isinstance(stored, str):
                continue
            both.agree(
                committed_record,
                data,
                random.choice(["orders", "ä", "t" * 127, "t" * 128]),
                int32(random),
                random.choice([stored.properties.encode(), b"", bytes(32_767), bytes(32_768)]),
                stored.sys_flag ^ random.choice([0, 0, 10, 16]),
                2**42,
                random.choice(HOSTS),
                random.randrange(2**63),
                raising=(MalformedRecord,),
            )

    assert ROUNDS / 2 < both.taken["parse_half"] < 3 * ROUNDS
    assert ROUNDS / 5 < both.taken["committed_record"]
