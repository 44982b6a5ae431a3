"""Tests that a worker leaves the tasks that it does not know for another worker."""

import pytest

from dledger_py.client import postponing
from dledger_py.worker import Worker
from dledger_py.worker.outcomes import UnknownTask


@pytest.mark.slow
def test_the_hour_of_a_retry_starts_when_it_first_meets_an_old_worker(rocketmq, rocketmq_worker):
    app, calls = Worker(), []

    @app.handler("Tasks", group="workers", attempts=2, backoff="2h")
    async def run(body: bytes) -> None:
        calls.append(body)
        raise UnknownTask("no such task") if calls[1:] else ConnectionError("the bank is down")

    with rocketmq_worker(app) as worker:
        worker.client.send("Tasks", b"x")
        rocketmq.clock.advance(hours=2, minutes=50)
        assert (True, 0) == (len(calls) > 10, worker.statistics().handlers["run"].dead_lettered)
        rocketmq.clock.advance(minutes=15)
        assert "no such task" == rocketmq.assert_dead_letter("workers").dead_letter_reason


def test_a_flood_returns_slowly_enough_for_the_worker_to_reach_other_tasks():
    spacing = postponing._Spacing()
    delays_s = [spacing.next_s() for _ in range(40_000)]

    assert delays_s[19] < 0.5
    assert 50 < delays_s[2999] < 61
    assert pytest.approx(postponing.SPACING_TOTAL_S_MAX) == delays_s[-1]
