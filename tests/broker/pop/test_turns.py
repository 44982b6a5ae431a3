"""Keyed and fair pops serve the message groups of a queue in turn."""

from collections import Counter, defaultdict
from random import Random

import pytest

from dledger_py.broker.pop import key_scan, keyed_selection
from dledger_py.broker.state import pops
from dledger_py.broker.state.feature_level import FAIR_POPS
from dledger_py.remoting.commands.resets import ResetOffsets
from dledger_py.remoting.wire import properties as props
from tests.broker.consume.lock_requests import lock
from tests.broker.delay.delay_harness import advance_clock
from tests.broker.message_states.consumers import counts_of
from tests.broker.pop.ordering_harness import OrderingHarness
from tests.broker.pop.pop_harness import GROUP, INVISIBLE_MS, RETRIES, PopResult, pop

KEYED, FAIR = {"order": True, "by_message_group": True}, {"fair": True}
both_kinds = pytest.mark.parametrize("how", [KEYED, FAIR], ids=["keyed", "fair"])


@pytest.fixture
def harness(tmp_path):
    return OrderingHarness(tmp_path).populate()


def send(harness, keys):
    """Send one message for each key. Its body is the key."""
    for key in keys:
        harness.send_with("orders", key.encode(), {props.SHARDING_KEY: key})


def work(harness, jobs, handlers=8, **how):
    """Pop and acknowledge at least this many messages, and return their bodies."""
    started = []
    while len(started) < jobs:
        got = harness.pop(max_msg_nums=handlers, **how)
        assert got.bodies, started
        started += [body.decode() for body in got.bodies]
        for handle in got.handles:
            harness.ack(handle)
    return started


@both_kinds
@pytest.mark.parametrize("layout", [list, sorted], ids=["interleaved", "contiguous"])
def test_new_keys_start_within_a_turn_of_the_busy_keys(harness, layout, how):
    busy, new = [f"busy{number}" for number in range(40)], [f"new{number}" for number in range(12)]
    send(harness, layout(busy * 30) + new)
    started = work(harness, 320, **how)

    assert set(new) <= set(started[: 2 * 40])
    counts = [Counter(started)[key] for key in busy]
    assert max(counts) - min(counts) <= 1


@both_kinds
@pytest.mark.parametrize("gap", [0, 40], ids=["contiguous", "sparse"])
def test_a_key_behind_a_long_backlog_gets_every_other_turn(harness, monkeypatch, gap, how):
    monkeypatch.setattr(keyed_selection, "KEY_SHARE", 4)
    send(harness, ["a"] * 600 + (["a"] * gap + ["b"]) * 12)
    assert list("ab" * 12) == work(harness, 24, handlers=1, **how)


@both_kinds
def test_a_stream_of_new_keys_does_not_starve_a_busy_key(harness, how):
    send(harness, "aaaaab")
    started = []
    for number in range(9):
        send(harness, [str(number)])
        started += work(harness, 1, handlers=1, **how)
    assert "a b 0 a 1 2 3 a 4" == " ".join(started)


@both_kinds
def test_keys_take_turns_in_a_backlog_that_is_not_cached(harness, how):
    send(harness, "a" * 150 + "b")
    harness.ledger.cached, started = False, []
    for _ in range(3):
        client = harness.connect()
        harness.ask(pop(max_msg_nums=1, **how), by=client)
        while not client.answers:
            assert harness.cold_reads.jobs
            harness.cold_reads.run()
            harness.end_iteration()
        got = PopResult(client.answers[0])
        harness.ack(got.handles[0])
        started += got.bodies
    assert [b"a", b"b", b"a"] == started


def pop_together(harness, *requests):
    """Send pops that are selected before any of them is applied, and return their results."""
    clients = [harness.connect() for _ in requests]
    for client, how in zip(clients, requests, strict=True):
        harness.put(pop(**how), by=client)
    harness.end_iteration()
    return [PopResult(client.answers[0]) for client in clients]


def test_fair_pops_of_one_round_share_a_key_and_a_log_entry(harness, monkeypatch):
    monkeypatch.setattr(keyed_selection, "KEY_SHARE", 3)
    send(harness, "a" * 9 + "b")
    entries = harness.ledger.entries
    results = pop_together(harness, *[{"fair": True, "max_msg_nums": 3}] * 4)

    assert 10 == len({handle.offset for got in results for handle in got.handles})
    assert 1 == harness.ledger.entries - entries


def test_a_failed_message_of_a_fair_pop_blocks_nothing_and_is_retried(harness):
    harness.send_keyed("a1 a2 a3 b1")
    failed = harness.pop(max_msg_nums=2, **FAIR)
    harness.change(failed.handles[0], 1000, retry=True)
    assert [[b"a1", b"b1"], [b"a2", b"a3"]] == [failed.bodies, harness.pop(**FAIR).bodies]
    harness.advance(1000)
    again = harness.pop(**FAIR)
    assert ([b"a1"], [1]) == (again.bodies, again.times)


def test_the_postponed_messages_of_one_key_leave_room_for_other_keys(harness, monkeypatch):
    monkeypatch.setattr(pops, "IN_FLIGHT_MAX", 8)
    send(harness, "a" * 20)
    for _ in range(4):
        for handle in harness.pop(max_msg_nums=3, **FAIR).handles:
            harness.change(handle, INVISIBLE_MS, suspend=True)
        harness.advance(1)
    send(harness, "b")
    assert b"b" in harness.pop(max_msg_nums=2, **FAIR).bodies


def test_a_lock_does_not_prevent_the_renewal_of_a_fair_pop(harness):
    send(harness, "aaab")
    handle, _other = harness.pop(max_msg_nums=2, **FAIR).handles
    assert [0] == lock(harness, "push", 0)
    assert 0 == harness.change(handle, INVISIBLE_MS, retry=False).code


@pytest.mark.parametrize("text", ["-1 -2 -3 -4", "a1 a2 a3 a4"])
def test_a_fair_pop_from_a_backlog_of_one_key_admits_nothing(harness, monkeypatch, text):
    harness.send_keyed(text)
    with monkeypatch.context() as patch:
        patch.delattr(keyed_selection.KeyedSelection, "select")
        assert 1 == len(harness.pop(max_msg_nums=1, **FAIR).bodies)
    harness.send_keyed("b1")
    assert b"b1" in harness.pop(max_msg_nums=2, **FAIR).bodies


def test_a_fair_pop_is_a_plain_pop_below_its_feature_level(harness):
    harness.machine.feature_level.number = FAIR_POPS - 1
    harness.send_keyed("a1 a2 b1")
    assert [b"a1", b"a2"] == harness.pop(max_msg_nums=2, **FAIR).bodies


@pytest.fixture
def levels(tmp_path):
    """A harness whose topic has two priority levels."""
    harness = OrderingHarness(tmp_path)
    assert 0 == harness.create_topic("orders", "+message.type=PRIORITY").code
    harness.beat(GROUP, "orders")
    return harness


def send_at_level(harness, level, keys, **properties):
    for key in keys:
        text = props.encode({props.SHARDING_KEY: key} | properties)
        harness.send(key.encode(), queue_id=level, properties=text)


def test_levels_stay_strict_and_a_delayed_message_keeps_its_level_and_key(levels):
    harness = levels
    send_at_level(harness, 0, "xxy")
    send_at_level(harness, 1, "aaaa")
    send_at_level(harness, 1, "b", TIMER_DELAY_MS="1000")
    harness.advance(2000)
    advance_clock(harness)
    results = pop_together(harness, *[{"fair": True, "max_msg_nums": 2}] * 4)
    assert [b"ab", b"aa", b"a", b"xy"] == [b"".join(got.bodies) for got in results]


def test_the_retries_of_one_key_do_not_starve_other_keys_of_their_level(levels):
    harness = levels
    send_at_level(harness, 1, "a" * 32)
    harness.pop(**FAIR)
    harness.advance(INVISIBLE_MS)
    send_at_level(harness, 1, "b" * 32)
    assert {"a", "b"} == set(work(harness, 32, handlers=1, **FAIR))


async def test_passed_messages_are_ready_even_if_the_look_ahead_is_full(harness, monkeypatch):
    send(harness, "a" * 200 + "bc")
    harness.pop(max_msg_nums=2, **FAIR)
    monkeypatch.setattr(keyed_selection, "KEYED_MESSAGES_MAX", 100)
    harness.advance(5000)
    total = (await counts_of(harness)).total
    assert (200, 2, 0, 5000) == (total.ready, total.in_flight, total.blocked, total.oldest_ready_ms)


@pytest.mark.parametrize("seed", range(10))
def test_unordered_pops_lose_nothing_and_serve_each_key_within_a_turn(harness, monkeypatch, seed):
    monkeypatch.setattr(keyed_selection, "KEY_SHARE", 3)
    monkeypatch.setattr(key_scan, "SKIP_AFTER", 2)
    if is_mixed := seed % 2:  # Plain pops, expiries and resets then disturb the turns.
        monkeypatch.setattr(key_scan, "LOOK_AHEAD_STEP", 7)
    rng, sent, unfinished, leased = Random(seed), [], set(), {}
    overtakers = defaultdict(Counter)  # For each waiting key, who was served since its last turn.

    def receive(got):
        keys = [body[0] for body in got.bodies]
        for body, handle in zip(got.bodies, got.handles, strict=True):
            assert body in unfinished - leased.keys()
            leased[body] = handle
        waiting = {body[0] for body in unfinished - leased.keys()}
        for key in {*overtakers, *waiting}:
            if key in keys or key not in waiting:
                overtakers.pop(key, None)
            else:
                overtakers[key].update(set(keys))
                assert is_mixed or max(overtakers[key].values(), default=0) <= 2

    for _ in range(120):
        step = rng.random()
        if step < 0.2:
            key = rng.choice("aaabbcde-")
            for _ in range(rng.choice([1, 1, 12])):
                sent.append(f"{key}{len(sent)}".encode())
                harness.send_keyed(sent[-1].decode())
                unfinished.add(sent[-1])
        elif step < 0.55:
            requests = [
                {"fair": not is_mixed or rng.random() < 0.7, "max_msg_nums": rng.choice([1, 2, 5])}
                for _ in range(rng.choice([1, 1, 3]))
            ]
            results = pop_together(harness, *requests)
            for got in results:
                receive(got)
            assert all(got.bodies for got in results) or unfinished == leased.keys()
        elif step < 0.88:
            for body in rng.sample(sorted(leased), min(3, len(leased))):
                harness.ack(leased.pop(body))
                unfinished.remove(body)
        elif step < 0.91 and is_mixed:
            harness.advance(INVISIBLE_MS)
            harness.advance(0)
            leased.clear()
        elif step < 0.93 and is_mixed and RETRIES not in harness.machine.topics:
            offset = rng.randint(0, len(sent))
            harness.ask(
                ResetOffsets(group=GROUP, topic="orders", timestamp=0, queue_id=0, offset=offset)
            )
            unfinished, leased = set(sent[offset:]), {}
            harness.advance(1)
        else:
            harness.restore_own_snapshot()
    while (got := harness.pop(fair=not is_mixed)).bodies:
        receive(got)
    assert unfinished == leased.keys()
    for handle in leased.values():
        harness.ack(handle)
    assert (0, 0) == (harness.machine.pops.count, harness.machine.pops.keyed_messages.total)
