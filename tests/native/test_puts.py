"""The C and Python code give the same results and state when they apply and index `PutMessages`."""

from random import Random

import pytest

from dledger_py.broker.formats import UNIT
from dledger_py.broker.state.commands.delays import encode_move
from dledger_py.broker.state.effects import IndexMessages
from dledger_py.broker.state.errors import CannotApply
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.moves import Move
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.state.put_messages import HEAD, MESSAGE, QUEUE, encode_put_messages
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.broker.store.queue_files import QueueFiles
from dledger_py.ledger.machine import Committed
from tests.broker.state.contents import queue_contents
from tests.native.mutations import mutated, seeds

ROUNDS = 200
TOPICS = [
    TopicConfig(name="a", read_queues=2, write_queues=1),
    TopicConfig(name="ä", read_queues=0, write_queues=400),
    TopicConfig(name="t" * 255),
    TopicConfig(name=HALF_TOPIC),
]
USUAL = [("a", 0), ("a", 1), ("ä", 399), ("t" * 255, 0)]
SHRUNK, HALF = ("a", 2), (HALF_TOPIC, 0)
UNUSUAL = [SHRUNK, HALF, ("a", -1), ("ä", 7), ("missing", 0)]


def applied(payload: bytes):
    machine = ReplicatedState()
    machine.topics.put(TOPICS, 0)
    machine.queues.begin_at({key: 2**40 * n for n, key in enumerate([*USUAL, SHRUNK, HALF])})
    try:
        outcome = machine.apply(Committed(1, 1, 2**45, memoryview(payload)))
    except CannotApply as error:
        outcome = repr(error)
    return outcome, queue_contents(machine.queues), machine.transactions.state()


@seeds
@pytest.mark.sampled(2)
def test_c_and_python_agree_on_replies_effects_and_state(both, seed) -> None:
    random = Random(seed)
    for _ in range(ROUNDS):
        messages = [
            (*queue, random.randrange(-(2**63), 2**63), random.randbytes(random.randrange(9)))
            for queue in random.choices(15 * USUAL + UNUSUAL, k=random.randrange(9))
        ]
        payload = encode_put_messages(random.choice([-1, 2**41]), messages)
        for variant in (payload, mutated(payload, random), mutated(payload, random)):
            both.agree(applied, variant)

    assert ROUNDS / 2 < both.taken["apply_put_messages"]


def test_half_messages_are_applied_in_c(both) -> None:
    payload = encode_put_messages(7, [(*HALF, 0, b"one"), ("a", 0, 0, b"x"), (*HALF, 0, b"two")])

    _outcome, _queues, pending = both.agree(applied, payload)

    assert (1, 2) == (both.taken["apply_put_messages"], len(pending))


def test_the_messages_of_a_move_are_applied_in_c(both) -> None:
    move = Move(
        stamped_ms=7,
        topic="a",
        queue_id=1,
        first_offset=0,
        next_offset=2,
        soonest_ms=0,
        latest_ms=0,
        recalls_seen=0,
    )

    outcome, *_ = both.agree(applied, encode_move(move, [("a", 0, 0, b"x"), ("a", 1, 5, b"y")]))

    assert (1, 2) == (both.taken["apply_put_messages"], len(outcome.effects))


@pytest.mark.parametrize(
    "queue_ids, numbers",
    [((0, 0), (0, 1)), ((0, 1), (0, 0)), ((0, 1), (0, 2))],
    ids=["a queue twice", "a queue without messages", "a message without a queue"],
)
def test_tables_that_no_leader_writes_are_declined(both, queue_ids, numbers) -> None:
    queues = b"".join(QUEUE.pack(queue_id, 1) + b"a" for queue_id in queue_ids)
    rows = b"".join(MESSAGE.pack(number, 1, 0) for number in numbers)

    both.agree(applied, HEAD.pack(1, 1, 5, 2, 2) + queues + rows + b"xy")

    assert 0 == both.taken["apply_put_messages"]


@seeds
@pytest.mark.sampled(2)
def test_c_and_python_write_the_same_consume_queues(both, seed, tmp_path_factory) -> None:
    keys = [(topic, queue_id) for topic in "ab" for queue_id in (0, 1, 399)]

    def indexed():
        random, seen = Random(seed), []
        files = QueueFiles(tmp_path_factory.mktemp("queues"))
        queues = ConsumeQueues(files, tail_units_max=9, tails_bytes_max=500)
        for _ in range(ROUNDS):
            effects = [
                IndexMessages(
                    *key,
                    max(0, queues.next_offset(*key) - random.choice([0, 0, 0, 2])),
                    random.randbytes(UNIT.size * random.randrange(4)),
                )
                for key in random.sample(keys, random.randrange(5))
            ]
            queues.index_all(effects)
            seen.append(queues.statistics())
        seen += [queues.range(*key, 0, 10_000).data for key in keys]
        queues.close()
        return seen

    both.agree(indexed)
