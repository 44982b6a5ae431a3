"""Tests that waking thousands of long polls with one event does not block the event loop."""

from typing import Any

import trio
import trio.testing

from dledger_py.broker.consume.long_polls import RESUME_BATCH_MAX, HeldPull, LongPolls

COUNT = 10 * RESUME_BATCH_MAX


def hold(polls: LongPolls, ran: list[int], count: int = COUNT, **more: Any) -> list[HeldPull]:
    def held(number: int) -> HeldPull:
        defaults: dict[str, Any] = {
            "topic": "T",
            "queue_id": 0,
            "deadline_ms": 100,
            "tag_codes": None,
        }
        return HeldPull(**defaults | more, owner=number, resume=lambda: ran.append(number))

    pulls = [held(number) for number in range(count)]
    for pull in pulls:
        polls.hold(pull)
    return pulls


def ends() -> dict[str, Any]:
    return {
        "message": lambda polls: polls.wake("T", 0, [0]),
        "topic": lambda polls: polls.wake_topics(["T"]),
        "role": lambda polls: polls.wake_all(),
        "time": lambda polls: polls.expire(100),
    }


async def test_many_pulls_woken_together_run_a_few_at_a_time_and_in_order() -> None:
    for name, end in ends().items():
        polls = LongPolls()
        ran: list[int] = []
        flushed: list[int] = []
        hold(polls, ran)
        end(polls)
        assert len(ran) == RESUME_BATCH_MAX, name
        async with trio.open_nursery() as nursery:
            nursery.start_soon(polls.run, lambda ran=ran, flushed=flushed: flushed.append(len(ran)))
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()

        assert ran == [*range(COUNT)]
        assert flushed == [*range(2 * RESUME_BATCH_MAX, COUNT + 1, RESUME_BATCH_MAX)]
        assert (polls.held_count, polls.woken_count + polls.expired_count) == (0, COUNT)
        assert (polls.expired_count > 0) == (name == "time")


def test_a_stopping_member_responds_to_all_long_polls_immediately() -> None:
    polls, ran = LongPolls(), list[int]()
    hold(polls, ran)
    polls.wake("T", 0, [0])
    hold(polls, ran, has_match=lambda: False)
    polls.end_all()

    assert len(ran) == 2 * COUNT


def test_a_postponed_pull_is_dropped_with_its_connection() -> None:
    polls, ran = LongPolls(), list[int]()
    pulls = hold(polls, ran)
    polls.wake("T", 0, [0])
    polls.drop(COUNT - 1)
    polls.release(pulls[COUNT - 2])
    polls.end_all()

    assert ran == [*range(COUNT - 2)]


def test_a_postponed_pull_waits_again_if_its_message_was_taken() -> None:
    """Other pulls took the message first, so the next message goes to those still waiting."""
    polls, ran = LongPolls(), list[int]()
    available = [True]
    hold(polls, ran, has_match=lambda: available[0])
    polls.wake("T", 0, [0])
    available[0] = False
    polls.run_postponed()
    assert polls.busy
    assert len(ran) == RESUME_BATCH_MAX

    available[0] = True
    polls.wake("T", 0, [0])
    polls.end_all()
    assert len(ran) == COUNT


def test_a_message_with_another_tag_does_not_postpone_a_pull() -> None:
    polls, ran = LongPolls(), list[int]()
    hold(polls, ran, tag_codes=frozenset([7]))
    polls.wake("T", 0, [8])
    assert not ran
    polls.wake("T", 0, [7])
    polls.end_all()
    assert len(ran) == COUNT
