"""Tests for assignments, receives and receipt handles through the proxy, against brokers."""

import gzip

import pytest
import trio

from dledger_py.client.transport.connection import Connection
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.remoting.commands.topics import DeleteTopic
from tests.proxy.consumers import (
    GROUP,
    TOPIC,
    ack,
    change,
    forward,
    handles,
    held_count,
    in_flight,
    queue,
    receive,
    receiving,
    seen,
    send,
    wait_held,
)
from tests.proxy.harness import open_site, subscribing


@pytest.fixture
async def client(site):
    """Return a client that has sent no settings, like a Python client after a proxy restart."""
    await site.create_topic()
    return site.client()


async def expect(client, expected, **fields):
    assert expected == seen(await receive(client, 20, **fields))


async def test_fifo_groups_get_one_assignment_per_queue_and_other_groups_one_per_broker(site):
    await site.create_topic(queues=8)
    await site.create_topic("closed", perm=2)
    await site.create_group("fifo", consume_message_orderly=True)
    endpoints = pb.Endpoints(addresses=[{"host": "127.0.0.1", "port": 1}])

    async def query(group, topic="orders"):
        return await site.client().call(
            rpc.QueryAssignmentRequest(
                topic={"name": topic}, group={"name": group}, endpoints=endpoints
            )
        )

    queues = [assignment.message_queue for assignment in (await query("shop")).assignments]
    assert [(name, -1, endpoints) for name in site.broker_names] == sorted(
        (queue.broker.name, queue.id, queue.broker.endpoints) for queue in queues
    )
    assert [*range(8)] * len(site.sites) == [
        assignment.message_queue.id for assignment in (await query("fifo")).assignments
    ]
    assert pb.FORBIDDEN == (await query("shop", "closed")).status.code


async def test_a_message_is_received_as_it_was_sent(client):
    body = gzip.compress(b"x" * 1000)
    await send(client, body, message_id="ID", body_encoding=pb.GZIP, message_group="g")

    (got,) = await receive(client)

    system = got.system_properties
    assert (body, "ID", pb.GZIP) == (got.body, system.message_id, system.body_encoding)
    assert "g" == got.user_properties["__SHARDINGKEY"]


@pytest.mark.usefixtures("full_responses")
async def test_batches_drain_all_queues_and_another_proxy_accepts_their_handles(site):
    await site.create_topic(queues=4, one_group=True)
    client, other = site.client(), site.client(service=await site.start_service())
    await send(client, *(b"%d" % n for n in range(102)))

    batches = [await receive(client, batch_size=size) for size in (20, 20, 99, 20, 20, 20)]

    assert [20, 20, 32, 20, 10, 0] == [len(batch) for batch in batches]
    got = [received for batch in batches for received in batch]
    assert [*range(102)] == sorted(int(received.body) for received in got)
    assert pb.OK == (await ack(other, *handles(got))).status.code
    assert 0 == await in_flight(site)


async def test_changed_handle_expires_and_the_message_is_redelivered(site, client):
    await send(client, b"a")
    (first,) = handles(await receive(client))

    changed = (await change(client, first, 0)).receipt_handle
    again = await receive(client, 20)
    answer = await ack(client, changed, *handles(again))

    assert first != changed
    assert ([(b"a", 2)], "orders") == (seen(again), again[0].topic.name)
    assert pb.MULTIPLE_RESULTS == answer.status.code
    assert [pb.INVALID_RECEIPT_HANDLE, pb.OK] == [entry.status.code for entry in answer.entries]
    assert pb.INVALID_RECEIPT_HANDLE == (await change(client, first, 5)).status.code
    assert 0 == await in_flight(site)


@pytest.mark.parametrize("is_fifo", [False, True])
async def test_one_retry_means_two_deliveries_and_a_dead_letter(site, client, is_fifo):
    await site.create_group("shop", retry_max_times=1, consume_message_orderly=is_fifo)
    await send(client, b"a", message_id="ID")

    for attempt in (1, 2):
        got = await receive(client, 20)
        assert [(b"a", attempt)] == seen(got)
        await change(client, *handles(got), 0)

    assert [] == await receive(client)
    await site.group.wait_until(lambda: not any(member.state.pops.count for member in site.members))
    assert ["ID"] == [record.property("UNIQ_KEY") for record in await site.stored("%DLQ%shop")]


async def test_fifo_queue_is_blocked_except_for_the_same_attempt_id(site, client):
    await site.create_group("shop", consume_message_orderly=True)
    await send(client, b"a", b"b", b"c", message_group="g")

    lost = await receive(client, batch_size=2, attempt_id="1")
    assert [] == await receive(client, attempt_id="2")
    got = await receive(client, batch_size=2, attempt_id="1")

    assert [(b"a", 1), (b"b", 1)] == seen(lost) == seen(got)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(expect, client, [(b"c", 1)])
        await wait_held(site)
        first, second = handles(got)
        await ack(client, first, (await change(client, second, 60)).receipt_handle)


async def test_a_forwarded_message_is_acknowledged_only_once_it_is_stored(site):
    await site.create_topic(one_group=True)
    client = site.client()
    await site.create_group("shop", consume_message_orderly=True, retry_queue_nums=0)
    await send(client, b"a")
    (handle,) = handles(await receive(client, auto_renew=True))
    without_position = handle.rpartition(" ")[0]

    assert pb.INVALID_RECEIPT_HANDLE == (await forward(client, without_position)).code
    await forward(client, f"{without_position} 1")
    assert 1 == await in_flight(site)
    assert pb.OK == (await forward(client, handle)).code
    assert 0 == await in_flight(site)
    assert [b"a"] == [record.body for record in await site.stored("%DLQ%shop")]


@pytest.mark.parametrize("is_recreated", [False, True])
async def test_forwarding_a_message_of_a_deleted_topic_succeeds(site, is_recreated):
    await site.create_topic(one_group=True)
    client = site.client()
    await site.create_group("shop", consume_message_orderly=True)
    await send(client, b"a")
    (handle,) = handles(await receive(client))
    await site.ask(DeleteTopic(topic="orders"))
    if is_recreated:
        await site.create_topic(one_group=True)

    assert pb.OK == (await forward(client, handle)).code


async def test_filters_select_by_exact_tags_and_by_sql(site, client):
    for n, tag in enumerate(["BB", "other", "Aa"]):  # The first and last tags have the same hash.
        await send(client, tag.encode(), tag=tag, properties={"n": str(n)})

    await expect(client, [(b"Aa", 1)], filter_expression={"expression": "Aa || x"}, batch_size=1)
    assert 1 == await in_flight(site)
    sql = {"type": pb.SQL, "expression": "n = 1"}
    await expect(client, [(b"other", 1)], filter_expression=sql, group={"name": "sql"})


async def test_invalid_requests_get_the_same_status_codes_as_in_apache(client):
    for fields, code in [
        ({"group": {"name": "a b"}}, pb.ILLEGAL_CONSUMER_GROUP),
        ({"message_queue": queue(topic="")}, pb.ILLEGAL_TOPIC),
        ({"message_queue": queue(topic="%DLQ%none")}, pb.TOPIC_NOT_FOUND),
        ({"message_queue": queue(99, broker="other")}, pb.MESSAGE_NOT_FOUND),
        ({"invisible_duration": {"seconds": 9}}, pb.ILLEGAL_INVISIBLE_TIME),
        ({"invisible_duration": {"seconds": 2**62}}, pb.ILLEGAL_INVISIBLE_TIME),
        ({"filter_expression": {"expression": "||"}}, pb.ILLEGAL_FILTER_EXPRESSION),
        ({"filter_expression": {"type": pb.SQL, "expression": "("}}, pb.ILLEGAL_FILTER_EXPRESSION),
        ({"wait_s": 5}, pb.ILLEGAL_POLLING_TIME),
        ({"long_polling_timeout": None}, pb.MESSAGE_NOT_FOUND),
    ]:
        first, last = await client.stream(receiving(**fields), timeout_s=2)
        assert (code, True) == (first.status.code, last.HasField("delivery_timestamp")), fields
    places = ["other 0 0", "broker-a 7 0", "broker-a 0 7", f"broker-a {2**40} 0", "x" * 999]
    for handle in ["", *(f"0 1 1 998 0 {place} 0" for place in places)]:
        assert pb.INVALID_RECEIPT_HANDLE == (await ack(client, handle)).status.code, handle
        assert pb.INVALID_RECEIPT_HANDLE == (await change(client, handle, 1)).status.code, handle
    assert pb.ILLEGAL_INVISIBLE_TIME == (await change(client, "", -1)).status.code
    assert pb.INTERNAL_SERVER_ERROR == (await ack(client)).status.code
    assert pb.BAD_REQUEST == (await ack(client, *[""] * 1025)).status.code


async def test_a_consumer_may_start_before_the_send_that_creates_its_topic(site):
    client = site.client()
    assert [] == await receive(client)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(expect, client, [(b"a", 1)])
        await send(client, b"a")


async def test_waiting_receives_share_one_request_and_pop_nothing_once_cancelled(site, client):
    await site.create_group("shop")
    broker = await site.broker()
    async with trio.open_nursery() as nursery:
        for n in range(100):
            nursery.start_soon(receive, site.client(str(n)), 20)
        await site.group.wait_until(lambda: broker.rates.pulls_missed.total >= 100)
        await wait_held(site)
        assert held_count(site) <= len(site.sites)
        nursery.cancel_scope.cancel()

    await send(client, b"a")

    await expect(client, [(b"a", 1)])


async def test_each_waiting_receive_gets_its_turn(site, client):
    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(lambda: expect(client, [(b"a", 1)], batch_size=1))
        await wait_held(site)
        await send(client, *[b"a"] * 5)


async def test_messages_of_a_receive_cancelled_during_its_pop_are_redelivered(
    site, client, monkeypatch
):
    await send(client, b"a")
    brokers = site.service.proxy.brokers
    attempt = brokers.attempt

    async def cancelled(*arguments, **options):
        reply = await attempt(*arguments, **options)
        scope.cancel()
        await trio.lowlevel.checkpoint()
        return reply

    monkeypatch.setattr(brokers, "attempt", cancelled)
    with trio.CancelScope() as scope:
        await receive(client)

    await expect(client, [(b"a", 1)])


async def test_termination_ends_only_that_clients_long_polls(site, client):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(expect, client, [])
        await wait_held(site)
        nursery.start_soon(expect, site.client("other"), [(b"a", 1)])
        await client.call(rpc.NotifyClientTerminationRequest(group=GROUP))
        await send(client, b"a")


async def test_long_poll_and_receipt_handle_survive_a_leader_change(tmp_path):
    async with open_site(tmp_path, size=3) as site, trio.open_nursery() as nursery:
        await site.create_topic(one_group=True)
        await site.create_group("shop", consume_message_orderly=True)
        client = site.client()
        await send(client, b"a", b"b", message_group="g")
        got = await receive(client, 20, batch_size=1)
        nursery.start_soon(expect, client, [(b"b", 1)])
        contexts = [member.broker.context for member in site.group.members.values()]
        await site.group.wait_until(
            lambda: any(context.held_pops.polls.busy for context in contexts)
        )

        await site.group.stop((await site.group.wait_leader()).node)

        assert pb.OK == (await ack(client, *handles(got))).status.code


async def test_a_consumer_needs_sub_and_cannot_forward_another_topics_message(tmp_path):
    async with open_site(tmp_path, secured=True) as site:
        for topic in ("orders", "secret"):  # A position has a meaning only in its own log.
            await site.create_topic(topic, one_group=True)
        await site.add_user("writer", "Allow Pub Topic:*", "Allow Sub Group:shop")
        await site.add_user("reader", "Allow Sub Topic:orders", "Allow Sub Group:shop")
        writer, reader = site.client(user="writer"), site.client(user="reader")
        await send(writer, b"a")
        await send(writer, b"b", topic="secret")
        await change(reader, *handles(await receive(reader)), 0)
        (handle,) = handles(await receive(reader, 20))
        search = rpc.QueryOffsetRequest(message_queue=queue())

        for request in (receiving(), search, rpc.QueryAssignmentRequest(topic=TOPIC, group=GROUP)):
            assert pb.UNAUTHORIZED == (await writer.stream(request))[0].status.code
        assert pb.UNAUTHORIZED == (await ack(writer, handle)).status.code
        (secret,) = await site.stored("secret")
        foreign = f"{handle.rpartition(' ')[0]} {secret.physical_offset}"
        assert pb.UNAUTHORIZED == (await forward(reader, foreign)).code
        assert pb.OK == (await forward(reader, handle)).code
        assert pb.OK == (await reader.call(search)).status.code


async def test_pop_has_a_longer_timeout_than_idempotent_requests(site, client, monkeypatch):
    await send(client, b"a")
    exchange, timeouts_s = Connection.exchange, {}

    async def noting(self, opaque, data, timeout_s):
        answer = await exchange(self, opaque, data, timeout_s)
        timeouts_s[answer.remark] = timeout_s
        return answer

    monkeypatch.setattr(Connection, "exchange", noting)
    await expect(client, [(b"a", 1)])

    assert timeouts_s["FOUND"] >= 10


async def test_a_consumer_that_changes_its_filter_does_not_wait_for_its_old_one(site, client):
    table = (await site.broker()).client_table
    await client.telemetry(subscribing(GROUP["name"], TOPIC["name"]))
    await site.group.wait_until(lambda: table.consumer_group(GROUP["name"]))
    for tag in ("unwanted", "wanted"):
        await send(client, tag.encode(), tag=tag)

    await expect(client, [(b"wanted", 1)], filter_expression={"expression": "wanted"})
