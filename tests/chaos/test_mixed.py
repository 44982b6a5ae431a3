"""Tests of the mixed scenario's schedule, and of the checks that only this scenario has."""

import pytest
from attrs import evolve

from chaos.checkers import positions
from chaos.checkers.history import (
    Found,
    History,
    Sent,
    Stored,
)
from chaos.checkers.kinds import BATCH_PRODUCER, KindStream, batches_torn, kind_findings
from chaos.mixed import release, schedule, situations
from chaos.mixed.coverage import Coverage, with_trimmed_reads_as_final
from chaos.mixed.schedule import KINDS, PAIRS, Span
from chaos.mixed.situations import Situation
from dledger_py import __version__
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.cluster.layout import node_names

NODES = node_names(3)


def planned_spans(rounds) -> list[Span]:
    """Return the spans of the rounds, shortened by the overlap that the schedule promises."""
    return [
        Span(
            kind=fault.kind,
            start_s=number * 100 + fault.start_s,
            end_s=number * 100 + fault.end_s - schedule.OVERLAP_S,
        )
        for number, faults in enumerate(rounds)
        for fault in faults
    ]


def test_a_seed_determines_the_faults() -> None:
    assert schedule.draw(7, 9, NODES) == schedule.draw(7, 9, NODES) != schedule.draw(8, 9, NODES)


def test_the_seeds_draw_every_combination_of_situations() -> None:
    drawn = [situations.draw(seed) for seed in range(100)]

    assert 2 ** len(Situation) == len(set(drawn))
    assert drawn == [situations.draw(seed) for seed in range(100)]


@pytest.mark.parametrize(
    ("broker", "offset", "forwarded", "observed"),
    [
        ("a", 0, 9, []),
        ("a", 0, 10, [Situation.FOLLOWERS]),
        ("b", 0, 0, [Situation.TWO_GROUPS]),
        ("a", 10**15, 0, [Situation.INITIAL_GAP]),
    ],
)
def test_a_situation_counts_only_if_it_has_left_traces(broker, offset, forwarded, observed) -> None:
    stored = [Stored(value="m", broker=name, queue_id=0, offset=offset) for name in ("a", broker)]

    assert observed == list(situations.observe(History(stored), sends=10, forwarded=forwarded))


@pytest.mark.parametrize("members", [3, 5])
def test_the_shortest_run_overlaps_every_pair_and_upgrades_every_member_once(members) -> None:
    nodes = node_names(members)
    for seed in range(100):
        rounds = schedule.draw(seed, schedule.ROUNDS_MIN, nodes)
        upgraded = [
            [fault.variant for fault in faults if fault.kind == "upgrade"] for faults in rounds
        ]

        assert set(PAIRS) == set(schedule.overlaps(planned_spans(rounds))), seed
        assert list(nodes) == sorted(node for in_round in upgraded for node in in_round), seed
        assert [] == upgraded[0] == upgraded[-1], seed
        assert "bucket" in [fault.kind for fault in rounds[schedule.resume_round(len(rounds))]]


def test_a_run_that_is_too_short_to_cover_every_pair_is_refused() -> None:
    with pytest.raises(ValueError, match="at least 8 rounds, got 7"):
        schedule.draw(1, 7, NODES)


def test_faults_that_only_follow_each_other_do_not_overlap() -> None:
    spans = [
        Span(kind="kill", start_s=0, end_s=2),
        Span(kind="clock", start_s=1, end_s=3),
        Span(kind="freeze", start_s=3, end_s=4),
    ]

    assert {frozenset({"kill", "clock"}): 1} == schedule.overlaps(spans)


def started(version: str):
    return "n0", {"event": "process.started", "version": version}


TRIMMED = ("n0", {"event": "retention.trimmed"})
WRONG_CLOCK = ("n0", {"event": "clock.went_wrong"})
OLD, NEW = started(release.VERSION), started(__version__)
COMPLETE = Coverage(
    first_version=release.VERSION,
    situations=[Situation.FOLLOWERS],
    evidence={Situation.FOLLOWERS: "1 request forwarded"},
    log=[OLD, OLD, TRIMMED, NEW, WRONG_CLOCK, NEW],
    levels={"n0": HIGHEST},
    spans=[Span(kind=kind, start_s=0, end_s=1) for kind in KINDS],
    uploads=1,
    downloads=1,
    failed_requests=1,
    archived={"Orders": 1},
)


def test_a_run_that_did_everything_is_not_idle() -> None:
    assert [] == COMPLETE.findings()


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"log": [OLD, NEW, WRONG_CLOCK]}, "never trimmed"),
        ({"log": [OLD, NEW, TRIMMED]}, "no member noticed a wrong clock"),
        ({"log": [OLD, TRIMMED, WRONG_CLOCK]}, "instead of being upgraded"),
        ({"log": [NEW, TRIMMED, WRONG_CLOCK]}, "instead of being upgraded"),
        ({"levels": {"n0": HIGHEST - 1}}, "n0 ended at feature level"),
        ({"evidence": {}}, "the situation followers did not occur"),
        ({"uploads": 0}, "nothing was written to the bucket"),
        ({"downloads": 0}, "nothing was read from the bucket"),
        ({"failed_requests": 0}, "no request met a fault"),
        ({"archived": {"Orders": 0}}, "Orders had no archived messages"),
        ({"spans": COMPLETE.spans[:-1]}, "+upgrade never overlapped"),
    ],
)
def test_a_run_that_left_something_out_fails(change, text) -> None:
    findings = evolve(COMPLETE, **change).findings()

    assert findings
    assert all(text in finding for finding in findings)


def found(offset: int, *, topic="Retries", value=None, at_end=False) -> Found:
    value = value or f"m{offset}"
    return Found(topic=topic, queue_id=0, offset=offset, value=value, stored_ms=0, at_end=at_end)


@pytest.mark.parametrize(
    ("events", "passes"),
    [
        ([found(0), found(1), found(1, at_end=True)], True),
        ([found(0), found(1)], True),
        ([found(0), found(2), found(2, at_end=True)], False),
        ([found(0), found(1), found(0, at_end=True)], False),
        ([found(0), found(1), found(1, value="other", at_end=True)], False),
        ([found(0, topic="Orders"), found(1, topic="Orders", at_end=True)], False),
    ],
    ids=["trimmed", "all trimmed", "never read", "lost at the end", "changed", "with a rule"],
)
def test_only_the_beginning_of_a_topic_without_a_rule_may_disappear(events, passes) -> None:
    history = with_trimmed_reads_as_final(History(events), ["Retries"])

    assert passes == (not positions.moved(history) and not positions.gaps(history))


@pytest.mark.parametrize(
    ("values", "offsets", "count"),
    [
        ("abcd", (5, 6, 7, 8), 0),
        ("abc", (5, 6, 7), 1),
        ("abcd", (5, 6, 7, 9), 1),
        ("abdc", (5, 6, 7, 8), 1),
        ("", (), 1),
    ],
    ids=["whole", "partial", "interrupted", "reordered", "no batch at all"],
)
def test_a_batch_is_stored_whole_or_not_at_all(values, offsets, count) -> None:
    sent = [Sent(at_ns=0, producer=BATCH_PRODUCER, value=value) for value in "abcdefgh"]
    stored = [
        Stored(value=value, queue_id=0, offset=offset)
        for value, offset in zip(values, offsets, strict=True)
    ]

    assert count == len(batches_torn(History([*sent, *stored])))


@pytest.mark.parametrize(("second_copy", "count"), [("abcd", 0), ("ab", 1)])
def test_each_broker_group_stores_a_repeated_batch_whole(second_copy, count) -> None:
    sent = [Sent(at_ns=0, producer=BATCH_PRODUCER, value=value) for value in "abcd"]
    stored = [
        Stored(value=value, broker=broker, queue_id=0, offset=offset)
        for broker, values in (("a", "abcd"), ("b", second_copy))
        for offset, value in enumerate(values)
    ]

    assert count == len(batches_torn(History([*sent, *stored])))


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({}, None),
        ({"delivered": {}}, "were not delivered"),
        ({"sent": set()}, "never sent"),
        ({"withdrawn": {"m-0"}}, "after a rollback or a recall"),
        ({"due_s": {"m-0": 3}}, "early"),
    ],
)
def test_a_java_stream_reports_missing_and_forbidden_deliveries(change, text) -> None:
    fields = {"sent": {"m-0"}, "acknowledged": {"m-0": 1}, "delivered": {"m-0": 2}} | change
    findings = kind_findings(KindStream(client="grpc-delayed", ordered=False, **fields))

    assert ([True] if text else []) == [text in finding for finding in findings]
