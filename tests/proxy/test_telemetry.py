"""Tests for client settings, sessions, and admin requests to gRPC consumers."""

import json

import pytest
import trio

from dledger_py.access.settings import AccessSettings
from dledger_py.admin.definitions.retry_policies import parse_policy
from dledger_py.client.errors import ResponseError
from dledger_py.grpc.calls import GrpcError, GrpcStatus
from dledger_py.proxy.client_settings import retry_policy
from dledger_py.proxy.consume.receipts import checked_invisible_ms
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.service import open_service
from dledger_py.proxy.statuses import OK, Transient
from dledger_py.remoting.commands.groups import GroupConfig
from dledger_py.remoting.commands.operations import GetBrokerRuntime, GetConsumerConnections
from dledger_py.remoting.commands.relays import ConsumeDirectly, GetConsumerRunningInfo
from tests.proxy.harness import Client, message, publishing, subscribing


async def settings_for(client, settings):
    (answer,) = await client.stream(rpc.TelemetryCommand(settings=settings), name="Telemetry")
    return answer.settings if answer.status == OK else answer.status.code


async def test_settings_are_checked_and_completed(site, monkeypatch):
    monkeypatch.setattr("dledger_py.proxy.sessions.SESSIONS_BYTES_MAX", 10_000)
    client = site.client()
    got = await settings_for(client, publishing())
    assert (4 << 20, 3) == (got.publishing.max_body_size, got.backoff_policy.max_attempts)
    policy = (await settings_for(client, subscribing("shop", "orders"))).backoff_policy
    assert (17, 10) == (policy.max_attempts, policy.customized_backoff.next[0].seconds)
    of_node = subscribing("shop")
    of_node.user_agent.language = pb.NODE_JS
    policy = (await settings_for(client, of_node)).backoff_policy
    assert (17, 7200) == (policy.max_attempts, policy.exponential_backoff.max.seconds)
    await site.create_group(
        "fifo", consume_message_orderly=True, group_retry_policy={"type": "EXPONENTIAL"}
    )
    got = await settings_for(client, subscribing("fifo"))
    assert (True, 20) == (got.subscription.fifo, got.subscription.long_polling_timeout.seconds)
    assert 5 == got.backoff_policy.exponential_backoff.initial.seconds
    assert pb.TOO_MANY_REQUESTS == await settings_for(client, publishing(*"t" * 100))
    for illegal in (pb.Settings(), publishing("a b"), subscribing(""), publishing(*"t" * 1001)):
        with pytest.raises(GrpcError) as raised:
            await settings_for(client, illegal)
        assert GrpcStatus.INVALID_ARGUMENT == raised.value.status


def test_a_consumer_is_told_the_retry_delays_that_the_operator_wrote():
    policy = retry_policy(GroupConfig(group_name="g", group_retry_policy=parse_policy("3s, 20s")))
    assert [3, 20] == [delay.seconds for delay in policy.customized_backoff.next]


@pytest.mark.parametrize("text", ["1s, 30d", "13h to 30d"])
def test_a_consumer_is_not_told_a_stored_retry_delay_that_the_proxy_would_refuse(text):
    policy = retry_policy(GroupConfig(group_name="g", group_retry_policy=parse_policy(text)))
    exponential = policy.exponential_backoff
    delays = (*policy.customized_backoff.next, exponential.initial, exponential.max)
    assert 12 * 3_600_000 == max(checked_invisible_ms(delay, min_ms=0) for delay in delays)


async def test_only_ordered_go_consumers_are_offered_batches_of_one(site):
    await site.create_topic(message_type="LITE")
    await site.create_group("fifo", consume_message_orderly=True)
    await site.create_group("lite", attributes={"+lite.bind.topic": "orders"})

    async def batch_size(group, language, client_type=pb.PUSH_CONSUMER):
        settings = subscribing(group)
        settings.user_agent.language, settings.client_type = language, client_type
        return (await settings_for(site.client(), settings)).subscription.receive_batch_size

    assert 1 == await batch_size("fifo", pb.GOLANG)
    assert 1 == await batch_size("lite", pb.GOLANG, pb.LITE_PUSH_CONSUMER)
    assert 32 == await batch_size("fifo", pb.JAVA) == await batch_size("shop", pb.GOLANG)


async def test_a_stream_stays_open_if_settings_are_repeated_during_an_outage(site, monkeypatch):
    stream = await site.client().telemetry(publishing())
    outcomes = [Transient("no broker responded"), 1000]

    async def body_bytes_max():
        if isinstance(outcome := outcomes.pop(0), Transient):
            raise outcome
        return outcome

    monkeypatch.setattr(site.service.proxy.metadata, "body_bytes_max", body_bytes_max)
    for _ in range(2):
        stream.write(rpc.TelemetryCommand(settings=publishing()))

    assert 1000 == (await stream.read()).settings.publishing.max_body_size


async def test_first_settings_response_to_the_nodejs_client_is_delayed(site):
    client = site.client()
    await settings_for(client, publishing())
    client.metadata["x-mq-language"] = "HTTP"
    started = trio.current_time()
    await settings_for(client, publishing())
    assert trio.current_time() - started >= 0.1


async def test_a_heartbeat_needs_neither_settings_nor_a_name_server(nursery, reserved_port):
    down = [f"127.0.0.1:{reserved_port}"]
    async with open_service(down, access=AccessSettings(), tls=None) as service:
        client = Client(nursery, service, {"x-mq-client-id": "python"}, ("127.0.0.1", 4711))
        assert OK == (await client.call(rpc.HeartbeatRequest(group={"name": "shop"}))).status
        assert "no name server responded" in (await client.route()).status.message


async def test_operators_can_list_and_query_a_consumer_until_it_leaves(site):
    await site.create_topic(one_group=True)
    client, table = site.client(host="127.0.0.9"), (await site.broker()).client_table
    await client.send(message(body=b"try this"))
    replaced = await client.telemetry(subscribing("shop", "orders"))
    stream = await client.telemetry(subscribing("shop", "orders"))
    replaced.close()
    await site.group.wait_until(lambda: table.consumer_group("shop"))

    async def ask(request):
        return json.loads((await site.ask(request)).body)

    (shown,) = (await ask(GetConsumerConnections(consumer_group="shop")))["connectionSet"]
    assert ("127.0.0.9:4711", "GO") == (shown["clientAddr"], shown["language"])
    assert "true" == (await ask(GetBrokerRuntime()))["table"]["hasGrpcClients"]

    async def answer():
        nonce = (await stream.read()).print_thread_stack_trace_command.nonce
        trace = {"nonce": nonce, "thread_stack_trace": "main.go:7"}
        stream.write(rpc.TelemetryCommand(status=OK, thread_stack_trace=trace))
        for code in (pb.FAILED_TO_CONSUME_MESSAGE, pb.NOT_IMPLEMENTED):
            verify = (await stream.read()).verify_message_command
            assert b"try this" == verify.message.body
            result = {"nonce": verify.nonce}
            stream.write(rpc.TelemetryCommand(status={"code": code}, verify_message_result=result))

    site.nursery.start_soon(answer)
    named = {"consumer_group": "shop", "client_id": "client"}
    assert "main.go:7" == (await ask(GetConsumerRunningInfo(jstack_enable=True, **named)))["jstack"]
    directly = ConsumeDirectly(msg_id=(await site.stored())[0].offset_message_id, **named)
    assert "CR_LATER" == (await ask(directly))["consumeResult"]
    with pytest.raises(ResponseError, match="responded with 50100"):
        await ask(directly)
    await client.call(rpc.NotifyClientTerminationRequest())
    await site.group.wait_until(lambda: not table.consumer_group("shop"))
