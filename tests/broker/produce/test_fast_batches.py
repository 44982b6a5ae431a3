"""Tests that the batch fast path produces the same log and responses as `MessageEncoder`."""

import struct
from importlib import import_module

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from dledger_py import native
from dledger_py.broker.produce import message_encoding, send_handler
from dledger_py.broker.produce.message_encoding import fast_batch
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.frame import Framer, encode_request
from dledger_py.remoting.wire.message import BatchItem, encode_batch_body
from dledger_py.remoting.wire.schema import encode
from tests.broker.harness import BrokerHarness

BATCH = 320
COMMON = BatchItem(3, b"body", b"UNIQ_KEY\x01U1\x02TAGS\x01TagA\x02")


class Pair:
    """Two brokers that get the same requests: one with the fast path, one without."""

    def __init__(self, folder, monkeypatch) -> None:
        self.monkeypatch = monkeypatch
        self.fast_path, self.plain = BrokerHarness(folder / "fast"), BrokerHarness(folder / "plain")
        self.taken = 0
        for harness in (self.fast_path, self.plain):
            for name, kind in (("orders", "SINGLE_TAG"), ("several", "MULTI_TAG")):
                harness.ask(
                    CreateTopic(
                        topic=name,
                        read_queue_nums=4,
                        write_queue_nums=4,
                        perm=6,
                        topic_filter_type=kind,
                    )
                )

    def _counted(self, *args):
        messages = fast_batch(*args)
        self.taken += messages is not None
        return messages

    def send(self, body: bytes, **fields):
        """Send to both brokers and assert that their responses and logs are identical."""
        answers = []
        for harness, encoder in ((self.fast_path, self._counted), (self.plain, lambda *_: None)):
            self.monkeypatch.setattr(message_encoding, "fast_batch", encoder)
            answers.append(ask(harness, body, **fields))
        assert answers[0] == answers[1]
        assert self.fast_path.ledger.data == self.plain.ledger.data
        assert self.fast_path.rates.put.total == self.plain.rates.put.total
        return answers[0]


def ask(harness, body, **fields):
    request = SendMessage(
        **{
            "producer_group": "pg",
            "topic": "orders",
            "queue_id": 1,
            "born_timestamp": 1_700_000_000_000,
            "batch": True,
            "properties": "UNIQ_KEY\x01B1\x02",
            **fields,
        }
    )
    frame = Framer().feed(encode_request(BATCH, 70, encode(request, BATCH), body))[0]
    harness.client.answers.clear()
    harness.routes.respond(harness.client, frame)
    harness.end_iteration()
    (answer,) = harness.client.answers
    return answer


@pytest.fixture
def pair(tmp_path, monkeypatch) -> Pair:
    monkeypatch.setattr(native, "compiled", import_module("dledger_py.native._hot_path"))
    return Pair(tmp_path, monkeypatch)


TAKEN = {
    "one": [COMMON],
    "several": [COMMON, BatchItem(0, b"", b""), BatchItem(-1, bytes(70_000), b"k\x01v\x02")],
    "not ASCII": [BatchItem(0, b"b", "k\x01ä\x02TAGS\x01已支付𝄞".encode())],
    "tag without an end": [BatchItem(0, b"b", b"TAGS\x01t")],
    "two tags, the last wins": [BatchItem(0, b"b", b"TAGS\x01a\x02TAGS\x01b\x02")],
    "tag behind another": [BatchItem(0, b"b", b"k\x01v\x02TAGS\x01a\x02k2\x01v\x02")],
}

LEFT = {
    "delayed": [COMMON, BatchItem(0, b"b", b"DELAY\x013\x02")],
    "timed": [BatchItem(0, b"b", b"TIMER_DELAY_MS\x013\x02")],
    "timed by its hour": [BatchItem(0, b"b", b"TIMER_DELIVER_MS\x013\x02")],
    "half": [BatchItem(0, b"b", b"TRAN_MSG\x01true\x02")],
    "not half": [BatchItem(0, b"b", b"TRAN_MSG\x01false\x02")],
    "overlong UTF-8": [BatchItem(0, b"b", b"k\x01\xe0\x80\x80\x02")],
    "a surrogate in UTF-8": [BatchItem(0, b"b", b"k\x01\xed\xa0\x80\x02")],
    "beyond Unicode": [BatchItem(0, b"b", b"k\x01\xf4\x90\x80\x80\x02")],
    "truncated UTF-8": [BatchItem(0, b"b", b"k\x01\xe5\xb7")],
    "not UTF-8": [BatchItem(0, b"b", b"k\x01\xff\x02")],
    "empty tag": [BatchItem(0, b"b", b"TAGS\x01\x02")],
    "a key that ends like the tag": [BatchItem(0, b"b", b"TAGS\x01a\x02MYTAGS\x01b\x02")],
    "none": [],
    "properties too long": [BatchItem(0, b"b", b"k\x01" + b"v" * 33_000 + b"\x02")],
}


@pytest.mark.parametrize("items", TAKEN.values(), ids=TAKEN)
def test_the_fast_path_handles_common_messages(pair, items) -> None:
    assert 0 == pair.send(encode_batch_body(items)).code
    assert 1 == pair.taken


@pytest.mark.parametrize("items", LEFT.values(), ids=LEFT)
def test_the_fast_path_leaves_special_messages_to_the_handler(pair, items) -> None:
    pair.send(encode_batch_body(items))
    assert 0 == pair.taken


def test_malformed_batches_are_rejected_identically_on_both_paths(pair) -> None:
    complete = encode_batch_body([COMMON, COMMON])
    sizes = [struct.pack(">i", size) for size in (-1, 0, 21, 22, 10_000)]
    body_sizes = [struct.pack(">i", size) for size in (-1, 3, 5, 10_000)]
    bodies = [complete[:at] for at in range(1, len(complete)) if at != len(complete) // 2]
    bodies += [size + complete[4:] for size in sizes]
    bodies += [complete[:16] + size + complete[20:] for size in body_sizes]
    for body in bodies:
        assert 13 == pair.send(body).code
    assert 0 == pair.taken


def test_both_paths_have_the_same_limits(pair, monkeypatch) -> None:
    monkeypatch.setattr(message_encoding, "BATCH_MESSAGES_MAX", 2)
    assert 0 == pair.send(encode_batch_body([COMMON] * 2)).code
    assert 13 == pair.send(encode_batch_body([COMMON] * 3)).code
    record_size = len(encode_batch_body([COMMON])) - 20 + 88 + 7
    monkeypatch.setattr(message_encoding, "BATCH_RECORDS_BYTES_MAX", 2 * record_size)
    assert 0 == pair.send(encode_batch_body([COMMON] * 2)).code
    monkeypatch.setattr(message_encoding, "BATCH_RECORDS_BYTES_MAX", 2 * record_size - 1)
    assert 13 == pair.send(encode_batch_body([COMMON] * 2)).code
    assert 2 == pair.taken


def test_the_fast_path_leaves_multi_tag_topics_and_ipv6_hosts_to_the_handler(
    pair, monkeypatch
) -> None:
    body = encode_batch_body([COMMON])
    assert 0 == pair.send(body, topic="several").code
    with monkeypatch.context() as patched:
        patched.setattr(send_handler, "client_host", lambda _context: bytes(20))
        assert 0 == pair.send(body).code
    for harness in (pair.fast_path, pair.plain):
        harness.context.store_host = bytes(20)
    assert 0 == pair.send(body).code
    assert 0 == pair.taken


@pytest.mark.parametrize("sys_flag", [0, 1, 2, 48, 0x301])
def test_both_paths_keep_and_drop_the_same_flags(pair, sys_flag) -> None:
    assert 0 == pair.send(encode_batch_body([COMMON]), sys_flag=sys_flag, reconsume_times=4).code
    assert 1 == pair.taken


WORDS = st.sampled_from(
    [b"TAGS", b"KEYS", b"", b"a", b"\xc3\xa4", b"\x01", b"\x02", b"DELAY", b"0"]
)
TEXTS = st.lists(WORDS | st.sampled_from([b"\x01", b"\x02"]), max_size=14).map(b"".join)


@settings(
    deadline=None,
    max_examples=3 * settings.default.max_examples,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(st.lists(st.builds(BatchItem, st.integers(-9, 9), st.binary(max_size=9), TEXTS), max_size=4))
def test_both_paths_store_any_batch_identically(pair, items) -> None:
    pair.send(encode_batch_body(items))
