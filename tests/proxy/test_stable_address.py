"""Tests for a proxy in front of a broker group that has a stable address."""

from contextlib import closing

import pytest

from dledger_py.cluster.ports import PortReservations
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from tests.proxy.consumers import GROUP, TOPIC, ack, handles, receive, seen, send
from tests.proxy.harness import open_site, subscribing


@pytest.mark.not_awkward("groups", reason="the groups could not report through the dead balancer")
async def test_the_proxy_bypasses_the_balancer_and_clients_keep_their_endpoints(tmp_path):
    endpoints = pb.Endpoints(scheme=pb.DOMAIN_NAME, addresses=[{"host": "localhost", "port": 443}])
    with closing(PortReservations()) as ports:
        dead_balancer = f"127.0.0.1:{ports.reserve_any()}"
        async with open_site(tmp_path, stable_address=dead_balancer) as site:
            await site.create_topic()
            client, broker = site.client(), await site.broker()
            await send(client, b"a")
            got = await receive(client)
            assert [(b"a", 1)] == seen(got)
            assert pb.OK == (await ack(client, *handles(got))).status.code
            await client.telemetry(subscribing("shop", "orders"))
            await site.group.wait_until(lambda: broker.client_table.consumer_group("shop"))

            request = rpc.QueryAssignmentRequest(topic=TOPIC, group=GROUP, endpoints=endpoints)
            (assignment,) = (await client.call(request)).assignments
            (queue,) = (await client.route(endpoints=endpoints)).message_queues
            assert endpoints == assignment.message_queue.broker.endpoints == queue.broker.endpoints
