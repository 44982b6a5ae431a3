"""A message that kills its consumers becomes a dead letter, and the others are not blamed."""

from itertools import count, takewhile

import pytest

from dledger_py.broker.pop import selected
from dledger_py.broker.pop.suspects import RECHECK_MS, TURN_MS_MAX
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.pop import (
    ALONE_DEATHS,
    SUSPECT_ALONE_MS_MAX,
    SUSPECT_DEATHS,
    SUSPECT_DRAIN_MS_MAX,
)
from dledger_py.remoting.wire import properties as props
from tests.broker.pop.ordering_harness import OrderingHarness
from tests.broker.pop.pop_harness import GROUP, INVISIBLE_MS, PopResult, pop

MODES = {
    "unordered": {},
    "per queue": {"order": True},
    "keyed": {"order": True, "by_message_group": True},
}


@pytest.fixture
def harness(tmp_path):
    harness = OrderingHarness(tmp_path).populate()
    harness.ask(CreateGroup(), encode_body(GroupConfig(group_name=GROUP, retry_max_times=2)))
    return harness


def crash(harness) -> None:
    harness.client.close()
    harness.end_iteration()
    harness.restore_own_snapshot()
    harness.advance(INVISIBLE_MS)
    harness.client = harness.connect()
    harness.beat(GROUP, "orders")


def pop_all(harness, **how) -> list[PopResult]:
    return list(takewhile(lambda got: got.bodies, (harness.pop(**how) for _ in count())))


def make_suspects(harness, words: str, deaths: int = ALONE_DEATHS, **how) -> None:
    harness.send_keyed(words)
    for _ in range(deaths):
        assert len(words.split()) == sum(len(got.bodies) for got in pop_all(harness, **how))
        crash(harness)


JOBS = " ".join(f"{letter}0" for letter in "abcdefghijklXmnopqrstuvw")


@pytest.mark.parametrize("mode", ["unordered", "keyed"])
@pytest.mark.parametrize(("deaths", "size"), [(2, 24), (3, 8)])
def test_suspects_run_in_cohorts_beside_other_messages(harness, mode, deaths, size):
    how = MODES[mode] | {"confirms_suspects": True}
    make_suspects(harness, JOBS, deaths, **how)
    harness.send_keyed("z0")
    *cohort, other = pop_all(harness, **how)

    assert (size, [b"z0"]) == (len(cohort), other.bodies)
    assert not any(got.reply.suspect for got in cohort)


def test_a_pop_waits_for_room_in_the_cohort(harness):
    make_suspects(harness, "a0 b0 c0 d0 e0 f0 g0 h0 i0", 3)
    first, *_others = pop_all(harness)
    assert harness.ask(pop(poll_time=15_000)) is None
    harness.ack(first.handles[0])
    harness.advance(selected.RECHECK_MS)

    assert [b"i0"] == PopResult(harness.client.answers[-1]).bodies


def test_a_suspect_whose_record_is_not_cached_is_still_alone(harness):
    make_suspects(harness, "a0")
    harness.ledger.cached = False
    assert harness.ask(pop(confirms_suspects=True)) is None
    harness.cold_reads.run()
    harness.end_iteration()

    assert PopResult(harness.client.answers[-1]).reply.suspect


@pytest.mark.parametrize("how", MODES.values(), ids=MODES)
@pytest.mark.parametrize("supply", [0, 12], ids=["one fatal message", "a steady supply"])
def test_no_innocent_message_loses_an_attempt(harness, how, supply):
    harness.send_keyed(JOBS)
    finished, deaths, isolated = [], 0, set()
    while pops := pop_all(harness, **how):
        held = [row for got in pops for row in zip(got.bodies, got.handles, strict=True)]
        attempts = {
            body: got.counts[index] + got.times[index]
            for got in pops
            for index, body in enumerate(got.bodies)
        }
        assert not any(lost for body, lost in attempts.items() if body.islower())
        if any(
            int(got.records[0].property(props.CONSUMER_DEATHS) or 0) >= ALONE_DEATHS for got in pops
        ):
            assert 1 == len(held)
            isolated.update(attempts)
        if any(body.isupper() and not lost for body, lost in attempts.items()):
            crash(harness)
            if (deaths := deaths + 1) <= supply:
                harness.send_keyed(f"{chr(ord('A') + deaths)}0")
            continue
        for body, handle in held:  # A worker rejects a message that has used up its one attempt.
            harness.ack(handle)
            finished.append(body)

    assert len(finished) == len(set(finished)) == 24 + supply
    if not supply:
        assert ALONE_DEATHS + 1 == deaths
        assert len(isolated) <= 2


def test_no_cohort_joins_a_slow_suspect_that_is_alone(harness):
    how = MODES["keyed"]
    make_suspects(harness, "a0", ALONE_DEATHS - SUSPECT_DEATHS, **how)
    harness.send_keyed("X0")
    for _ in range(SUSPECT_DEATHS):
        pop_all(harness, **how)
        crash(harness)
    assert [b"a0"] == harness.pop(invisible_time=10 * SUSPECT_ALONE_MS_MAX, **how).bodies
    harness.advance(SUSPECT_ALONE_MS_MAX)

    assert [] == harness.pop(**how).bodies


def test_other_messages_get_a_turn_between_suspects_that_are_alone(harness):
    make_suspects(harness, "a0 b0")
    harness.send_keyed("c0")
    first = harness.pop()
    harness.advance(TURN_MS_MAX)
    harness.ack(first.handles[0])
    (other,) = pop_all(harness)
    harness.ack(other.handles[0])
    harness.advance(TURN_MS_MAX)

    assert ([b"c0"], [b"b0"]) == (other.bodies, harness.pop().bodies)


@pytest.mark.parametrize("finishes", [True, False])
def test_a_consumer_finishes_its_other_messages_before_it_receives_a_suspect(harness, finishes):
    make_suspects(harness, "X0", ALONE_DEATHS - 1)
    harness.pop(invisible_time=INVISIBLE_MS + 1)
    crash(harness)
    harness.send_keyed("a0 b0")
    earlier = harness.pop(max_msg_nums=1)
    harness.advance(1)
    assert [] == harness.pop().bodies

    if finishes:
        harness.ack(earlier.handles[0])
    else:
        for _ in range(SUSPECT_DRAIN_MS_MAX // 500 - 1):
            harness.advance(500)
            assert [] == harness.pop().bodies
        harness.advance(500)
    assert [b"X0"] == harness.pop().bodies


def test_a_slow_suspect_stops_neither_other_consumers_nor_its_own_for_long(harness):
    make_suspects(harness, "X0")
    harness.pop(invisible_time=10 * SUSPECT_ALONE_MS_MAX)
    harness.send_keyed("a0 b0")
    assert ([], [b"a0"]) == (
        harness.pop().bodies,
        harness.pop(
            by=harness.connect(), max_msg_nums=1, invisible_time=10 * SUSPECT_ALONE_MS_MAX
        ).bodies,
    )
    harness.advance(SUSPECT_ALONE_MS_MAX)

    assert [b"b0"] == harness.pop().bodies


def test_a_waiting_pop_continues_when_the_suspect_is_finished(harness):
    make_suspects(harness, "a0 b0")
    first = harness.pop()
    assert harness.ask(pop(poll_time=15_000)) is None
    harness.ack(first.handles[0])
    harness.advance(RECHECK_MS)
    harness.advance(selected.RECHECK_MS)  # Other messages have had their turn.

    assert [b"b0"] == PopResult(harness.client.answers[-1]).bodies


@pytest.mark.parametrize("how", MODES.values(), ids=MODES)
def test_a_reported_failure_ends_the_suspicion_and_counts(harness, how):
    make_suspects(harness, "a0", **how)
    harness.change(harness.pop(**how).handles[0], 1_000, retry=True)
    crash(harness)
    got = harness.pop(**how)

    assert 1 == got.counts[0] + got.times[0]
    assert got.records[0].property(props.CONSUMER_DEATHS) is None


@pytest.mark.parametrize("how", MODES.values(), ids=MODES)
def test_the_death_of_a_consumer_that_has_renewed_a_message_is_not_an_attempt(harness, how):
    harness.send_keyed("a0")
    harness.change(harness.pop(**how).handles[0], 1_000, retry=False)
    crash(harness)
    got = harness.pop(**how)

    assert 0 == got.counts[0] + got.times[0]


@pytest.mark.parametrize("how", MODES.values(), ids=MODES)
def test_a_suspect_stays_alone_after_its_lease_is_renewed(harness, how):
    make_suspects(harness, "X0", **how)
    handle = harness.pop(**how).handles[0]
    harness.send_keyed("a0")
    harness.send(b"other", queue_id=1)
    harness.advance(1)
    harness.change(handle, 1_000, retry=False)
    assert [] == harness.pop(**how).bodies

    harness.advance(1_000)
    assert [] != harness.pop(**how).bodies


@pytest.mark.parametrize("how", MODES.values(), ids=MODES)
@pytest.mark.parametrize("confirms", [False, True])
def test_a_death_counts_only_after_the_consumer_has_confirmed_the_suspect(harness, how, confirms):
    make_suspects(harness, "a0", **how)
    got = harness.pop(confirms_suspects=True, **how)
    assert got.reply.suspect
    if confirms:
        harness.change(got.handles[0], 1_000, retry=False)
    crash(harness)
    got = harness.pop(**how)

    assert confirms == got.counts[0] + got.times[0]
    assert str(ALONE_DEATHS + confirms) == got.records[0].property(props.CONSUMER_DEATHS)
