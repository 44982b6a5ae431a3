"""Tests what a worker reports to Sentry and OpenTelemetry."""

import logging
import subprocess
import sys
from threading import Barrier

import anyio
import pytest
import sentry_sdk
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sentry_sdk.integrations.logging import LoggingIntegration

from dledger_py.client import Message, sync
from dledger_py.worker import Postpone, Reject, Retry, Worker
from tests.polling import PATIENCE_S
from tests.worker.programs import open_programs, send

HANGING_SHOP = """
import threading, time, sentry_sdk
from dledger_py.worker import Worker

class Printer(sentry_sdk.Transport):
    events = []

    def capture_envelope(self, envelope):
        self.events.append(envelope.get_event())

    def flush(self, *arguments, **options):
        while self.events:
            print("event for", self.events.pop()["tags"].get("tenant"), flush=True)

sentry_sdk.init(transport=Printer(), auto_enabling_integrations=False)
app = Worker()

@app.handler("Orders", group="billing", attempts=1, timeout_s=0.05)
def bill(tenant: str):
    sentry_sdk.set_tag("tenant", tenant)
    threading.Event().wait()
"""


@pytest.fixture
def events(monkeypatch):
    """Initialise Sentry without a network, and so that each warning in the log is an event too."""
    events = []

    class Recorder(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            event = envelope.get_event()
            if event and event.get("logger", "dledger_py.worker").startswith("dledger_py.worker"):
                events.append(event)

    # Without the default integrations, Sentry itself removes no duplicates.
    logs = LoggingIntegration(event_level=logging.WARNING)
    client = sentry_sdk.Client(
        transport=Recorder(), default_integrations=False, integrations=[logs]
    )
    monkeypatch.setattr(sentry_sdk.get_global_scope(), "client", client)
    yield events
    client.close()


def errors(events):
    """Return the type of each event's exception, or the logger of an event that has none."""
    return [
        event["exception"]["values"][-1]["type"] if "exception" in event else event["logger"]
        for event in events
    ]


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("kind", ["plain", "async", "batch"])
def test_concurrent_calls_have_their_own_scopes(rocketmq, rocketmq_worker, events, backend, kind):
    app, both_started = Worker(), Barrier(2, timeout=PATIENCE_S)

    def describe(tenant):
        sentry_sdk.set_tag(tenant, "yes")
        sentry_sdk.set_user({"id": tenant})
        sentry_sdk.add_breadcrumb(category="test", message=tenant)
        sentry_sdk.get_current_scope().set_extra(tenant, "yes")

    def plain(tenant: str):
        describe(tenant)
        both_started.wait()
        raise KeyError(tenant)

    async def in_loop(tenant: str):
        describe(tenant)
        await anyio.to_thread.run_sync(both_started.wait)
        raise KeyError(tenant)

    async def batch(tenants: list[str]):
        await in_loop(*tenants)

    function = {"plain": plain, "async": in_loop, "batch": batch}[kind]
    size = 1 if kind == "batch" else None
    app.handler("Orders", group="billing", attempts=1, concurrency=2, batch=size)(function)
    with rocketmq_worker(app, backend=backend) as worker:
        ids = {tenant: worker.client.send("Orders", tenant).message_id for tenant in "abcd"}
        worker.wait_idle()

    assert ["KeyError"] * 4 == errors(events)
    assert 4 == len({event["contexts"]["trace"]["trace_id"] for event in events})
    for event in events:
        tenant = event["exception"]["values"][0]["value"].strip("'")
        assert {
            tenant: "yes",
            "dledger.handler": function.__name__,
            "dledger.topic": "Orders",
            "dledger.consumer_group": "billing",
            "dledger.message_id": ids[tenant],
            "dledger.attempt": "1",
        } == event["tags"]
        assert ({"id": tenant}, {tenant: "yes"}) == (event["user"], event["extra"])
        assert [tenant] == [crumb["message"] for crumb in event["breadcrumbs"]["values"]]
        assert function.__name__ == event["transaction"]


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        (["raise", "raise"], [("KeyError", "1"), ("KeyError", "2")]),
        (["hang", "succeed"], [("TimeLimitExceeded", "1")]),
        (["Postpone", "Retry", "succeed"], []),
        (["Retry", "Retry"], [("Retry", "2")]),
        (["Reject"], [("Reject", "1")]),
        (["nack", "reject"], [("Reject", "2")]),
    ],
    ids=lambda value: "-".join(step for step in value if isinstance(step, str)),
)
def test_each_failure_is_one_event(rocketmq, rocketmq_worker, events, steps, expected):
    app, steps = Worker(), steps.copy()
    limit_s = 0.05 if "hang" in steps else None
    raised = {"raise": KeyError, "Retry": Retry, "Reject": Reject}

    @app.handler("Orders", group="billing", attempts=2, backoff=10, timeout_s=limit_s)
    async def bill(message: Message):
        sentry_sdk.set_tag("tenant", "acme")
        match step := steps.pop(0):
            case "hang":
                await anyio.sleep_forever()
            case "nack" | "reject":
                getattr(message, step)()
            case "Postpone":
                raise Postpone(after=10)
            case _ if step in raised:
                raise raised[step]

    with rocketmq_worker(app) as worker:
        worker.client.send("Orders", "o-1")
        rocketmq.clock.advance(minutes=1)

    assert ([], [name for name, _ in expected]) == (steps, errors(events))
    tags = [(event["tags"]["tenant"], event["tags"]["dledger.attempt"]) for event in events]
    assert [("acme", attempt) for _, attempt in expected] == tags


def test_a_failed_batch_and_an_invalid_body_are_one_event_each(rocketmq, rocketmq_worker, events):
    app = Worker()

    @app.handler("Orders", group="billing", attempts=1, batch=3, batch_wait_s=1)
    def bill(orders: list[int]):
        raise KeyError

    rocketmq.create_topic("Orders", queues=1)
    with sync.connect(rocketmq.address) as mq:
        ids = [mq.send("Orders", body).message_id for body in ("x", "1", "2")]
    with rocketmq_worker(app) as worker:
        worker.wait_idle()

    assert ["Reject", "KeyError"] == errors(events)
    assert ids[:2] == [event["tags"]["dledger.message_id"] for event in events]
    assert {"size": 2, "message_ids": ids[1:]} == events[1]["contexts"]["dledger.batch"]


@pytest.mark.e2e
def test_a_process_sends_the_event_of_a_time_out_before_it_is_replaced(rocketmq, tmp_path):
    with open_programs(rocketmq, tmp_path) as start:
        (tmp_path / "shop.py").write_text(HANGING_SHOP)
        send(rocketmq, b"acme")
        program = start()
        program.expect("becomes a dead letter")
        program.process.terminate()
        program.wait()

    assert ["event for acme"] == [
        line for line in program.output.split("\n") if "event for" in line
    ]


@pytest.mark.e2e
def test_a_worker_does_not_import_sentry():
    code = (
        "import sys; from dledger_py.worker import tracking; tracking.new_scope(None, ()); "
        "tracking.flush_events(); sys.exit('sentry_sdk' in sys.modules)"
    )
    assert 0 == subprocess.run([sys.executable, "-c", code], check=False).returncode


def test_a_postponement_does_not_mark_its_span_as_failed(rocketmq, rocketmq_worker, monkeypatch):
    spans, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(spans))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    app, raised = Worker(), [Postpone(after=10), Reject()]

    @app.handler("Orders", group="billing")
    async def bill(order: str):
        raise raised.pop(0)

    with rocketmq_worker(app) as worker:
        worker.client.send("Orders", "o-1")
        rocketmq.clock.advance(minutes=1)

    assert [True, False] == [span.status.is_ok for span in spans.get_finished_spans()]
