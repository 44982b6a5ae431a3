"""Tests of `send(idempotency_key=…)` with real brokers."""

import pytest
from msgspec.structs import replace

from dledger_py.client import SendRefused, connect, sync
from dledger_py.client.produce.producer import Producer
from dledger_py.client.produce.queue_choice import by_idempotency_key
from dledger_py.client.queues import Queue
from tests.broker.peers.cluster import A, B, open_cluster
from tests.polling import wait_until

KEYS = [f"invoice-{number}" for number in range(8)]


async def send_all(client, topic="Invoices", keys=KEYS, **options):
    return [await client.send(topic, b"x", idempotency_key=key, **options) for key in keys]


def as_duplicates(receipts):
    assert not any(receipt.duplicate for receipt in receipts)
    return [replace(receipt, duplicate=True) for receipt in receipts]


@pytest.mark.parametrize(
    ("topic_type", "options"),
    [
        (None, {}),
        (None, {"group": "g"}),
        ("PRIORITY", {"priority": 2}),
        ("LITE", {"lite_topic": "a"}),
    ],
)
async def test_two_clients_store_one_message_per_key(rocketmq, topic_type, options):
    await rocketmq.create_topic("Invoices", type=topic_type)
    async with connect(rocketmq.address) as one, connect(rocketmq.address) as other:
        receipts = await send_all(one, **options)
        assert as_duplicates(receipts) == await send_all(other, **options)
    assert len(KEYS) == len({receipt.offset_message_id for receipt in receipts})


def test_only_another_call_is_a_duplicate_and_not_a_retry(rocketmq, monkeypatch):
    async def lose_first_response(*arguments, attempt=Producer._attempt):
        await attempt(*arguments)
        return await attempt(*arguments)

    monkeypatch.setattr(Producer, "_attempt", lose_first_response)
    with sync.connect(rocketmq.address) as mq:
        receipts = [mq.send("Invoices", b"x", idempotency_key="k") for _ in range(2)]

    assert [False, True] == [receipt.duplicate for receipt in receipts]


async def test_the_receipt_of_a_repeated_send_recalls_the_first_message(rocketmq):
    async with connect(rocketmq.address) as mq:
        await mq.send("Reminders", b"kept", delay=61)
        await mq.send("Reminders", b"first", delay=60, idempotency_key="k")
        await mq.recall(await mq.send("Reminders", b"second", delay=60, idempotency_key="k"))
        await rocketmq.clock.advance(minutes=2)
        async with mq.pop_consumer("mail", "Reminders", from_="first") as consumer:
            assert b"kept" == (await anext(aiter(consumer))).body


@pytest.mark.parametrize(
    ("key", "error"), [("", ValueError), (17, TypeError), ("\ud800", ValueError)]
)
async def test_an_invalid_key_is_named(rocketmq, key, error):
    async with connect(rocketmq.address) as mq:
        with pytest.raises(error, match="idempotency_key"):
            await mq.send("Invoices", b"x", idempotency_key=key)


async def test_keys_hold_through_a_leader_change_an_outage_and_a_resize(tmp_path):
    async with open_cluster(tmp_path, B) as cluster:
        await cluster.add(A, 3)
        receipts = await send_all(await cluster.client())  # The first send creates the topic.
        assert {A, B} == {receipt.broker for receipt in receipts}

        await cluster.groups[A].stop((await cluster.groups[A].wait_leader()).node)
        await cluster.settle()
        assert as_duplicates(receipts) == await send_all(await cluster.client())

        await cluster.stop(B)
        client = await cluster.client()
        for key, receipt in zip(KEYS, receipts, strict=True):
            if receipt.broker == A:
                assert as_duplicates([receipt]) == await send_all(client, keys=[key])
            else:
                with pytest.raises(
                    SendRefused, match="idempotency key belongs to broker group 'broker-b'"
                ):
                    await send_all(client, keys=[key], timeout_s=0.3)

        await cluster.start(B)
        await cluster.create_topic("Invoices", B, queues=7)
        await wait_until(lambda: 7 == cluster.queue_list("Invoices")[B])
        assert as_duplicates(receipts) == await send_all(await cluster.client())


async def test_keys_hold_if_the_topic_is_created_while_a_group_is_down(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.stop(B)
        client, early = await cluster.client(), {}
        for key in KEYS:
            try:
                early[key] = await client.send("New", b"x", idempotency_key=key, timeout_s=0.5)
            except SendRefused:
                continue
        await cluster.start(B)

        assert early
        assert as_duplicates(early.values()) == await send_all(await cluster.client(), "New", early)


def test_the_choice_of_the_broker_group_never_changes():
    queues = [Queue(topic="t", broker=name, queue_id=0) for name in "abc"]

    assert "bccbcbca" == "".join(by_idempotency_key(queues, key).broker for key in KEYS)
