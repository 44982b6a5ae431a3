"""The C and Python code make the same copies of delayed messages that are due."""

import gc
import sys
from random import Random

import pytest

from dledger_py.broker.delay.deliveries import MoveBuilder
from dledger_py.broker.state.deletions import Deletion
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.names import TIMER_TOPIC
from dledger_py.broker.state.timer_wheel import QUEUES_WITH_LANES
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import MalformedRecord, encode_record, is_intact
from tests.native.mutations import mutated, seeds

NOW_MS = 1_700_000_000_000
ROUNDS = 300
TIMED = {
    "TAGS": "已支付𝄞",
    "UNIQ_KEY": "U1",
    "REAL_TOPIC": "orders",
    "REAL_QID": "5",
    "TIMER_OUT_MS": str(NOW_MS),
}
COMMON = [
    {},
    {"TIMER_OUT_MS": "", "DELAY": "3"},
    {"TIMER_OUT_MS": str(NOW_MS + 1)},
    {"TIMER_OUT_MS": str(NOW_MS + 10**9)},
    {"TAGS": "", "UNIQ_KEY": ""},
    {"REAL_TOPIC": "re-created"},
    {"RETRY_TOPIC": "orders"},
    {"RETRY_TOPIC": "re-created", "TIMER_OUT_MS": str(NOW_MS + 1)},
]
SPECIAL = [
    {"UNIQ_KEY": "RECALLED"},
    {"REAL_TOPIC": "missing"},
    {"REAL_TOPIC": "empty"},
    {"REAL_TOPIC": "t" * 128},
    {"REAL_TOPIC": "deleted later"},
    {"REAL_QID": ""},
    {"REAL_QID": "-1"},
    {"RETRY_TOPIC": "deleted later"},
    {"MY_RETRY_TOPIC": "orders"},
    {"MYTAGS": "a"},
    {"k": "v" * 32_650},
]


def state() -> ReplicatedState:
    machine = ReplicatedState()
    names = ("orders", "re-created", "deleted later", "t" * 128)
    machine.topics.put([TopicConfig(name=name, read_queues=4, write_queues=4) for name in names], 0)
    machine.topics.put([TopicConfig(name="empty", read_queues=0, write_queues=0)], 0)
    wheel = TopicConfig(name=TIMER_TOPIC, read_queues=1, write_queues=QUEUES_WITH_LANES)
    machine.topics.put([wheel], 0)
    machine.feature_level.number = HIGHEST
    machine.deletions.put("re-created", Deletion(1000, {}))
    machine.deletions.put("deleted later", Deletion(1001, {}))
    machine.moves.recall("orders", "RECALLED", NOW_MS, machine.feature_level)
    return machine


def record(changed: dict[str, str], **fields) -> bytes:
    defaults = {
        "queue_id": 7,
        "flag": -3,
        "sys_flag": 0x301,
        "born_timestamp_ms": -5,
        "born_host": b"bornhost",
        "store_timestamp_ms": NOW_MS - 1500,
        "store_host": b"storhost",
        "reconsume_times": 2,
        "physical_offset": 1000,
        "queue_offset": 9,
        "body": b"body",
        "topic": TIMER_TOPIC,
        "properties": props.encode(TIMED | changed).encode(),
    }
    return encode_record(**defaults | fields)


def copies(machine: ReplicatedState, records: bytes):
    builder = MoveBuilder(machine=machine, now_ms=NOW_MS)
    builder.add_all(records)
    return builder.messages, builder.rescheduled, builder.times_ms


@pytest.fixture
def left_to_python(both, monkeypatch):
    """Return a function that compares both paths, and counts the records that C declines."""
    add, calls = MoveBuilder.add, []
    monkeypatch.setattr(MoveBuilder, "add", lambda *arguments: calls.append(add(*arguments)))

    def count(records: list[bytes]) -> int:
        calls.clear()
        both.agree(copies, state(), b"".join(records))
        return len(calls) - len(records)

    return count


def test_common_records_are_copied_in_c(left_to_python) -> None:
    unterminated = record({}, properties=props.encode(TIMED).encode()[:-1])
    retries = [record(changed, prepared_offset=n) for changed in COMMON for n in (5, -(2**63))]

    assert 0 == left_to_python([*map(record, COMMON), unterminated, *retries])


def test_special_records_are_left_to_python_without_changing_the_order(left_to_python) -> None:
    special = [*map(record, SPECIAL), record({}, born_host=bytes(20))]

    assert len(special) == left_to_python([one for odd in special for one in (record({}), odd)])


def test_c_and_python_agree_on_properties_near_the_buffer_size(left_to_python) -> None:
    records = [record({"k": "v" * n}, store_timestamp_ms=-(2**63)) for n in range(3950, 4100)]

    assert 0 < left_to_python(records) < len(records)


@seeds
@pytest.mark.sampled(2)
def test_c_and_python_agree_on_mutated_records(both, seed) -> None:
    random, machine = Random(seed), state()
    for _ in range(ROUNDS):
        changed = random.choice(3 * COMMON + SPECIAL[:-1])
        text = mutated(props.encode(TIMED | changed).encode(), random)
        for data in (record({}, properties=text), mutated(record(changed), random)):
            if is_intact(memoryview(data), 0, len(data)):
                both.agree(
                    copies, machine, data + record({}), raising=(MalformedRecord, ValueError)
                )

    assert ROUNDS < both.taken["copy_due_records"]


def test_copies_do_not_leak_objects(both) -> None:
    machine, records = state(), b"".join(map(record, [*COMMON, SPECIAL[0]]))

    def blocks_after(rounds: int) -> int:
        for _ in range(rounds):
            copies(machine, records)
        gc.collect()
        return sys.getallocatedblocks()

    before = both.run(True, blocks_after, 5)

    assert blocks_after(1000) - before < 500
