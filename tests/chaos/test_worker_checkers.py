"""Tests that the checks of the `workers` scenario accept correct journals and find each fault."""

from chaos.checkers.workers import (
    DeadLetter,
    Step,
    abandoned,
    misjudged,
    overtaken,
    repeated,
    unhandled,
)


def journal(text: str, handler: str = "h", pid: int = 1) -> list[Step]:
    """Build a journal in which `+value` is a start and `=value` is a finish."""
    return [
        Step(handler=handler, pid=pid, value=word[1:], is_finish=word[0] == "=")
        for word in text.split()
    ]


def test_a_message_that_was_started_but_never_finished_is_unhandled():
    steps = journal("+a-1 =a-1 +a-2") + journal("+a-2 =a-2", handler="other")

    assert ["unhandled: a-2 was acknowledged, but h never finished it"] == unhandled(
        steps, "h", {"a-1", "a-2"}
    )


def test_repeats_other_keys_and_unacknowledged_sends_do_not_break_the_order():
    steps = journal("+a-1 +b-1 =a-1 +a-3 +a-1 =a-1 +a-3 =a-3 +a-2 =a-2 =b-1")

    assert [] == overtaken(steps, "h", {"a-1", "a-3", "b-1"})


def test_a_message_that_starts_while_its_predecessor_is_in_progress_overtakes_it():
    assert ["overtaken: h started a-2 before finishing a-1"] == overtaken(
        journal("+a-1 +a-2 =a-1 =a-2"), "h", {"a-1", "a-2"}
    )


def test_only_a_killed_process_may_abandon_a_message():
    steps = journal("+a-1 =a-1 +a-2", pid=1) + journal("+a-3", pid=2)

    assert ["abandoned: process 1 received SIGTERM, and h did not finish a-2"] == abandoned(
        steps, {1}
    )


def test_a_message_that_a_handler_starts_twice_is_repeated():
    steps = journal("+a-1 +a-2 +a-1 =a-1 =a-1 =a-2") + journal("+a-2 =a-2", handler="other")

    assert ["repeated: h started a-1 2 times"] == repeated(steps, "h")


def test_only_poison_becomes_a_dead_letter_and_it_has_the_right_reason():
    poison = {("h", value): "died" for value in ("right", "twice", "wrong", "missing")}
    reasons = [("right", "it died"), ("twice", "died"), ("twice", "died"), ("wrong", ""), ("a", "")]
    letters = [DeadLetter(handler="h", value=value, reason=reason) for value, reason in reasons]

    assert [
        "misjudged: wrong became a dead letter of h with the reason '' (expected 'died')",
        "misjudged: a became a dead letter of h although it is good",
        "misjudged: missing never became a dead letter of h",
    ] == misjudged(letters, poison)
