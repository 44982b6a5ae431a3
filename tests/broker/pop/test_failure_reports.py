"""Tests that the broker follows a reported failure with a retry or a dead letter."""

import pytest
from attrs import evolve

from dledger_py.broker.registration.registrar import Registrar
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.pop import ReportFailure
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from tests.broker.pop.pop_harness import GROUP, INVISIBLE_MS, PopHarness

DEAD_LETTERS = f"%DLQ%{GROUP}"


@pytest.fixture
def harness(tmp_path) -> PopHarness:
    """Return a broker with one message, for a group that allows two attempts."""
    harness = PopHarness(tmp_path).populate()
    harness.ask(CreateGroup(), encode_body(GroupConfig(group_name=GROUP, retry_max_times=1)))
    harness.send(b"job")
    return harness


def failure(handle, attempt, attempts_max, **fields):
    return ReportFailure(
        consumer_group=GROUP,
        topic=handle.real_topic(GROUP, "orders"),
        queue_id=handle.queue_id,
        extra_info=handle.encode(),
        offset=handle.offset,
        attempt=attempt,
        attempts_max=attempts_max,
        delay_ms=0,
        **fields,
    )


def fail(harness, *arguments, **fields):
    response = harness.ask(failure(*arguments, **fields))
    harness.advance(1)
    return response


def test_the_first_dead_letter_is_confirmed_only_when_its_topic_has_a_route(harness, monkeypatch):
    (handle,), registered = harness.pop().handles, []
    monkeypatch.setattr(Registrar, "when_registered", lambda _self, call: registered.append(call))

    assert fail(harness, handle, 1, 1) is None
    for callback in registered:
        callback()

    assert "true" == harness.client.answers[-1].fields["isDeadLetter"]


def test_dead_letters_share_a_replication_round(harness) -> None:
    harness.send(*[b"job"] * 3)
    first, *others = harness.pop().handles
    fail(harness, first, 1, 1)  # This creates the topic.
    for handle in others:
        harness.put(failure(handle, 1, 1))
    harness.context.end_iteration()
    harness.ledger.complete()

    assert [3] == harness.ledger.round_sizes
    assert 4 == harness.queues.next_offset(DEAD_LETTERS, 0)


@pytest.mark.parametrize(
    ("order", "limit", "attempts"),
    [(False, None, 2), (False, 0, 1), (False, 1, 1), (False, 4, 4), (True, 0, 1), (True, 4, 4)],
)
def test_the_consumers_limit_applies_or_else_the_groups(harness, order, limit, attempts) -> None:
    for attempt in range(1, attempts + 1):
        (handle,) = harness.pop(order=order).handles
        response = fail(harness, handle, attempt, limit, reason="why", traceback="where")
        assert str(attempt == attempts).lower() == response.fields["isDeadLetter"]
    assert ResponseCode.NO_MESSAGE == fail(harness, handle, attempts, limit).code
    harness.advance(INVISIBLE_MS)

    (letter,) = harness.pop(topic=DEAD_LETTERS).records
    assert attempts == letter.reconsume_times
    assert "why" == letter.property(props.DEAD_LETTER_REASON)
    assert "where" == letter.property(props.DEAD_LETTER_TRACEBACK)
    assert not harness.pop(order=order).bodies


def test_the_last_failure_of_a_keyed_message_is_accepted_after_a_renewal(harness) -> None:
    harness.send(b"second")
    *_, handle = harness.pop(order=True, by_message_group=True).handles
    renewed = evolve(handle, first_offset=handle.offset)  # As clients do after a renewal.

    assert handle != renewed
    assert "true" == fail(harness, renewed, 1, 1).fields["isDeadLetter"]
    assert [b"second"] == harness.pop(topic=DEAD_LETTERS).bodies


def test_a_higher_limit_also_applies_to_attempts_whose_leases_expire(harness) -> None:
    fail(harness, harness.pop().handles[0], 1, 4)
    for earlier_attempts in (1, 2, 3):
        assert [earlier_attempts] == harness.pop().times
        harness.advance(INVISIBLE_MS)

    assert [4] == harness.pop(topic=DEAD_LETTERS).times


@pytest.mark.parametrize(("attempt", "is_dead"), [(1, False), (3, True)])
def test_the_copy_agrees_with_the_response_whatever_its_record_counts(harness, attempt, is_dead):
    earlier_attempts = 0 if is_dead else 2
    for _ in range(earlier_attempts):
        fail(harness, harness.pop().handles[0], 1, 3)

    response = fail(harness, harness.pop().handles[0], attempt, 3)

    assert str(is_dead).lower() == response.fields["isDeadLetter"]
    assert is_dead == (DEAD_LETTERS in harness.machine.topics)
    assert ([] if is_dead else [b"job"]) == harness.pop().bodies
