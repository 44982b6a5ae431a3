"""Tests that workers of both kinds renew each lease independently of the others."""

import os
from collections import Counter
from threading import Event

import anyio
import pytest
from kombu import Connection

from dledger_py.client.pop import consumer
from dledger_py.client.pop.handles import PoppedMessage
from dledger_py.integrations.kombu.process_state import _states
from dledger_py.remoting.commands.pop import Outcome
from dledger_py.worker import Worker
from tests.polling import PATIENCE_S, block_until, wait_until


@pytest.fixture
def wait_renewed(monkeypatch):
    """Withhold the response to the first renewal, until another message was renewed twice."""
    renewals, is_over, report = Counter(), Event(), PoppedMessage.report

    async def report_slowly(popped, requester, group, outcome, *arguments, **options):
        if outcome is Outcome.RENEW and id(popped.message) in popped.message._source._in_progress:
            renewals[popped.message.message_id] += 1
            if renewals.total() == 1:
                await wait_until(is_over.is_set)
        return await report(popped, requester, group, outcome, *arguments, **options)

    def wait():
        try:
            block_until(lambda: any(n > 1 for n in list(renewals.values())[1:]))
        finally:
            is_over.set()

    monkeypatch.setattr(PoppedMessage, "report", report_slowly)
    monkeypatch.setattr(consumer, "REPORT_TIMEOUT_S", PATIENCE_S)
    return wait


def test_a_silent_broker_does_not_delay_the_other_renewals_of_kombu(rocketmq, wait_renewed):
    with Connection(f"dledger://{rocketmq.address}?invisible_s=5") as connection:
        queue = connection.SimpleQueue("jobs")
        for body in "ab":
            queue.put(body)
            queue.get(timeout=PATIENCE_S)
        wait_renewed()
        settings = connection.transport.settings
    _states.pop((os.getpid(), settings)).client.close()


def test_a_silent_broker_does_not_delay_the_other_renewals_of_a_worker(
    rocketmq_worker, wait_renewed
):
    app = Worker(invisible_s=5, drain_timeout_s=0)

    @app.handler("Orders", group="billing")
    async def bill(body: bytes):
        await anyio.sleep_forever()

    with rocketmq_worker(app) as worker:
        worker.client.send_batch("Orders", ["a", "b"])
        wait_renewed()
