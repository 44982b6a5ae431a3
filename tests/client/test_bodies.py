"""Tests of text, JSON and compressed bodies."""

import json
import os
import sys
from dataclasses import dataclass
from datetime import date

import attrs
import msgspec
import pytest
import trio

from dledger_py.client import Outgoing, UnsupportedCompression, connect
from dledger_py.client.bodies import BODY_BYTES_MAX, compress_bodies, decode_json, encode_body
from dledger_py.client.shared import SharedClient
from tests.placement import create_in_one_group
from tests.transactional import TRANSACTIONAL

TEXT = "größer " * 100


@dataclass
class Order:
    number: int
    due: date


@attrs.frozen
class AttrsOrder:
    number: int
    due: date


class StructOrder(msgspec.Struct):
    number: int
    due: date


@pytest.mark.parametrize("kind", [Order, AttrsOrder, StructOrder])
def test_an_object_is_sent_as_json_and_read_as_its_type(kind):
    order = kind(7, date(2030, 1, 2))
    body = encode_body(None, [order])
    assert [{"number": 7, "due": "2030-01-02"}] == json.loads(body)
    assert [order] == decode_json(body, list[kind])


@pytest.mark.parametrize(
    "arguments, error, complaint",
    [
        ((None,), TypeError, "has no body"),
        ((b"", None), TypeError, "both a body and json="),
        ((None, {"a": object()}), TypeError, "cannot encode a value of type object"),
        ((None, float("nan")), ValueError, "cannot encode NaN or infinity"),
        ((None, {"a": [None, {float("-inf")}]}), ValueError, "cannot encode NaN or infinity"),
        (("a\ud800",), ValueError, "lone surrogate U.D800 at index 1"),
        (("é" * (BODY_BYTES_MAX // 2 + 1),), ValueError, "exceeds the limit"),
    ],
)
def test_an_invalid_body_is_rejected(arguments, error, complaint):
    with pytest.raises(error, match=complaint):
        encode_body(*arguments)


@pytest.mark.parametrize(
    "body", [b"", b"\xff", b'{"number":"7"}', b'{"a":' * 100_000], ids=range(4)
)
def test_a_body_that_does_not_match_its_type_raises_value_error(body):
    with pytest.raises(ValueError, match="invalid Order: "):
        decode_json(body, Order)


def test_compression_is_skipped_if_it_saves_nothing():
    bodies = [os.urandom(100), b""]
    assert (bodies, 0) == compress_bodies(bodies, "zlib")


@pytest.mark.parametrize("compression", [None, "zlib", "lz4", "zstd"])
async def test_every_kind_of_send_carries_text_and_json(rocketmq, compression):
    await create_in_one_group(rocketmq.address, "t")
    received = []

    async def reply_to_all(messages):
        async for message in messages:
            received.append(message)
            if message.tag == "request":
                await message.reply(json=None)
            message.ack()

    async with (
        connect(rocketmq.address, timeout_s=30, **TRANSACTIONAL) as mq,
        mq.consumer("g", "t", from_="first") as messages,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(reply_to_all, messages)
        await mq.send("t", TEXT, compression=compression)
        await mq.send_batch("t", [TEXT, Outgoing(json=TEXT)], compression=compression)
        async with mq.transaction("t", json=TEXT, compression=compression):
            pass
        await mq.send_oneway("t", json=TEXT, compression=compression)
        reply = await mq.request("t", json=TEXT, tag="request", compression=compression)
        messages.stop()

    assert (b"null", None) == (reply.body, reply.json())
    assert [TEXT] * 2 == [message.text for message in received[:2]]
    assert [TEXT] * 4 == [message.json(str) for message in received[2:]]
    assert {compression} == {message.compression for message in received}
    assert {bool(compression)} == {len(message.stored_body) < 100 for message in received}


def test_the_shared_client_sends_a_delayed_and_compressed_object(rocketmq, monkeypatch):
    mq = SharedClient(rocketmq.address, timeout_s=30)
    try:
        mq.send("t", json={"text": TEXT}, delay=7200.5, compression="lz4")
    finally:
        mq.close()
    rocketmq.clock.advance(minutes=119)
    rocketmq.assert_not_delivered("t")
    rocketmq.clock.advance(minutes=2)
    message = rocketmq.assert_delivered("t")
    assert {"text": TEXT} == message.json()

    monkeypatch.setitem(sys.modules, "lz4.frame", None)
    with pytest.raises(UnsupportedCompression, match=r"dledger-py\[compression\]"):
        message.json()
