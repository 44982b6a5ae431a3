"""Tests that workers, consumers and producers start while one of two broker groups is silent."""

import json
import time
from threading import Event

import pytest

from dledger_py.client import ClientError
from dledger_py.client.sync import connect
from dledger_py.client.transport import heartbeats, retry
from dledger_py.integrations.kombu import temporary_queues
from dledger_py.integrations.kombu.bindings import BindingTable, StoredBinding
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.topics import TopicConfig
from dledger_py.remoting.wire.codes import RequestCode, ResponseCode
from dledger_py.remoting.wire.frame import encode_response
from tests.client.conftest import servers  # noqa: F401
from tests.client.fake_broker import SEARCH, SEND, FakeBroker, route_body, running
from tests.polling import block_until


@pytest.fixture(params=["broker-0", "broker-b"])
def silent(servers, request):  # noqa: F811
    """A second group of topic `t`, which sorts before or after the healthy one.

    It rejects sends, which would only make the tests slower if they timed out.
    """
    names, broker = servers.cluster.names, FakeBroker()
    broker.name, broker.working_handlers = request.param, broker.handlers
    broker.handlers = dict.fromkeys([*broker.handlers, RequestCode.GET_TOPIC_CONFIG], ignore)
    broker.handlers[SEND] = lambda _peer, frame: encode_response(frame, ResponseCode.SYSTEM_BUSY)
    with servers.portal.wrap_async_context_manager(running(broker)):
        body = route_body({"0": broker.address}, 1).replace(b"broker-a", broker.name.encode())
        first, second = json.loads(names.routes["t"]), json.loads(body)
        route = {key: first[key] + second[key] for key in first}
        names.routes["t"] = json.dumps(route).encode()
        info = {
            "brokerAddrTable": {group["brokerName"]: group for group in route["brokerDatas"]},
            "clusterAddrTable": {"c": ["broker-a", broker.name]},
        }
        names.handlers[RequestCode.GET_BROKER_CLUSTER_INFO] = respond(json.dumps(info).encode())
        yield broker


@pytest.fixture
def mq(servers, silent, monkeypatch):  # noqa: F811
    monkeypatch.setattr(retry, "ATTEMPT_TIMEOUT_S", 0.3)
    with connect(servers.address, timeout_s=2) as client:
        yield client


def ignore(_peer, _frame):
    return None


def respond(body):
    return lambda _peer, frame: encode_response(frame, 0, body=body)


def publish(mq, body):
    properties = {"delivery_info": {"exchange": "", "routing_key": "key"}}
    payload = {"body": body, "headers": {}, "properties": properties}
    temporary_queues.publish(mq, "t", payload, None)


def test_a_temporary_queue_reads_the_other_group_and_then_catches_up(servers, silent, mq):  # noqa: F811
    queue = temporary_queues.TemporaryQueue(client=mq, expires_s=60, timeout_s=2)
    queue.bind(temporary_queues.Binding(topic="t", exchange_type="direct", key="key"))
    publish(mq, "first")
    assert 1 == queue.fetch()

    queue.listen(arrived := Event())
    publish(mq, "second")
    servers.portal.call(servers.cluster.broker.wake)
    block_until(lambda: 2 == len(queue._buffer))

    silent.store.append("t", 0, temporary_queues.formats.encode(queue.take()), "")
    silent.handlers = silent.working_handlers | {
        SEARCH: lambda _peer, frame: encode_response(frame, 0, {"offset": "0"})
    }
    block_until(lambda: 2 == len(queue._buffer))
    queue.stop_listening(arrived)


def test_bindings_are_shared_through_the_other_group(mq):
    binding = StoredBinding(exchange="work", exchange_type="direct", queue="jobs")
    BindingTable(mq, "t").bind(binding)

    table = BindingTable(mq, "t")
    assert [binding] == table.current("work")
    assert table.problem


def test_a_copy_of_a_binding_that_a_group_has_refused_is_stored_later(silent, mq):
    silent.handlers = silent.working_handlers | {SEND: silent.handlers[SEND]}
    table = BindingTable(mq, "t")
    table.bind(StoredBinding(exchange="work", exchange_type="direct", queue="jobs"))
    assert table.problem

    silent.handlers = silent.working_handlers
    block_until(lambda: table.current("work") and not table.problem)
    assert silent.store.queues["t", 0]


def test_only_a_change_to_a_topic_needs_every_group(servers, mq):  # noqa: F811
    config = TopicConfig(
        topic_name="t", read_queue_nums=1, write_queue_nums=1, attributes={"message.type": "FIFO"}
    )
    handlers = servers.cluster.broker.handlers
    handlers[RequestCode.GET_TOPIC_CONFIG] = respond(encode_body(config))
    handlers[RequestCode.UPDATE_AND_CREATE_TOPIC] = respond(b"")

    mq.ensure_topic("t", queues=1, message_type="FIFO")
    with pytest.raises(ClientError):
        mq.ensure_topic("t", queues=1, message_type="PRIORITY")


def test_only_the_first_consumer_waits_for_the_heartbeat(servers, silent, mq, monkeypatch):  # noqa: F811
    monkeypatch.setattr(heartbeats, "HEARTBEAT_TIMEOUT_S", 1.0)
    with mq.consumer("first", "t"):
        started_at = time.monotonic()
        with mq.consumer("second", "t"):
            assert time.monotonic() - started_at < 0.9
            assert "second" in servers.cluster.broker.groups
            block_until(lambda: any(b"second" in frame.body for frame in silent.requests))
