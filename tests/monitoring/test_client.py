"""Tests for the client's metrics and trace context, against an in-process broker."""

from datetime import timedelta

import pytest
import trio
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry, generate_latest

from dledger_py.client import SendRefused, connect, sync
from dledger_py.client.telemetry.trace_context import with_context
from dledger_py.embedded import open_cluster
from tests.monitoring.scraping import PATIENCE_S, Scraped
from tests.transactional import TRANSACTIONAL


@pytest.fixture
async def address():
    async with open_cluster() as cluster:
        with trio.fail_after(PATIENCE_S):
            yield cluster.address


@pytest.fixture
def spans(monkeypatch) -> InMemorySpanExporter:
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    return exporter


@pytest.mark.parametrize("kind", ["consumer", "pop_consumer"])
async def test_sends_and_deliveries_are_measured_until_the_client_closes(address, kind) -> None:
    registry = CollectorRegistry()
    options = {"metrics": registry, "timeout_s": PATIENCE_S}
    async with connect(address, **options) as sender, connect(address, **options) as mq:
        await sender.send_batch("Orders", [b"12"] * 5)
        with pytest.raises(SendRefused):
            await sender.send("Orders", b"x", timeout_s=0)
        async with getattr(mq, kind)("billing", "Orders", from_="first") as messages:
            (await anext(messages)).ack()
            (await anext(messages)).ack()
            (await anext(messages)).nack(3600)
            (await anext(messages)).release()
            values = Scraped(generate_latest(registry).decode()).values

    assert [1, 1] == values("rocketmq_send_cost_time_count", client_id=sender.client_id)
    assert [5] == values("rocketmq_delivery_latency_count", consumer_group="billing")
    assert [4] == values("rocketmq_await_time_count", topic="Orders")
    assert [2] == values("rocketmq_process_time_count", invocation_status="success")
    assert [1] == values("rocketmq_process_time_count", invocation_status="failure")
    assert [1] == values("rocketmq_process_time_count", invocation_status="released")
    assert [2] == values("rocketmq_consumer_cached_bytes")
    assert b"client_id" not in generate_latest(registry)


async def test_a_span_shows_how_its_block_has_settled_the_message(address, spans) -> None:
    outcomes = ["ack", "release", "nack", "reject"]
    async with connect(address, timeout_s=PATIENCE_S) as mq:
        await mq.send_batch("Orders", [b"x"] * 4)
        async with mq.pop_consumer("billing", "Orders") as messages:
            for outcome in outcomes:
                async with (await anext(messages)).ack_on_success() as message:
                    getattr(message, outcome)()

    finished = spans.get_finished_spans()
    assert outcomes == [span.attributes["dledger.message.outcome"] for span in finished]
    assert [True, True, False, False] == [span.status.is_ok for span in finished]


async def test_a_trace_continues_through_every_kind_of_message(address, spans) -> None:
    async with connect(address, timeout_s=PATIENCE_S, **TRANSACTIONAL) as mq:
        with trace.get_tracer("shop").start_as_current_span("order") as order:
            await mq.send_batch("Orders", [b"x"])
            await mq.send("Orders", b"x", delay=timedelta(milliseconds=1))
            async with mq.transaction("Orders", b"x"):
                pass
        async with mq.consumer("billing", "Orders", from_="first") as messages:
            for number in range(3):
                async with (await anext(messages)).ack_on_success():
                    assert number < 2

    _order, *handled = spans.get_finished_spans()
    assert [order.context.span_id] * 3 == [span.parent.span_id for span in handled]
    assert [True, True, False] == [span.status.is_ok for span in handled]
    assert [None, None, "AssertionError"] == [span.attributes.get("error.type") for span in handled]
    assert {
        "messaging.system": "rocketmq",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.consumer.group.name": "billing",
        "messaging.destination.name": "Orders",
    }.items() <= handled[0].attributes.items()
    assert not trace.get_current_span().get_span_context().is_valid


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
async def test_nested_span_is_linked_with_the_blocking_client_too(address, spans, backend) -> None:
    def work() -> None:
        span = trace.get_tracer("shop").start_as_current_span
        with sync.connect(address, backend=backend, timeout_s=PATIENCE_S) as mq:
            with span("order"):
                mq.send("Orders", b"x")
            with (
                span("job"),
                mq.consumer("billing", "Orders", from_="first") as messages,
                next(iter(messages)).ack_on_success(),
            ):
                pass

    await trio.to_thread.run_sync(work)

    order, handled, job = spans.get_finished_spans()
    assert job.context.span_id == handled.parent.span_id
    assert [order.context.span_id] == [link.context.span_id for link in handled.links]


def test_trace_context_is_added_only_for_a_current_span_and_never_overwritten(spans) -> None:
    assert {"a": "b"} == with_context({"a": "b"})
    with trace.get_tracer("shop").start_as_current_span("order"):
        assert {"traceparent": "own"} == with_context({"traceparent": "own"})
