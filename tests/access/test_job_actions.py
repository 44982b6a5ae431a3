"""Tests that actions on jobs need the permissions of each message's original topic."""

import pytest

from dledger_py.broker.formats import UNIT
from dledger_py.broker.state.names import SCHEDULE_TOPIC
from dledger_py.remoting.commands.job_actions import EndWait, MarkResent, PurgeQueue, ResentOffsets
from dledger_py.remoting.commands.job_ids import JobId, JobPlace, unique_id_digest
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.codes import ResponseCode
from tests.access import payroll
from tests.access.payroll import DEAD, RETRY, eve, send


@pytest.fixture
def broker(tmp_path):
    return payroll.guarded_broker(tmp_path)


def cancellation(broker, topic):
    """Return a request to cancel the first message with delay level 3."""
    due_ms = UNIT.unpack(broker.queues.range(SCHEDULE_TOPIC, 2, 0, 1).data)[2]
    job_id = JobId(
        broker="broker-a",
        place=JobPlace.LEVEL,
        queue_id=2,
        offset=0,
        topic=topic,
        due_ms=due_ms,
        digest=unique_id_digest("U1"),
    )
    return EndWait(
        consumer_group="hr", topic=topic, job_id=str(job_id), cancel=True, check_only=True
    )


async def test_a_retry_of_a_denied_topic_is_not_reached_through_the_retry_topic(broker):
    payroll.send_back(broker, send(broker, "Payroll", UNIQ_KEY="U1"), 3)
    request = cancellation(broker, RETRY)

    assert "U1" == (await broker.ask_async(request)).header.message_id
    with pytest.raises(Refused, match="permission"):
        await broker.ask_async(request, by=eve(broker))


async def test_scheduled_messages_need_the_permission_to_recall_them(broker):
    send(broker, "Payroll", UNIQ_KEY="U1", DELAY="3")
    by, purge = eve(broker, denied="Pub"), {"consumer_group": "hr", "topic": "Payroll"}

    with pytest.raises(Refused, match="permission"):
        await broker.ask_async(cancellation(broker, "Payroll"), by=by)
    assert ResponseCode.NO_PERMISSION == broker.ask(PurgeQueue(**purge, scheduled=True), by=by).code
    assert ResponseCode.SUCCESS == broker.ask(PurgeQueue(**purge), by=by).code


async def test_a_dead_letter_of_a_denied_topic_cannot_be_marked_as_resent(broker):
    payroll.send_back(broker, send(broker, "Payroll"), -1)
    request = MarkResent(consumer_group="hr", topic=DEAD, queue_id=0)

    with pytest.raises(Refused, match="permission"):
        await broker.ask_async(request, encode_body(ResentOffsets(offsets=(0,))), by=eve(broker))
