"""Tests that the C code applies quotas to sends as the Python code does."""

import gc
import sys
from random import Random

import pytest

from dledger_py.remoting.commands.quotas import SetQuota
from dledger_py.remoting.wire.frame import Framer
from tests.broker.produce.example_sends import COMMON
from tests.native.broker_pairs import (
    ALICE,
    BOB,
    GuardedPair,
    Recording,
    batch,
    items,
    receive,
    signed,
)


def resigned(user, data):
    (frame,) = Framer().feed(data)
    return batch(frame.body, frame.code, **user.signed(frame.fields, frame.body))


@pytest.fixture
def pair(tmp_path, both):
    pair = GuardedPair(tmp_path, both)
    for user in (ALICE, BOB):
        pair.add(user, "Topic:*")
    pair.ask(SetQuota(kind="topic", name="orders", direction="send", messages_per_second=9))
    pair.ask(SetQuota(kind="user", name="alice", direction="send", bytes_per_second=1500))
    return pair


@pytest.mark.parametrize("seed", range(3))
def test_c_and_python_store_delay_and_reject_the_same_sends(pair, seed) -> None:
    frames = [
        data
        for user in (ALICE, BOB)
        for topic in ("orders", "other")
        for data in (
            signed(user, b=topic),
            signed(user, b=topic, i="UNIQ_KEY\x01U\x02note\x01已\\\x02"),
            signed(user, b=topic, **COMMON["timed"]),
            resigned(user, batch(items(1, 2, 3), b=topic)),
        )
    ]

    def run(harness):
        random, connection, history = Random(seed), pair.connect(harness, 1), []
        budgets = harness.context.quotas.budgets
        for _ in range(40):
            runs = [random.choice(frames) * random.randint(1, 4) for _ in range(3)]
            receive(harness, connection, b"".join(runs))
            harness.end_iteration()
            harness.ticks_ms += 125
            harness.context.quotas.release_due()
            harness.end_iteration()
            left = [
                (budget.messages, budget.bytes) for budget in budgets.for_send("orders", "alice")
            ]
            history.append((left, connection.completed, connection.completed_bytes))
        return history, connection.sent, harness.ledger.data[logged:], dict(budgets.totals.counts)

    python, compiled = pair.brokers
    logged = len(python.ledger.data)
    expected = pair.both.run(False, run, python)
    logged = len(compiled.ledger.data)
    assert expected == pair.both.run(True, run, compiled)
    assert 4 == len(expected[-1]), "both quotas have delayed and rejected sends"
    assert pair.both.taken["read_sends"] > 150


def test_a_rejection_does_not_reveal_a_quota_to_an_unauthenticated_client(pair) -> None:
    pair.receive(signed() * 30)
    harness = pair.brokers[1]
    connection = Recording(2, attributes=harness.client.attributes)
    receive(harness, connection, signed().replace(b"body", b"BODY"))
    assert "authentication failed" in connection.answers[0].remark


def test_gates_do_not_leak_objects(pair) -> None:
    pair.receive(signed(BOB) * 30)
    pair.ask(SetQuota(kind="user", name="alice", direction="send", bytes_per_second=1 << 40))
    harness = pair.brokers[1]
    data = memoryview(signed(BOB) * 2 + signed(b="other") + signed(BOB, b="other"))
    first = (data, harness.client, bytes(8), 1, 512, harness.fast_sends._rules)
    last = ((bytearray(1), -1), harness.context.guard.publisher_secret, True)

    def blocks_after(rounds: int) -> int:
        for _ in range(rounds):
            messages = []
            assert 4 == pair.both.read_sends(*first, (messages, [], {}, [], {}, 9, 9999), *last)[0]
            assert 2 == len(messages)
            harness.fast_sends._quotas.rejected.clear()
        gc.collect()
        return sys.getallocatedblocks()

    before = blocks_after(5)

    assert blocks_after(1000) - before < 500
