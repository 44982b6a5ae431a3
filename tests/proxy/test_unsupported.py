"""The proxy serves old clients, and rejects clients that need an unsupported feature."""

from types import SimpleNamespace

import pytest
import trio
from structlog.testing import capture_logs

from dledger_py.grpc.calls import GrpcError
from dledger_py.proxy import sessions
from dledger_py.proxy.consume.long_polls import polling_deadline
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import ProxyError
from tests.proxy.consumers import GROUP, TOPIC, receive, receiving, seen, send
from tests.proxy.harness import message, subscribing


async def test_routes_list_only_message_types_that_every_client_knows(site):
    all_four = [pb.NORMAL, pb.FIFO, pb.DELAY, pb.TRANSACTION]
    for message_type, listed in ((None, all_four), ("FIFO", [pb.FIFO]), ("UNSPECIFIED", [])):
        await site.create_topic(f"of-{message_type}", message_type=message_type)
        queues = (await site.client().route(f"of-{message_type}")).message_queues
        assert [listed] * len(site.sites) == [queue.accept_message_types for queue in queues]


@pytest.mark.parametrize(
    ("deadline_s", "request_timeout_s", "wait_s"),
    [(15, 10, 10), (8, None, 6.5), (3, 10, 1.5), (63, 3, 20), (float("inf"), 3, 20), (5, 0, 4.5)],
)
async def test_a_receive_without_a_polling_time_leaves_half_the_request_timeout(
    mock_clock, deadline_s, request_timeout_s, wait_s
):
    now, session = trio.current_time(), None
    caller = SimpleNamespace(deadline=now + deadline_s)
    if request_timeout_s is not None:
        settings = pb.Settings(request_timeout={"seconds": request_timeout_s})
        session = sessions.Session(caller, None, settings)

    assert now + wait_s == polling_deadline(caller, receiving(long_polling_timeout=None), session)


async def test_mismatched_and_unknown_consumers_are_rejected_and_receive_nothing(site):
    await site.create_topic()
    await send(site.client(), b"a")
    for client_type, code in (
        (pb.LITE_PUSH_CONSUMER, pb.ILLEGAL_CONSUMER_GROUP),
        (pb.LITE_SIMPLE_CONSUMER, pb.ILLEGAL_CONSUMER_GROUP),
        (99, pb.UNRECOGNIZED_CLIENT_TYPE),
    ):
        starting, reconnected = site.client(f"new-{client_type}"), site.client(f"old-{client_type}")
        settings = subscribing("shop", "orders")
        settings.client_type = client_type
        if code == pb.ILLEGAL_CONSUMER_GROUP:
            with pytest.raises(GrpcError, match="regular group cannot use LITE mode: shop"):
                await starting.stream(rpc.TelemetryCommand(settings=settings), name="Telemetry")
        else:
            (answer,) = (await starting.telemetry(settings)).answers
            assert (code, False) == (answer.status.code, answer.HasField("settings"))
        heartbeat = rpc.HeartbeatRequest(group=GROUP, client_type=client_type)
        assert code == (await reconnected.call(heartbeat)).status.code
        for client in (starting, reconnected):
            # This heartbeat has no client type, so it changes nothing.
            await client.call(rpc.HeartbeatRequest())
            for request in (rpc.QueryAssignmentRequest(group=GROUP, topic=TOPIC), receiving()):
                assert code == (await client.stream(request))[0].status.code

    await starting.telemetry(subscribing("shop", "orders"))
    assert [(b"a", 1)] == seen(await receive(starting))


def test_rejections_are_logged_once_and_a_limited_number_are_remembered(monkeypatch):
    monkeypatch.setattr(sessions, "REJECTED_CLIENTS_MAX", 2)
    table = sessions.Sessions()
    callers = [SimpleNamespace(key=("", name), client_id=name, address="") for name in "abc"]
    with capture_logs() as lines:
        for number in (0, 1, 0, 2):
            with pytest.raises(ProxyError):
                table.admit(callers[number], 99)

    assert ["a", "b", "c"] == [line["client_id"] for line in lines]
    table.check_supported(callers[1])
    with pytest.raises(ProxyError, match="unknown client type 99"):
        table.check_supported(callers[0])


async def test_messages_and_filters_that_need_an_unsupported_feature_are_rejected(site):
    await site.create_topic()
    client = site.client()
    for unsupported, named in (
        (message(properties={"INNER_MULTI_DISPATCH": "%LMQ%a"}), "INNER_MULTI_DISPATCH"),
        (message(message_type=99), "message type 99"),
        (message(body_encoding=3), "body encoding 3"),
    ):
        status = (await client.send(unsupported)).status
        assert (pb.NOT_IMPLEMENTED, True) == (status.code, named in status.message), unsupported
    assert [] == await site.stored()

    refusal, _time = await client.stream(receiving(filter_expression={"type": 3}))
    assert pb.ILLEGAL_FILTER_EXPRESSION == refusal.status.code
