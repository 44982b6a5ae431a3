"""Tests that the proxy keeps each message group in its queue while a broker group is away."""

import pytest

from dledger_py.access.settings import AccessSettings
from dledger_py.admin.queues.ordered_resize import Resizer, plan, survey
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.service import open_service
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.resizes import StepResize
from tests.broker.peers.cluster import A, B, open_cluster
from tests.polling import PATIENCE_S
from tests.proxy.harness import Client, message

KEYS = [f"key-{number}" for number in range(12)]


async def send_all(cluster, nursery, timeout_s=10.0):
    """Send a message for each key through a new proxy, and return the keys that were stored."""
    async with open_service([cluster.address], access=AccessSettings(), tls=None) as service:
        client = Client(nursery, service, {"x-mq-client-id": "client"}, ("127.0.0.1", 4711))
        messages = [message(message_group=key) for key in KEYS]
        response = await client.call(rpc.SendMessageRequest(messages=messages), timeout_s)
    codes = [entry.status.code for entry in response.entries]
    return [key for key, code in zip(KEYS, codes, strict=True) if code == pb.OK]


def stored(cluster, name):
    queues = cluster.leader(name).state.queues
    return [queues.next_offset("orders", queue_id) for queue_id in range(4)]


@pytest.mark.parametrize("fault", ["down", "closed"])
@pytest.mark.parametrize("is_created_by_send", [False, True])
async def test_no_message_group_moves(tmp_path, nursery, monkeypatch, fault, is_created_by_send):
    async def give_up(brokers, error, *arguments):
        raise error

    async with open_cluster(tmp_path) as cluster:
        if not is_created_by_send:
            await cluster.create_topic("orders")
        assert KEYS == await send_all(cluster, nursery)
        await cluster.settle()
        before = stored(cluster, B)
        await (cluster.stop(A) if fault == "down" else cluster.admin.wipe_write_perm(A))
        monkeypatch.setattr("dledger_py.proxy.brokers.Brokers.retry", give_up)

        assert 0 < sum(before) == len(await send_all(cluster, nursery)) < len(KEYS)
        assert [2 * count for count in before] == stored(cluster, B)


async def test_a_paused_topic_rejects_sends_until_it_has_its_new_queues(tmp_path, nursery):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders")
        resize = await plan(await survey(cluster.admin, "orders"), queues=None, add=(), remove=[A])
        request = StepResize(topic="orders", read_queue_nums=4, write_queue_nums=4)
        for name in (A, B):
            await cluster.ask(name, request, encode_body(resize))
        assert [] == await send_all(cluster, nursery)

        waits = {"timeout_s": PATIENCE_S, "route_wait_s": 0, "report": lambda *_: None}
        await Resizer(admin=cluster.admin, topic="orders", resize=resize, **waits).run()
        assert KEYS == await send_all(cluster, nursery)
        assert len(KEYS) == sum(stored(cluster, B))
