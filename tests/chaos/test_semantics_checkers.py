"""Tests that each feature checker passes a valid history and catches a minimal invalid one."""

import pytest
from attrs import evolve

from chaos.checkers import order, pops, positions, retries, sequences, timers, transactions
from chaos.checkers.history import (
    Checked,
    Consumed,
    Ended,
    Event,
    Found,
    GapLeft,
    History,
    Outcome,
    PopAcknowledged,
    Popped,
    QueueAcquired,
    QueueReleased,
    Recalled,
    Returned,
    SentBack,
    Stored,
    Timed,
    Tried,
)
from chaos.checkers.messages import holes, repeated
from chaos.semantics import CHECKERS

DONE, REFUSED, UNKNOWN = Outcome.DONE, Outcome.REFUSED, Outcome.UNKNOWN


def tried(value: str, topic: str, outcome: Outcome = DONE, at: int = 1) -> Tried:
    return Tried(at_ms=at, topic=topic, value=value, outcome=outcome)


def found(value: str, topic: str, offset: int = 0, at: int = 100, times: int = 0) -> Found:
    return Found(
        topic=topic,
        queue_id=0,
        offset=offset,
        value=value,
        stored_ms=at,
        reconsume_times=times,
        at_end=True,
    )


# --- delayed messages ---------------------------------------------------------------------------


def timed(value: str, earliest: int = 100, level: int = 0) -> Timed:
    return Timed(value=value, queue_id=0, earliest_ms=earliest, level=level, exact=not level)


def delayed(
    value: str, earliest: int = 100, level: int = 0, outcome: Outcome = DONE
) -> list[Event]:
    return [timed(value, earliest, level), tried(value, timers.TOPIC, outcome)]


def recalled(value: str, outcome: Outcome = DONE) -> Recalled:
    return Recalled(value=value, outcome=outcome)


def delivered(value: str, offset: int = 0, at: int = 100) -> Found:
    return found(value, timers.TOPIC, offset, at)


LATER: list[Event] = [
    *delayed("a", level=1),
    *delayed("b", earliest=200),
    *delayed("c"),
    recalled("c"),
    *delayed("d", outcome=UNKNOWN),
    *delayed("e", outcome=REFUSED),
    *delayed("f", earliest=300),
    recalled("f", REFUSED),
    *delayed("g"),
    recalled("g", UNKNOWN),
    delivered("a", 0),
    delivered("b", 1, at=205),
    delivered("f", 2, at=300),
]

# --- transactions ---------------------------------------------------------------------------------


def half(value: str, outcome: Outcome = DONE) -> Tried:
    return tried(value, transactions.TOPIC, outcome)


def ended(
    value: str, *, commit: bool = True, by_check: bool = False, outcome: Outcome = DONE
) -> Ended:
    return Ended(value=value, commit=commit, by_check=by_check, outcome=outcome)


def checked(value: str, number: int, age: int = 1_500) -> Checked:
    return Checked(value=value, number=number, age_ms=age)


def committed(value: str, offset: int = 0) -> Found:
    return found(value, transactions.TOPIC, offset)


def expired(value: str, offset: int = 0) -> Found:
    return found(value, transactions.EXPIRED_TOPIC, offset)


TRANSACTIONS: list[Event] = [
    half("t1"),
    ended("t1"),
    ended("t1", commit=False, outcome=REFUSED),
    half("t2"),
    ended("t2", commit=False),
    half("t3"),
    checked("t3", 1),
    checked("t3", 3),
    ended("t3", by_check=True),
    half("t4"),
    ended("t4", commit=False, by_check=True),
    half("t5"),
    half("t6", UNKNOWN),
    half("t7"),
    ended("t7", commit=False, outcome=UNKNOWN),
    half("t8"),
    ended("t8", outcome=UNKNOWN),
    committed("t1", 0),
    committed("t3", 1),
    committed("t8", 2),
    expired("t5", 0),
]

# --- in order -------------------------------------------------------------------------------------


def taken(owner: str, queue_id: int = 0) -> QueueAcquired:
    return QueueAcquired(at_ns=1, owner=owner, queue_id=queue_id)


def left(owner: str) -> QueueReleased:
    return QueueReleased(at_ns=1, owner=owner, queue_id=0)


def handled(number: int, offset: int | None = None, key: str = "k") -> Consumed:
    offset = number if offset is None else offset
    return Consumed(owner="o1", queue_id=0, offset=offset, key=key, number=number)


def numbered(number: int, outcome: Outcome = DONE) -> Tried:
    return tried(order.value_of("k", number), order.TOPIC, outcome)


def in_log(number: int, offset: int) -> Found:
    return found(order.value_of("k", number), order.TOPIC, offset)


ORDER: list[Event] = [
    numbered(0),
    numbered(1, UNKNOWN),
    numbered(1),
    taken("o1"),
    taken("o3", queue_id=1),
    handled(0),
    handled(1),
    left("o1"),
    taken("o2"),
    taken("o2"),
    handled(1),
    left("o1"),
    in_log(0, 0),
    in_log(1, 1),
]

# --- retries --------------------------------------------------------------------------------------


def original(value: str, outcome: Outcome = DONE) -> Tried:
    return tried(value, retries.TOPIC, outcome)


def sent_back(
    value: str, times: int = 0, *, dead: bool = False, outcome: Outcome = DONE, earliest: int = 50
) -> SentBack:
    return SentBack(value=value, times=times, dead=dead, earliest_ms=earliest, outcome=outcome)


def back(value: str, times: int, offset: int = 0, at: int = 100) -> Found:
    return found(value, retries.RETRY_TOPIC, offset, at, times)


def dead_letter(value: str, times: int, offset: int = 0) -> Found:
    return found(value, retries.DEAD_TOPIC, offset, times=times)


RETRIES: list[Event] = [
    original("r1"),
    original("r2"),
    sent_back("r1", outcome=REFUSED),
    sent_back("r1", outcome=UNKNOWN),
    sent_back("r1"),
    sent_back("r1", 1),
    sent_back("r1", 2, dead=True),
    sent_back("r2", dead=True),
    found("r1", retries.TOPIC, 0),
    found("r2", retries.TOPIC, 1),
    back("r1", 1, 0),
    back("r1", 2, 1),
    dead_letter("r1", 3, 0),
    dead_letter("r2", 1, 1),
]

# --- pops -----------------------------------------------------------------------------------------


def popped(
    value: str, at: int = 100, *, until: int = 200, began: int = 90, times: int = 0
) -> Popped:
    return Popped(value=value, began_ms=began, popped_ms=at, until_ms=until, times=times)


def acknowledged(value: str, at: int = 150, until: int = 200, outcome: Outcome = DONE) -> Event:
    return PopAcknowledged(
        value=value, popped_ms=until - 100, until_ms=until, at_ms=at, outcome=outcome
    )


def to_pop(value: str, outcome: Outcome = DONE) -> Tried:
    return tried(value, pops.TOPIC, outcome)


POPS: list[Event] = [
    to_pop("p1"),
    popped("p1"),
    acknowledged("p1", 120, outcome=UNKNOWN),
    acknowledged("p1"),
    to_pop("p2", UNKNOWN),
    popped("p2"),
    acknowledged("p2", 201),  # This is too late, so its effect is unknown.
    popped("p2", 200, until=300, began=210, times=1),
    acknowledged("p2", 250, 300),
    popped("p2", 300, until=400, began=240, times=2),  # The request started earlier.
    acknowledged("p2", 350, 400, UNKNOWN),
    to_pop("p3", UNKNOWN),
    to_pop("p4", REFUSED),
]

SEQUENCES: list[Event] = [  # test_sequence_checkers.py tests these checkers in detail.
    Returned(group=group, consumer=consumer, key="a", number=0, acknowledged=consumer == "c2")
    for group in sequences.GROUP_TOPICS
    for consumer in ("c1", "c2")
]

GOOD = [*LATER, *TRANSACTIONS, *ORDER, *RETRIES, *POPS, *SEQUENCES]


@pytest.mark.parametrize("checker", CHECKERS, ids=lambda checker: checker.__name__)
def test_a_good_history_passes(checker) -> None:
    assert () == checker(History(GOOD))


@pytest.mark.parametrize(
    ("checker", "events"),
    [
        (positions.moved, [evolve(delivered("a"), at_end=False)]),
        (positions.moved, [evolve(delivered("a"), at_end=False), delivered("b")]),
        (positions.gaps, [delivered("a", 0), delivered("b", 2)]),
        (positions.unexpected_messages, [delivered("a")]),
        (positions.unexpected_messages, [*delayed("a", outcome=REFUSED), delivered("a")]),
        (timers.timers_lost, delayed("a")),
        (timers.timers_lost, [*delayed("a"), recalled("a", REFUSED)]),
        (timers.timers_repeated, [*delayed("a"), delivered("a", 0), delivered("a", 1)]),
        (timers.timers_early, [*delayed("a"), delivered("a", at=99)]),
        (timers.recalled_delivered, [*delayed("a"), recalled("a"), delivered("a")]),
        (
            timers.timers_reordered,
            [*delayed("a", 100), *delayed("b", 150), delivered("b", 0), delivered("a", 1)],
        ),
        (
            timers.timers_reordered,
            [
                *delayed("a", level=1),
                *delayed("b", level=1),
                delivered("b", 0),
                delivered("a", 1),
            ],
        ),
        (transactions.committed_missing, [half("t"), ended("t"), expired("t")]),
        (transactions.committed_twice, [half("t"), ended("t"), committed("t"), committed("t", 1)]),
        (transactions.committed_twice, [half("t"), committed("t"), expired("t")]),
        (transactions.rolled_back_visible, [half("t"), ended("t", commit=False), committed("t")]),
        (transactions.rolled_back_visible, [half("t"), committed("t")]),
        (transactions.rolled_back_expired, [half("t"), ended("t", commit=False), expired("t")]),
        (transactions.ended_twice, [half("t"), ended("t"), ended("t", commit=False)]),
        (transactions.unresolved, [half("t"), ended("t", outcome=UNKNOWN)]),
        (transactions.checks_repeated, [checked("t", 2), checked("t", 2)]),
        (transactions.checks_repeated, [checked("t", 0)]),
        (order.owned_twice, [taken("o1"), taken("o2")]),
        (order.owned_twice, [taken("o1"), left("o2"), taken("o2")]),
        (order.left_out, [handled(0), handled(2)]),
        (order.left_out, [handled(1)]),
        (order.keys_reordered, [handled(0, 0), handled(2, 1)]),
        (order.keys_reordered, [handled(1, 0), handled(0, 1)]),
        (order.stored_reordered, [in_log(1, 0), in_log(0, 1)]),
        (order.numbers_repeated, [in_log(0, 0), in_log(0, 1)]),
        (order.unhandled, [numbered(0)]),
        (retries.retries_lost, [sent_back("r")]),
        (retries.retries_lost, [sent_back("r"), sent_back("r"), back("r", 1)]),
        (retries.retries_lost, [sent_back("r", 2, dead=True)]),
        (retries.retries_repeated, [sent_back("r"), back("r", 1), back("r", 1, 1)]),
        (retries.retries_repeated, [sent_back("r", outcome=REFUSED), back("r", 1)]),
        (retries.retries_repeated, [sent_back("r"), back("r", 0)]),
        (retries.retries_repeated, [sent_back("r", 1), back("r", 1)]),
        (
            retries.retries_repeated,
            [sent_back("r", 2, dead=True), dead_letter("r", 3), dead_letter("r", 3, 1)],
        ),
        (retries.retries_early, [sent_back("r"), back("r", 1, at=49)]),
        (retries.originals_lost, [original("r")]),
        (
            retries.originals_lost,
            [original("r"), found("r", retries.TOPIC, 0), found("r", retries.TOPIC, 1)],
        ),
        (pops.pops_lost, [to_pop("p")]),
        (pops.pops_lost, [to_pop("p"), popped("p")]),
        (pops.pops_lost, [to_pop("p"), popped("p"), acknowledged("p", outcome=REFUSED)]),
        (pops.pops_lost, [to_pop("p"), popped("p"), acknowledged("p"), popped("p", 200)]),
        (
            pops.popped_after_acknowledgement,
            [popped("p"), acknowledged("p", 150), popped("p", 200, until=300, began=151, times=1)],
        ),
        (pops.popped_by_two, [popped("p"), popped("p", 199, until=299, times=1)]),
        (pops.popped_by_two, [popped("p", 199, until=299, times=1), popped("p")]),
        (pops.pops_unknown, [popped("p")]),
        (pops.pops_unknown, [to_pop("p", REFUSED), popped("p")]),
        (repeated, [Stored(value="a", queue_id=0, offset=n) for n in (0, 4)]),
    ],
)
def test_the_smallest_bad_history_is_caught(checker, events: list[Event]) -> None:
    assert 1 == len(checker(History(events)))


@pytest.mark.parametrize(
    ("checker", "without", "count"),
    [
        (timers.timers_idle, lambda event: isinstance(event, Recalled), 1),
        (timers.timers_idle, lambda event: isinstance(event, Timed) and event.level, 1),
        (timers.timers_idle, lambda event: isinstance(event, Timed) and not event.level, 1),
        (transactions.transactions_idle, lambda event: isinstance(event, Ended), 4),
        (order.order_idle, lambda event: event == taken("o2"), 1),
        (retries.retries_idle, lambda event: event == back("r1", 2, 1), 1),
        (retries.retries_idle, lambda event: event == dead_letter("r1", 3), 1),
        (retries.retries_idle, lambda event: event == dead_letter("r2", 1, 1), 1),
        (pops.pops_idle, lambda event: isinstance(event, PopAcknowledged), 1),
        (pops.pops_idle, lambda event: isinstance(event, Popped) and event.times, 1),
    ],
)
def test_a_run_that_never_exercises_a_feature_fails(checker, without, count: int) -> None:
    assert count == len(checker(History([event for event in GOOD if not without(event)])))


def test_duplicates_in_different_broker_groups_are_allowed() -> None:
    events = [Stored(value="a", broker=broker, queue_id=0, offset=0) for broker in ("x", "y")]

    assert () == repeated(History(events))


def test_a_position_that_is_read_twice_counts_once() -> None:
    events = [*delayed("a"), evolve(delivered("a"), at_end=False), delivered("a")]

    assert () == timers.timers_repeated(History(events))


def test_a_message_sent_after_another_was_due_may_be_delivered_after_it() -> None:
    late = [timed("a", 100), tried("a", timers.TOPIC, at=100)]
    events = [*late, *delayed("b", 150), delivered("b", 0), delivered("a", 1)]

    assert () == timers.timers_reordered(History(events))


def test_messages_with_long_delays_may_be_reordered() -> None:
    far = 10_002
    events = [*delayed("a", far), *delayed("b", 20_000), delivered("b", 0), delivered("a", 1)]

    assert () == timers.timers_reordered(History(events))


def test_messages_with_close_delivery_times_may_be_reordered() -> None:
    events = [*delayed("a", 100), *delayed("b", 149), delivered("b", 0), delivered("a", 1)]

    assert () == timers.timers_reordered(History(events))


@pytest.mark.parametrize(
    ("check", "right"),
    [
        (checked("t", 5, age=1_000), True),
        (checked("t", 6, age=1_000), False),
        (checked("t", 1, age=999), False),
    ],
)
def test_transaction_checks_must_not_be_too_early_or_too_frequent(
    check: Checked, right: bool
) -> None:
    findings = transactions.wrongly_checked(History([check]), timeout_ms=1_000, checks_max=5)

    assert right is not bool(findings)


def test_the_summary_lines_are_reported() -> None:
    history = History(GOOD)

    assert "delayed: 3 delivered, at most 5 ms late; 1 of 3 recalls succeeded" == timers.figures(
        history
    )
    assert (
        "transactions: 3 committed, 2 rolled back, 1 expired;"
        " 2 resolved by 2 checks" == transactions.figures(history)
    )
    assert "in order: 2 handled, 1 repeated; queues changed owners 1 times" == order.figures(
        history
    )
    assert "retries: 2 redelivered, 2 dead letters; 1 requests got no response" == retries.figures(
        history
    )
    assert (
        "pops: 4 popped, 2 of them redelivered; 2 acknowledgements got no response"
        == pops.figures(history)
    )


@pytest.mark.parametrize(
    ("checker", "event_at"),
    [
        (holes, lambda offset: Stored(value=f"m{offset}", queue_id=0, offset=offset)),
        (positions.gaps, lambda offset: delivered(f"m{offset}", offset)),
        (order.left_out, handled),
    ],
    ids=["holes", "gaps", "left_out"],
)
@pytest.mark.parametrize(
    ("offsets", "broker", "count"),
    [
        ((0, 1, 900, 901), "", 0),
        ((900, 901), "", 0),
        ((901, 902), "", 1),
        ((900, 902), "", 1),
        ((0, 2, 900), "", 1),
        ((900, 901), "other", 1),
    ],
)
def test_offsets_may_jump_only_to_the_end_of_a_gap(checker, event_at, offsets, broker, count):
    gap = GapLeft(broker=broker, next_offset=900)

    assert count == len(checker(History([gap, *map(event_at, offsets)])))
