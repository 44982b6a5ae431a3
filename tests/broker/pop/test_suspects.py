"""A message that kills its consumers becomes a dead letter, and the others are not blamed."""

import pytest

from dledger_py.broker.pop.suspects import RECHECK_MS
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.pop import SUSPECT_ALONE_MS_MAX, SUSPECT_DRAIN_MS_MAX
from dledger_py.remoting.wire import properties as props
from tests.broker.pop.pop_harness import GROUP, INVISIBLE_MS, PopResult, pop
from tests.broker.pop.work_queue_harness import WorkQueueHarness

MODES = {
    "unordered": {},
    "per queue": {"order": True},
    "keyed": {"order": True, "by_message_group": True},
}


@pytest.fixture
def harness(tmp_path):
    harness = WorkQueueHarness(tmp_path).populate()
    harness.ask(CreateGroup(), encode_body(GroupConfig(group_name=GROUP, retry_max_times=2)))
    return harness


def crash(harness) -> None:
    harness.client.close()
    harness.end_iteration()
    harness.restore_own_snapshot()
    harness.advance(INVISIBLE_MS)
    harness.client = harness.connect()
    harness.beat(GROUP, "orders")


def make_suspects(harness, words: str, **how) -> None:
    harness.send_keyed(words)
    for _ in range(2):
        assert len(words.split()) == len(harness.pop(**how).bodies)
        crash(harness)


@pytest.mark.parametrize("how", MODES.values(), ids=MODES)
def test_only_the_deaths_of_a_suspect_that_was_alone_are_attempts(harness, how):
    make_suspects(harness, "a0 b0 X0 c0", **how)
    deliveries = []
    while len(deliveries) < 6:
        got = harness.pop(**how)
        assert [] == harness.pop(**how).bodies
        deaths = got.records[0].property(props.CONSUMER_DEATHS)
        deliveries.append((*got.bodies, got.counts[0] + got.times[0], int(deaths)))
        if got.bodies == [b"X0"] and (deaths != "4" or not how):
            crash(harness)
        else:
            harness.ack(got.handles[0])

    good = [(b"a0", 0, 2), (b"b0", 0, 2), (b"c0", 0, 2)]
    assert [(b"X0", 0, 2), (b"X0", 1, 3), (b"X0", 2, 4), *good] == sorted(deliveries)
    assert [] == harness.pop(**how).bodies
    if not how:
        (letter,) = harness.pop(topic=f"%DLQ%{GROUP}", consumer_group="reader").records
        assert (b"X0", "its consumer died while handling it") == (
            letter.body,
            letter.property(props.DEAD_LETTER_REASON),
        )


@pytest.mark.parametrize("finishes", [True, False])
def test_a_consumer_finishes_its_other_messages_before_it_receives_a_suspect(harness, finishes):
    harness.send_keyed("X0")
    harness.pop()
    crash(harness)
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
    assert str(2 + confirms) == got.records[0].property(props.CONSUMER_DEATHS)
