"""Tests of message tracing. They read the traces as RocketMQ's tools do."""

import io
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import pytest

from dledger_py.admin.messages.traces import Trace, trace_of
from dledger_py.client import Client, Outgoing, SendRefused, connect
from dledger_py.client.consume import assignment
from dledger_py.client.telemetry import message_trace
from dledger_py.client.telemetry.message_trace import TOPIC
from dledger_py.remoting.wire.frame import encode_response
from dledger_py.remoting.wire.message import decode_record
from dledger_py.remoting.wire.properties import decode
from tests.client.fake_broker import SEND, Cluster, running_cluster
from tests.client.fake_servers import on_both_loops
from tests.transactional import undecided


@pytest.fixture(autouse=True)
def _fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(assignment, "REBALANCE_RETRY_S", 0.01)


@asynccontextmanager
async def traced(**options: Any) -> AsyncIterator[tuple[Cluster, Client]]:
    async with running_cluster() as cluster:
        cluster.names.route(TOPIC, cluster.broker)
        async with connect(
            cluster.names.address, producer_group="shop", check=undecided, trace=True, **options
        ) as mq:
            yield cluster, mq


def trace_by_key(cluster: Cluster, message_id: str) -> Trace:
    """Return the trace of a message, found by key as RocketMQ's tools find it."""
    records = [decode_record(stored) for stored in cluster.store.queues.get((TOPIC, 0), [])]
    bodies = [
        record.body for record in records if message_id in decode(record.properties)["KEYS"].split()
    ]
    return trace_of(message_id, bodies)


@on_both_loops
async def test_a_message_is_traced_from_send_to_consumption() -> None:
    async with traced() as (cluster, mq):
        receipt = await mq.send("t", b"body", tag="paid", keys=["o-1"])
        async with mq.consumer("g", "t", from_="first") as messages:
            (await anext(messages)).ack()
        await mq._tracer.flush()  # type: ignore[union-attr]
        found = trace_by_key(cluster, receipt.message_id)

    assert found.unreadable == 0
    (sent,) = found.sent
    assert (sent.topic, sent.group, sent.tags, sent.keys) == ("t", "shop", "paid", "o-1")
    assert (sent.body_bytes, sent.kind, sent.success) == (4, "normal", True)
    assert sent.offset_message_id == receipt.offset_message_id
    assert sent.broker_address == "127.0.0.1:10911"
    (consumed,) = found.consumed
    assert (consumed.group, consumed.outcome, consumed.retry_times) == ("g", "success", 0)
    assert trace_by_key(cluster, "o-1").unreadable == 0


@on_both_loops
async def test_a_failed_send_is_traced_as_failed() -> None:
    async with traced() as (cluster, mq):
        receipt = await mq.send("t", b"body")
        async with (
            mq.consumer("g", "t", from_="first") as messages,
            (await anext(messages)).ack_on_success(),
        ):
            raise ValueError("no")
        cluster.broker.handlers[SEND] = lambda peer, frame: encode_response(frame, 13, remark="no")
        with pytest.raises(SendRefused) as refused:
            await mq.send("t", b"body")
        cluster.broker.handlers[SEND] = cluster.broker.store_one
        await mq._tracer.flush()  # type: ignore[union-attr]

        assert [
            consumed.outcome for consumed in trace_by_key(cluster, receipt.message_id).consumed
        ] == ["failed"]
        (sent,) = trace_by_key(cluster, refused.value.unique_id).sent
        assert (sent.success, sent.broker_address) == (False, "")


@on_both_loops
async def test_message_types_batches_transactions_and_recalls_are_traced() -> None:
    async with traced() as (cluster, mq):
        cluster.broker.handlers[37] = lambda peer, frame: encode_response(frame, 0)
        cluster.broker.handlers[370] = lambda peer, frame: encode_response(frame, 0)
        ordered = await mq.send("t", b"x", group="o-1")
        delayed = await mq.send("t", b"x", delay=timedelta(seconds=9))
        batch = await mq.send_batch("t", [b"12", Outgoing(body=b"123", keys="k")])
        async with mq.transaction("t", b"x") as transaction:
            pass
    records = [decode_record(stored) for stored in cluster.store.queues[TOPIC, 0]]
    assert [decode(record.properties).get("TAGS") for record in records] == [None]

    def trace_for(message_id: str) -> Trace:
        return trace_by_key(cluster, message_id)

    assert [trace_for(receipt.message_id).sent[0].kind for receipt in (ordered, delayed)] == [
        "order",
        "delay",
    ]
    assert [trace_for(receipt.message_id).sent[0].body_bytes for receipt in batch] == [2, 3]
    assert [trace_for(receipt.message_id).sent[0].offset_message_id for receipt in batch] == [
        receipt.offset_message_id for receipt in batch
    ]
    assert trace_for("k").unreadable == 0
    half = trace_for(transaction.message_id)
    assert half.sent[0].kind == "half"
    assert [(transaction.state, transaction.after_check) for transaction in half.transactions] == [
        ("COMMIT_MESSAGE", False)
    ]


@on_both_loops
async def test_many_trace_records_are_split_across_messages() -> None:
    async with traced() as (cluster, mq):
        receipts = await mq.send_batch(
            "t", [Outgoing(body=b"x", keys=(f"{number}" * 90,)) for number in range(250)]
        )
    assert all(len(trace_by_key(cluster, receipt.message_id).sent) == 1 for receipt in receipts)
    keys = [
        len(decode(decode_record(stored).properties)["KEYS"])
        for stored in cluster.store.queues[TOPIC, 0]
    ]
    assert len(keys) > 2
    assert max(keys) <= message_trace.KEYS_CHARACTERS


@on_both_loops
async def test_a_failure_to_send_a_trace_is_logged_once_and_is_harmless() -> None:
    text = io.StringIO()
    handler = logging.StreamHandler(text)
    logging.getLogger("dledger_py.client").addHandler(handler)
    try:
        async with traced() as (cluster, mq):

            def refuse(peer: Any, frame: Any) -> bytes:
                if frame.fields["b"] == TOPIC:
                    return encode_response(frame, 16, remark="no permission")
                return cluster.broker.store_one(peer, frame)

            cluster.broker.handlers[SEND] = refuse
            for _ in range(3):
                await mq.send("t", b"x")
                await mq._tracer.flush()  # type: ignore[union-attr]
    finally:
        logging.getLogger("dledger_py.client").removeHandler(handler)

    assert text.getvalue().count("message trace records were lost") == 1
    assert len(cluster.store.queues["t", 0]) == 3


@on_both_loops
async def test_tracing_is_off_by_default() -> None:
    async with (
        running_cluster() as cluster,
        connect(cluster.names.address) as mq,
        mq.consumer("g", "t", from_="first") as messages,
    ):
        await mq.send("t", b"x")
        await cluster.broker.wake()
        (await anext(messages)).ack()
    assert {frame.fields["b"] for frame in cluster.broker.requests_of(SEND)} == {"t"}
