"""Tests the checkers for message groups, lite topics and priority topics."""

import pytest
from attrs import evolve

from chaos.checkers import sequences
from chaos.checkers.history import AckConfirmed, Discarded, Enqueued, History, Leased, Returned
from chaos.checkers.sequences import KEYED_GROUP, KEYED_TOPIC, LITE_TOPIC, SHARED_GROUP


def sent(*numbers: int, key: str = "a", topic: str = KEYED_TOPIC) -> list[Enqueued]:
    return [Enqueued(topic=topic, key=key, number=number) for number in numbers]


def leased(*numbers: int, by: str = "c1", at: int = 0, key: str = "a") -> Leased:
    return Leased(
        group=KEYED_GROUP,
        consumer=by,
        key=key,
        numbers=numbers,
        sent_keys=(key,) * len(numbers),
        began_ms=at,
        popped_ms=at,
        until_ms=at + 100,
    )


def acked(number: int, by: str = "c1", group: str = KEYED_GROUP) -> Returned:
    return Returned(group=group, consumer=by, key="a", number=number, acknowledged=True)


def failed(number: int) -> Returned:
    return evolve(acked(number), acknowledged=False)


def confirmed(number: int, at: int) -> AckConfirmed:
    return AckConfirmed(group=KEYED_GROUP, key="a", number=number, at_ms=at)


def failing_checkers(events: list) -> list[str]:
    checkers = (*sequences.SAFETY_CHECKERS, sequences.sequences_lost)
    names = [checker.__name__ for checker in checkers for _finding in checker(History(events))]
    return [name.removeprefix("sequences_") for name in names]


VALID = {
    "a prefix": [*sent(1, 2), leased(1, 2), acked(1), acked(2)],
    "a failure": [*sent(1), leased(1), failed(1), leased(1, by="c2", at=1), acked(1, "c2")],
    "an expired lease": [leased(1), leased(1, by="c2", at=100)],
    "a delayed response": [leased(1, at=100), leased(1, by="c2", at=0)],
    "different keys": [leased(1), leased(2, by="c2", key="b")],
    "different groups": [leased(1), evolve(leased(1, by="c2"), group=SHARED_GROUP)],
    "a lost acknowledgement": [*sent(1), leased(1), acked(1), leased(1, at=100)],
    "a pop that started before the acknowledgement": [confirmed(1, at=5), leased(1, at=4)],
    "an unconfirmed send": [*sent(2), leased(2), acked(2), leased(1)],
    "trimming": [*sent(1, 2), leased(1), Discarded(key=None, below=2), leased(2), acked(2)],
    "expiry": [*sent(1), Discarded(key="a", below=2)],
}

INVALID = [
    ("lost", sent(1)),
    ("lost", [*sent(1), leased(1), failed(1)]),
    ("lost", [*sent(1), Discarded(key="a", below=1)]),
    ("lost", [*sent(1), Discarded(key="b", below=2)]),
    ("lost", [*sent(1, topic=LITE_TOPIC), acked(1, group=SHARED_GROUP)]),
    ("lost", sent(1, topic=sequences.PRIORITY_TOPIC)),
    ("reordered", [*sent(1, 2), leased(2), acked(2), acked(1)]),
    ("reordered", [*sent(1, 2), leased(2, 1), acked(2), acked(1)]),
    ("reordered", [*sent(1, 2), leased(1), failed(1), leased(2), acked(2), acked(1)]),
    ("reordered", [*sent(1, 2), leased(2), acked(2), Discarded(key=None, below=2)]),
    ("shared", [leased(1), leased(1, by="c2", at=99)]),
    ("shared", [leased(1, 2), failed(1), leased(1, by="c2", at=1)]),
    ("rewound", [confirmed(1, at=5), leased(1, at=6)]),
    ("mixed", [evolve(leased(1), sent_keys=("b",))]),
]


@pytest.mark.parametrize("name", VALID)
def test_a_valid_history_passes(name: str) -> None:
    assert [] == failing_checkers(VALID[name])


@pytest.mark.parametrize(("checker", "events"), INVALID)
def test_an_invalid_history_fails_exactly_one_checker(checker: str, events: list) -> None:
    assert [checker] == failing_checkers(events)


def test_each_group_needs_a_failure_and_two_consumers() -> None:
    findings = sequences.sequences_idle(History([failed(1), acked(1, "c2")]))

    assert 6 == len(findings)
    assert not any(KEYED_GROUP in finding for finding in findings)


def test_the_summary_counts_messages_and_deliveries() -> None:
    summary = sequences.figures(History([leased(1, 2), leased(2)]))

    assert "chaos-keyed 2 messages in 3 deliveries" in summary
