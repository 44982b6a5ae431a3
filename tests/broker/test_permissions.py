"""Tests of topic permissions in each handler (2 is write, 4 is read, 6 is both, 0 is neither)."""

from pathlib import Path

import pytest
import trio

from dledger_py.admin import Admin
from dledger_py.client import SendRefused, connect
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.remoting.commands.pull import PullMessage
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.message import BatchItem, decode_records, encode_batch_body
from dledger_py.remoting.wire.properties import encode
from tests.addresses import name_server_address
from tests.broker.delay.delay_harness import advance_clock
from tests.broker.harness import BrokerHarness
from tests.broker.running_brokers import brokers
from tests.polling import PATIENCE_S

RETRY, DEAD = "%RETRY%shop", "%DLQ%shop"


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    harness = BrokerHarness(tmp_path)
    allow(harness, "orders", 6)
    harness.beat("shop", "orders")
    return harness


def allow(harness: BrokerHarness, topic: str, perm: int) -> None:
    change = CreateTopic(topic=topic, read_queue_nums=1, write_queue_nums=1, perm=perm)
    assert 0 == harness.ask(change).code


def sent(harness: BrokerHarness, topic: str, code: int = 310) -> int:
    text = encode({"UNIQ_KEY": "U1"})
    body = encode_batch_body([BatchItem(0, b"x", b"")]) if code == 320 else b"x"
    request = SendMessage(producer_group="pg", topic=topic, queue_id=0, properties=text)
    return int(harness.ask(request, body, code=code).code)


def pulled(harness: BrokerHarness, topic: str, **fields: int) -> int:
    """Pull and return the code: 0 for messages, 19 for no messages, or an error code."""
    request = PullMessage(
        consumer_group="TOOLS_CONSUMER",
        topic=topic,
        queue_id=0,
        queue_offset=0,
        max_msg_nums=32,
        subscription="*",
        **({"sys_flag": 4} | fields),
    )
    return int(harness.ask(request).code)


@pytest.mark.parametrize("perm", [0, 1, 2, 3, 4, 5, 6, 7])
@pytest.mark.parametrize("topic", ["orders", RETRY])
def test_sends_need_the_write_bit_and_pulls_the_read_bit(harness, topic: str, perm: int) -> None:
    assert 0 == sent(harness, topic)
    allow(harness, topic, perm)

    codes = {code: sent(harness, topic, code) for code in (10, 310)}
    assert dict.fromkeys(codes, 0 if perm & 2 else 16) == codes
    assert (0 if perm & 4 else 16) == pulled(harness, topic)


def test_a_batch_needs_the_write_bit(harness) -> None:
    codes = []
    for perm in (4, 6):
        allow(harness, "orders", perm)
        codes.append(sent(harness, "orders", 320))

    assert [16, 0] == codes


def test_a_long_poll_is_rejected_when_read_permission_is_removed(harness) -> None:
    held = PullMessage(
        consumer_group="TOOLS_CONSUMER",
        topic="orders",
        queue_id=0,
        queue_offset=0,
        max_msg_nums=32,
        sys_flag=4 | 2,
        suspend_timeout_millis=15_000,
        subscription="*",
    )
    other = harness.connect()
    assert harness.ask(held, by=other) is None
    allow(harness, "orders", 2)

    assert [16] == [answer.code for answer in other.answers]


@pytest.mark.parametrize("perm, code", [(4, 16), (2, 0), (6, 0)])
def test_sending_back_needs_the_write_bit_of_the_retry_topic(harness, perm: int, code: int) -> None:
    sent(harness, "orders")
    (record,) = decode_records(_messages(harness, "orders"))
    allow(harness, "orders", 0)  # The original topic's permission is irrelevant.
    allow(harness, RETRY, perm)
    back = SendBack(offset=record.physical_offset, delay_level=1, group="shop")

    assert code == harness.ask(back).code


def test_a_delayed_message_is_delivered_even_if_the_permission_was_removed(harness) -> None:
    """The send has already been acknowledged."""
    request = SendMessage(
        producer_group="pg", topic="orders", queue_id=0, properties=encode({"DELAY": "1"})
    )
    assert 0 == harness.ask(request, b"later").code
    allow(harness, "orders", 4)
    advance_clock(harness, 1000)

    assert [b"later"] == [record.body for record in decode_records(_messages(harness, "orders"))]


def _messages(harness: BrokerHarness, topic: str) -> bytes:
    request = PullMessage(
        consumer_group="TOOLS_CONSUMER",
        topic=topic,
        queue_id=0,
        queue_offset=0,
        max_msg_nums=32,
        sys_flag=4,
        subscription="*",
    )
    return harness.ask(request).body


async def test_a_group_without_write_permission_gets_no_more_sends(tmp_path: Path) -> None:
    """After `wipeWritePerm`, name servers route no sends to the broker group.

    Sends that arrive anyway are accepted, as in RocketMQ. `addWritePerm` restores the routes.
    """
    server = NameServer(NamesrvConfig(listen=name_server_address(), data_dir=tmp_path))
    async with trio.open_nursery() as nursery:
        ((_, port),) = await nursery.start(server.run)
        name_server = f"127.0.0.1:{port}"
        async with brokers(tmp_path, 1, namesrv=(name_server,)) as group:
            await group.start()
            await group.wait_upgraded()
            await group.members["n0"].broker.context.registrar.wait_registered()
            admin = Admin(name_server)
            await admin.update_topic("orders", cluster="DefaultCluster")
            with trio.fail_after(PATIENCE_S):  # A later registration would undo the wipe.
                while "orders" not in await admin.topic_list():
                    pass
            async with connect(name_server) as client:
                await client.send("orders", b"before")
            wiped = await admin.wipe_write_perm("broker-a")
            async with connect(name_server) as client:
                with pytest.raises(SendRefused, match="no writable queues"):
                    await client.send("orders", b"during", timeout_s=0.5)
                perms = [queue.perm for queue in (await admin.topic_route("orders")).queue_datas]
                added = await admin.add_write_perm("broker-a")
            async with connect(name_server) as client:
                await client.send("orders", b"after")
        nursery.cancel_scope.cancel()

    assert [4] == perms
    assert wiped == added > 10
