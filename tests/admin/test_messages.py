"""Tests of message queries by key and id, consumption status and traces, against a fake broker."""

from pathlib import Path

import pytest

from dledger_py.admin import Admin
from dledger_py.admin.messages import lookups
from dledger_py.admin.messages.lookups import ConsumeStatus, Track
from dledger_py.client.errors import MalformedAnswer, NoRoute, ResponseError
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire.message import offset_message_id, pack_host
from tests.admin.fake_cluster import fake_cluster

UNIQUE_ID = "0A000009162E18B4AAC2000000000000"


async def test_a_query_by_key_returns_the_newest_message_first(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path) as fake:
        fake.broker.put("Orders", "k1", b"old", position=10, stored_ms=1000)
        fake.broker.put("Orders", "k1", b"new", position=20, stored_ms=2000)
        admin = Admin(fake.name_server)
        found = (await lookups.search(admin, "Orders", "k1")).messages
        none = (await lookups.search(admin, "Orders", "k2")).messages
        with pytest.raises(NoRoute):
            await lookups.search(admin, "Nobody", "k1")

    assert [b"new", b"old"] == [message.body for message in found]
    assert ("broker-a", 0) == (found[0].queue.broker, found[0].queue.queue_id)
    assert () == none


@pytest.mark.parametrize("knows_pages", [True, False])
async def test_a_query_by_key_returns_the_requested_number_of_messages(
    tmp_path: Path, knows_pages: bool
) -> None:
    """The query uses as many requests as necessary. With RocketMQ, it pages by timestamp."""
    async with fake_cluster(tmp_path) as fake:
        fake.broker.page_max, fake.broker.knows_pages = 3, knows_pages
        for number in range(1, 8):
            body = b"%d" % number
            fake.broker.put("Orders", "k", body, position=number, stored_ms=number // 2 * 10)
        admin = Admin(fake.name_server)
        all_results = await lookups.search(admin, "Orders", "k", most=7)
        limited = await lookups.search(admin, "Orders", "k", most=3)

    newest_first = [b"7", b"6", b"5", b"4", b"3", b"2", b"1"]
    assert newest_first == [message.body for message in all_results.messages]
    assert newest_first[:3] == [message.body for message in limited.messages]
    assert (False, True) == (all_results.more, limited.more)


async def test_a_search_that_the_broker_abandons_returns_partial_results(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path) as fake:
        fake.broker.page_max = 1
        fake.broker.put("Orders", "k", b"x")
        fake.broker.none_found = Refused("not all was searched")
        admin = Admin(fake.name_server)
        found = await lookups.search(admin, "Orders", "k")
        with pytest.raises(ResponseError, match="not all was searched"):
            await lookups.search(admin, "Orders", "another")

    assert (1, False, True) == (len(found.messages), found.more, found.is_incomplete)


async def test_a_message_is_found_by_either_id(tmp_path: Path) -> None:
    """Both kinds of id look alike, but a broker's id contains a registered member's address."""
    async with fake_cluster(tmp_path) as fake:
        fake.broker.put("Orders", UNIQUE_ID, b"x", properties={"UNIQ_KEY": UNIQUE_ID}, position=77)
        admin, port = Admin(fake.name_server), fake.broker.port
        place = offset_message_id(pack_host("127.0.0.1", port), 77)
        nowhere = offset_message_id(pack_host("127.0.0.1", port), 78)
        (by_unique,) = await lookups.by_id(admin, "Orders", UNIQUE_ID)
        (by_offset,) = await lookups.by_id(admin, "Orders", place)

        assert by_unique == by_offset
        assert (UNIQUE_ID, place) == (by_offset.message_id, by_offset.offset_message_id)
        assert () == await lookups.by_id(admin, "Orders", nowhere)
        assert () == await lookups.by_id(admin, "Orders", "no id at all")
        assert () == await lookups.by_id(admin, "Orders", "F" * 32)


async def test_a_malformed_message_in_a_response_is_an_error(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path) as fake:
        fake.broker.stored["Orders", "k1"] = [b"not a record"]
        with pytest.raises(MalformedAnswer):
            await lookups.search(Admin(fake.name_server), "Orders", "k1")


@pytest.mark.parametrize(
    "offset, status, detail",
    [
        (6, ConsumeStatus.CONSUMED, "offset 7 in its queue"),
        (7, ConsumeStatus.NOT_CONSUME_YET, "0 messages ahead of it in the queue"),
        (9, ConsumeStatus.NOT_CONSUME_YET, "2 messages ahead of it in the queue"),
    ],
)
async def test_the_consumer_groups_that_consumed_a_message_are_reported(
    tmp_path: Path, offset: int, status: ConsumeStatus, detail: str
) -> None:
    async with fake_cluster(tmp_path) as fake:
        fake.broker.put("Orders", "k1", b"x", queue_offset=offset)
        admin = Admin(fake.name_server)
        (message,) = (await lookups.search(admin, "Orders", "k1")).messages
        tracks = await lookups.tracks(admin, message)

    assert (Track(group="billing", status=status, detail=detail),) == tracks


async def test_a_trace_is_assembled_from_its_trace_messages(tmp_path: Path) -> None:
    async with fake_cluster(tmp_path) as fake:
        topic = lookups.TRACE_TOPIC
        sent = f"Pub|1|R|pg|Orders|{UNIQUE_ID}|t|k|h:1|5|3|0|o|true"
        begun = f"SubBefore|2|R|cg|r1|{UNIQUE_ID}|0|null"
        ended = f"SubAfter|r1|{UNIQUE_ID}|4|true|null|0|6|cg"
        for position, record in ((3, ended), (1, sent), (2, begun)):
            body = (record.replace("|", "\x01") + "\x02").encode()
            fake.broker.put(topic, UNIQUE_ID, body, position=position)
        trace = await lookups.trace(Admin(fake.name_server), UNIQUE_ID)
        nothing = await lookups.trace(Admin(fake.name_server), "another")

    assert ["pg"] == [sent.group for sent in trace.sent]
    assert [("cg", 2, True, 4)] == [
        (consumed.group, consumed.started_ms, consumed.success, consumed.cost_ms)
        for consumed in trace.consumed
    ]
    assert not nothing.known
