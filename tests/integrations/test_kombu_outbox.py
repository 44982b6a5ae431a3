"""Tests the outbox from which a Celery worker sends its reports."""

from queue import SimpleQueue
from unittest.mock import Mock

import pytest

from dledger_py.client import ClientError
from dledger_py.integrations.kombu import outbox

WAIT_S = 60


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (None, [b"cd", b"e"]),
        (ClientError("outage", retryable=True), [b"a", b"cd", b"e"]),
        (ClientError("denied"), [b"cd", b"e"]),
        (ValueError("too large"), [b"cd", b"e"]),
    ],
)
def test_the_newest_messages_follow_a_slow_send_in_batches(monkeypatch, caplog, error, expected):
    monkeypatch.setattr(outbox, "WAITING_BYTES_MAX", 3)
    monkeypatch.setattr(outbox, "BATCH_BYTES_MAX", 2)
    monkeypatch.setattr(outbox, "RETRY_PAUSE_S", 0)
    batches, outcomes = SimpleQueue(), SimpleQueue()

    def send_batch(_topic, batch, queue):
        batches.put(b"".join(message.body for message in batch))
        if outcome := outcomes.get(timeout=WAIT_S):
            raise outcome

    events = outbox.Outbox(Mock(send_batch=send_batch), "events")
    events.add("task", b"a")
    assert b"a" == batches.get(timeout=WAIT_S)
    for body in (b"b", b"c", b"d", b"e"):
        events.add("task", body)
    for outcome in (error, None, None, None):
        outcomes.put(outcome)

    assert expected == [batches.get(timeout=WAIT_S) for _ in expected]
    events.flush(WAIT_S)
    assert 1 == caplog.text.count("discarding the oldest")
    assert bool(error) == ("cannot send" in caplog.text)
