"""Tests for routes, sends and recalls through the proxy."""

import hashlib
import time

import pytest
import trio
from attrs import evolve

from dledger_py.client.produce.queue_choice import consistent_hash
from dledger_py.grpc.calls import GrpcError
from dledger_py.proxy.messages import encode_received_message, to_grpc_message
from dledger_py.proxy.produce.send_handler import MESSAGES_MAX
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import OK
from dledger_py.remoting.commands.topics import DeleteTopic, GetAllTopics
from dledger_py.remoting.wire.compression import compress, sys_flag_of
from dledger_py.remoting.wire.message import encode_record, tags_code
from dledger_py.remoting.wire.properties import PRIORITY, encode
from tests.proxy.harness import message, open_site

INJECTED = "x\x02REAL_TOPIC\x01wages"
LATER = {"seconds": int(time.time()) + 80_000}


async def test_the_first_send_creates_its_topic_and_keeps_all_fields(site):
    client = site.client()
    route = await client.route()
    sent = message(
        properties={"colour": "grün"},
        tag="paid",
        keys=["a", "b"],
        message_group="order-1",
        message_type=pb.FIFO,
        trace_context="00-ab",
        body_encoding=pb.GZIP,
        born_host="laptop",
        born_timestamp={"seconds": 5, "nanos": 6_000_000},
    )
    answer = await client.send(sent)
    its_id = sent.system_properties.message_id
    first = (await site.broker()).state.queues.lowest_new_offset
    entry = rpc.SendResultEntry(status=OK, message_id=its_id, transaction_id=its_id, offset=first)
    assert rpc.SendMessageResponse(status=OK, entries=[entry]) == answer == await client.send(sent)
    assert route == await client.route()

    (record,) = await site.stored(
        queue_id=consistent_hash(tags_code("order-1"), 4 * len(site.sites)) % 4
    )
    got = to_grpc_message(record)
    for field, value in sent.system_properties.ListFields():
        assert value == getattr(got.system_properties, field.name)
    visible = {"colour": "grün", "__SHARDINGKEY": "order-1", "TRACE_CONTEXT": "00-ab"}
    assert visible == dict(got.user_properties)
    assert "9DD4E461268C8034F5C8564E155C67A6" == got.system_properties.body_digest.checksum
    for odd in ("²", "9" * 18, "9" * 5000):  # Remoting producers can store arbitrary values.
        properties = encode({PRIORITY: odd, "TIMER_DELIVER_MS": odd})
        odd_record = evolve(record, born_timestamp_ms=2**63 - 1, properties=properties)
        assert b"x" == to_grpc_message(odd_record).body


@pytest.mark.parametrize(
    "compression, stored, body, encoding",
    [
        ("lz4", compress(b"paid", "lz4"), b"paid", pb.IDENTITY),
        ("zstd", compress(b"paid", "zstd"), b"paid", pb.IDENTITY),
        ("zstd", b"corrupt", b"corrupt", pb.GZIP),
        ("zlib", compress(b"paid", "zlib"), compress(b"paid", "zlib"), pb.GZIP),
    ],
    ids=["lz4", "zstd", "corrupt", "zlib"],
)
def test_formats_that_grpc_cannot_name_are_decompressed(compression, stored, body, encoding):
    record = encode_record(
        queue_id=0,
        flag=0,
        sys_flag=sys_flag_of(compression),
        born_timestamp_ms=1,
        born_host=bytes(8),
        store_timestamp_ms=1,
        store_host=bytes(8),
        reconsume_times=0,
        prepared_offset=0,
        body=stored,
        topic="t",
        properties=b"UNIQ_KEY\x01u\x02",
    )
    got = rpc.ReceiveMessageResponse.FromString(
        encode_received_message(record, "t", "h", None)
    ).message
    assert (body, encoding) == (got.body, got.system_properties.body_encoding)
    assert hashlib.md5(body).hexdigest().upper() == got.system_properties.body_digest.checksum


def test_message_group_hash_matches_guava():
    groups = ["a", "order-1", "order-2", "订单", "polygenelubricants"]
    assert [346, 489, 184, 50, 185] == [consistent_hash(tags_code(group), 1000) for group in groups]


async def test_a_request_with_an_illegal_message_stores_nothing(site):
    await site.create_topic()
    client = site.client()
    slow = {"orphaned_transaction_recovery_duration": {"seconds": 3601}}
    for code, illegal in (
        (pb.MESSAGE_CORRUPTED, message("other")),
        (pb.MESSAGE_BODY_EMPTY, message(body=b"")),
        (pb.MESSAGE_BODY_TOO_LARGE, message(body=bytes(4 * 2**20 + 1))),
        (pb.MESSAGE_PROPERTIES_TOO_LARGE, message(properties={str(n): "v" for n in range(129)})),
        (pb.MESSAGE_PROPERTIES_TOO_LARGE, message(properties={"k": "ü" * 8192})),
        (pb.MESSAGE_PROPERTIES_TOO_LARGE, message(keys=[""] * 20_000)),
        (pb.ILLEGAL_MESSAGE_PROPERTY_KEY, message(properties={"REAL_TOPIC": "wages"})),
        (pb.ILLEGAL_MESSAGE_PROPERTY_KEY, message(properties={INJECTED: "v"})),
        (pb.ILLEGAL_MESSAGE_PROPERTY_KEY, message(properties={"k": INJECTED})),
        *((pb.ILLEGAL_MESSAGE_TAG, message(tag=tag)) for tag in (" ", "a|b", INJECTED)),
        *((pb.ILLEGAL_MESSAGE_KEY, message(keys=[key])) for key in (" ", INJECTED)),
        *((pb.ILLEGAL_MESSAGE_GROUP, message(message_group=g)) for g in ("g" * 64, INJECTED)),
        *((pb.ILLEGAL_MESSAGE_ID, message(message_id=i)) for i in ("", "i" * 256, INJECTED)),
        (pb.ILLEGAL_DELIVERY_TIME, message(delivery_timestamp={"seconds": 2**62})),
        (pb.BAD_REQUEST, message(trace_context=INJECTED)),
        (pb.BAD_REQUEST, message(born_host=INJECTED)),
        (pb.BAD_REQUEST, message(priority=-1)),
        (pb.BAD_REQUEST, message(message_type=pb.TRANSACTION, **slow)),
        (pb.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE, message(lite_topic="chat")),
    ):
        assert code == (await client.send(message(), illegal)).status.code
    for topic in ("", "t" * 128, "orders\n", "RMQ_SYS_TRANS_HALF_TOPIC", "rmq_sys_wheel_timer"):
        assert pb.ILLEGAL_TOPIC == (await client.send(message(topic))).status.code
    assert pb.MESSAGE_CORRUPTED == (await client.send()).status.code
    assert pb.BAD_REQUEST == (await client.send(*[message()] * (MESSAGES_MAX + 1))).status.code
    assert pb.CLIENT_ID_REQUIRED == (await site.client("").send(message())).status.code
    for name, text in (
        ("SendMessage", "is not a valid SendMessageRequest"),
        ("Other", "Method not found"),
    ):
        with pytest.raises(GrpcError, match=text):
            await client.stream(b"\xff", name=name)
    assert [] == await site.stored()


async def test_messages_of_one_message_group_are_stored_in_order_until_one_fails(site):
    await site.create_topic()
    ordered = [message(body=b"%d" % n, message_group="g") for n in range(8)]
    # The proxy accepts this value, but the broker rejects it.
    ordered[6].system_properties.born_timestamp.seconds = 2**62
    answer = await site.client().send(*ordered, message(body=b"-"))
    assert pb.MULTIPLE_RESULTS == answer.status.code
    assert [6, 7] == [n for n, entry in enumerate(answer.entries) if entry.status != OK]
    assert b"012345" == b"".join(record.body for record in await site.stored()).replace(b"-", b"")


async def test_clients_can_start_on_a_missing_topic_that_a_send_would_create(site):
    route = await site.client().route("missing")  # Clients fail to start without a route.

    assert (OK, 4 * len(site.sites)) == (route.status, len(route.message_queues))
    assert b'"missing"' not in bytes((await site.ask(GetAllTopics())).body)


async def test_routes_and_sends_follow_topic_settings(tmp_path):
    async with open_site(tmp_path, auto_create_topics=False, check_message_types=True) as site:
        client = site.client()
        text = "CODE: 17  DESC: No topic route info in name server for the topic: orders"
        assert pb.Status(code=40402, message=text) == (await client.route()).status

        await site.create_topic(queues=2, read_queue_nums=3)
        endpoints = pb.Endpoints(addresses=[{"host": "a", "port": 1}, {"host": "b", "port": 2}])
        queues = (await client.route(endpoints=endpoints)).message_queues
        permissions = [pb.READ_WRITE, pb.READ_WRITE, pb.READ] * len(site.sites)
        assert permissions == [queue.permission for queue in queues]
        assert endpoints == queues[2].broker.endpoints
        assert [pb.NORMAL] == queues[2].accept_message_types
        firsts = [(await group.broker()).state.queues.lowest_new_offset for group in site.sites] * 2
        *offsets, last = [(await client.send(message())).entries[0].offset for _ in (*firsts, 0)]
        assert (sorted(firsts), offsets[0] + 1) == (sorted(offsets), last)
        huge = {"addresses": [{"host": "h" * 5000}]}
        assert pb.ILLEGAL_ACCESS_POINT == (await client.route(endpoints=huge)).status.code

        await site.create_topic("closed", message_type="FIFO", perm=4)
        assert 40014 == (await client.send(message("closed"))).status.code
        assert pb.FORBIDDEN == (await client.send(message("closed", message_group="g"))).status.code
        await site.ask(DeleteTopic(topic="orders"))
        assert 40402 == (await client.send(message())).status.code


async def test_a_delayed_message_waits_and_can_be_recalled(site):
    await site.create_topic(message_type="DELAY")
    client = site.client()
    (entry,) = (await client.send(message(delivery_timestamp=LATER))).entries
    assert [] == await site.stored()
    recall = rpc.RecallMessageRequest(topic={"name": "orders"}, recall_handle=entry.recall_handle)
    assert entry.message_id == (await client.call(recall)).message_id
    for recall.recall_handle in ("", "ü", "abcd"):
        assert "recall handle is invalid" == (await client.call(recall)).status.message


async def test_sends_and_transactions_continue_in_order_when_the_leader_stops(tmp_path):
    async with open_site(tmp_path, 3) as site:
        await site.create_topic(one_group=True)
        client, leader = site.client(), await site.group.wait_leader()
        (half,) = (await client.send(message(body=b"20", message_type=pb.TRANSACTION))).entries
        async with trio.open_nursery() as nursery:
            for n in range(20):
                if n == 5:
                    nursery.start_soon(site.group.stop, leader.node)
                assert OK == (await client.send(message(body=b"%d" % n, message_group="g"))).status
        assert OK == await client.end(half.transaction_id)
        assert list(range(21)) == [int(record.body) for record in await site.stored()]

        for node in site.group.names:
            await site.group.stop(node)
        late = await client.call(rpc.SendMessageRequest(messages=[message()]), timeout_s=0)
        assert pb.PROXY_TIMEOUT == late.status.code
