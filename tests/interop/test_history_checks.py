"""Tests that the checker of client runs detects the failures that it is meant to detect."""

import pytest

from tests.interop.history_checks import (
    UNKNOWN_QUEUE,
    History,
    conversation_problems,
    problems,
    transaction_problems,
)


def history(*lines: dict[str, object]) -> History:
    recorded = History()
    for second, line in enumerate(lines):
        recorded.take(line, float(second))
    return recorded


def acked(key: str, queue: int = 0, offset: int = 0, broker: str = "a") -> dict[str, object]:
    return {"event": "acked", "key": key, "broker": broker, "queue": queue, "offset": offset}


def received(key: str, queue: int = 0, offset: int = 0, half: int = 0) -> dict[str, object]:
    return {"event": "received", "key": key, "queue": queue, "offset": offset, "half": half}


FAILED: dict[str, object] = {"event": "failed", "key": "f", "error": "no leader"}


@pytest.mark.parametrize(
    "lines, problem",
    [
        ([acked("a")], "1 acknowledged and lost: a"),
        ([acked("a", 0, 1), received("a", 0, 2)], "1 acknowledged and lost: a"),
        ([acked("a", UNKNOWN_QUEUE, 1), received("a", 0, 2)], "1 acknowledged and lost: a"),
        ([acked("a"), acked("b"), received("a"), received("b")], "one place, several messages"),
        ([acked("a"), received("a"), received("a", 1, 0)], "1 stored twice: a"),
        ([received("a")], "only 0 of 1 sends were acknowledged"),
        ([acked("a"), received("a"), FAILED], "1 sends failed: no leader"),
        ([acked("a"), received("a"), {"event": "error", "error": "other body"}], "other body"),
        ([acked("a"), received("a"), {"event": "surprise"}], "not understood"),
    ],
)
def test_a_delivery_problem_is_detected(lines: list[dict[str, object]], problem: str) -> None:
    (found,) = problems(history(*lines), wanted=1, failures_allowed=False)

    assert found.startswith(problem)


def test_two_broker_groups_may_each_store_a_message_that_was_sent_to_both() -> None:
    both = [received("a"), received("a", 1, 0), received("b")]
    recorded = history(acked("a"), acked("b", broker="b"), *both)

    assert [] == problems(recorded, wanted=2, failures_allowed=True)


def test_the_number_of_groups_limits_copies_if_the_client_does_not_name_the_group() -> None:
    recorded = history(acked("a", broker=""), received("a"), received("a", 1, 0))
    with_one_group = recorded.repeated
    recorded.groups = 3

    assert (["a"], []) == (with_one_group, recorded.repeated)


def test_exactly_the_subscribed_messages_must_arrive() -> None:
    recorded = history(acked("a", 0, 1), acked("b", 0, 2), received("a", 0, 1))
    recorded.chosen = "a".__eq__
    good = problems(recorded, wanted=2, failures_allowed=False)
    recorded.take(received("b", 0, 2), 4.0)

    assert [] == good
    assert ["1 received and not asked for: b"] == problems(
        recorded, wanted=2, failures_allowed=False
    )


REPLIED: dict[str, object] = {"event": "replied", "key": "a"}


@pytest.mark.parametrize(
    "lines, problem",
    [
        ([received("a")], "only 0 of 1 requests were replied to"),
        ([received("a"), REPLIED, FAILED], "1 requests failed: no leader"),
        ([REPLIED], "1 replies to requests no replier got: a"),
        ([received("a"), REPLIED, {"event": "error", "error": "other body"}], "other body"),
    ],
)
def test_a_request_reply_problem_is_detected(lines: list[dict[str, object]], problem: str) -> None:
    (found,) = conversation_problems(history(*lines), wanted=1, failures_allowed=False)

    assert found.startswith(problem)


def test_requests_may_fail_during_a_failover_and_get_a_reply_later() -> None:
    recorded = history(received("a"), FAILED, REPLIED, received("more"))

    assert [] == conversation_problems(recorded, wanted=1, failures_allowed=True)


def test_a_message_stored_twice_is_not_a_loss() -> None:
    """Without an id, a retry after a lost response stores the message again.

    The acknowledged position must be among the received positions.
    """
    recorded = history(acked("a", 0, 7), received("a", 0, 5), received("a", 0, 7))
    recorded.deduplicated = False

    assert [] == problems(recorded, wanted=1, failures_allowed=False)


def test_a_failover_may_store_only_the_interrupted_send_twice() -> None:
    lines = [acked("a"), received("a"), received("a", 1, 0)]
    assert [] == problems(history(*lines), wanted=1, failures_allowed=True)

    lines += [received("b", 2, 0), received("b", 3, 0)]
    assert ["2 stored twice: a, b"] == problems(history(*lines), wanted=1, failures_allowed=True)


def test_positions_on_different_brokers_are_distinct() -> None:
    recorded = history(acked("a"), acked("b", broker="b"), received("a"), received("b"))

    assert [] == problems(recorded, wanted=2, failures_allowed=False)
    assert 2 == recorded.brokers


def test_failed_sends_are_allowed_during_a_failover() -> None:
    recorded = history(acked("a"), FAILED, received("a"))

    assert [] == problems(recorded, wanted=1, failures_allowed=True)


def test_the_longest_pause_is_measured_between_two_acknowledgements() -> None:
    recorded = history(acked("a"), received("a"), received("a"), acked("b"), acked("c"))

    assert 3.0 == recorded.longest_pause_s


def prepared(number: int) -> dict[str, object]:
    return {"event": "prepared", "key": f"k{number}", "number": number}


CHECKED: dict[str, object] = {"event": "checked", "key": "k2"}


@pytest.mark.parametrize(
    "lines, problem",
    [
        ([prepared(0)], "1 committed and lost: k0"),
        ([prepared(2), received("k2")], "1 never checked: k2"),
        ([prepared(1), received("k1")], "1 rolled back and consumed: k1"),
        (
            [prepared(0), received("k0", 0, 0, half=9), received("k0", 0, 1, half=9)],
            "1 stored twice: k0",
        ),
        ([prepared(1), FAILED], "1 sends failed: no leader"),
        ([], "only 0 of 1 sends were acknowledged"),
        ([prepared(1), {"event": "error", "error": "other body"}], "other body"),
    ],
)
def test_a_transaction_problem_is_detected(lines: list[dict[str, object]], problem: str) -> None:
    (found,) = transaction_problems(history(*lines), wanted=1, failures_allowed=False)

    assert found.startswith(problem)


def test_transactions_with_the_expected_outcomes_have_no_problems() -> None:
    recorded = history(
        *(prepared(number) for number in range(4)),
        *(received(f"k{number}", 0, number) for number in (0, 2)),
        CHECKED,
        {"event": "checked", "key": "k3"},
        received("k0"),
        received("k2", 0, 2, half=9),
        received("k2", 0, 4, half=8),
    )

    assert [] == transaction_problems(recorded, wanted=4, failures_allowed=False)


def test_equal_offsets_in_unreported_queues_are_distinct_positions() -> None:
    recorded = history(
        *(acked("a", UNKNOWN_QUEUE, 0), acked("b", UNKNOWN_QUEUE, 0)),
        *(received("a", 3, 0), received("b", 1, 0)),
    )

    assert [] == problems(recorded, wanted=2, failures_allowed=False)
