"""Tests that the send fast path produces the same log and responses as `SendHandler`."""

from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from attrs import evolve
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from dledger_py import native
from dledger_py.broker.state.archive import Archive
from dledger_py.ledger.errors import Busy, Indefinite, NotLeader
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.remoting.wire.frame import Frame, Framer, encode_request
from tests.broker.harness import BrokerHarness, header
from tests.broker.produce.example_sends import (
    COMMON,
    HALF,
    SPECIAL,
    V2,
    common_send,
    totals,
)

OPAQUE = 1_000_000


@pytest.fixture(autouse=True)
def _extension(monkeypatch) -> None:
    monkeypatch.setattr(native, "compiled", import_module("dledger_py.native._hot_path"))


class Pair:
    """Two brokers that get the same requests: one with the fast path, one without."""

    def __init__(self, folder: Path, deduplication_messages: int = 0, **how) -> None:
        self.fast_path, self.plain = (
            BrokerHarness(folder / name, deduplication_messages=deduplication_messages, **how)
            for name in ("fast", "plain")
        )
        self.taken = 0

    def deliver(self, harness: BrokerHarness, data: bytes, connection=None) -> None:
        """Offer a frame to the fast path if the broker has one, and otherwise to the handler."""
        connection = connection or harness.client
        offer = harness.fast_sends.try_handle_bulk
        if harness is self.fast_path and offer(connection, memoryview(data), 1)[0]:
            self.taken += 1
        else:
            assert harness.routes.respond(connection, Framer().feed(data)[0]) is None

    def both(self, action: Callable[[BrokerHarness], object]) -> None:
        action(self.fast_path)
        action(self.plain)

    def send(self, fields: dict[str, str], body: bytes = b"body", **how) -> Frame | None:
        """Send to both brokers and assert that their responses and logs are identical."""
        answers = [
            self.ask(harness, fields, body, **how) for harness in (self.fast_path, self.plain)
        ]
        assert answers[0] == answers[1]
        assert self.fast_path.ledger.data == self.plain.ledger.data
        assert totals(self.fast_path) == totals(self.plain)
        assert self.fast_path.client.completed_bytes == self.plain.client.completed_bytes
        return answers[0]

    def ask(self, harness: BrokerHarness, fields: dict[str, str], body: bytes, one_way=False):
        connection = harness.client
        before = connection.completed
        self.deliver(harness, encode_request(V2, OPAQUE, fields, body, one_way=one_way))
        harness.end_iteration()
        assert connection.completed == before + 1
        matching = [answer for answer in connection.answers if answer.opaque == OPAQUE]
        connection.answers.clear()
        return matching[0] if matching else None


@pytest.fixture
def pair(tmp_path) -> Pair:
    return opened(Pair(tmp_path))


def opened(pair: Pair) -> Pair:
    topic = CreateTopic(topic="orders", read_queue_nums=4, write_queue_nums=4, perm=6)
    pair.both(lambda harness: harness.ask(topic))
    return pair


def test_both_paths_store_and_respond_to_a_common_send_identically(pair) -> None:
    for body in (b"y", b"x", bytes(100_000)):
        reply = header(SendMessage, pair.send(common_send(), body))
        assert "0A0B0C" == reply.transaction_id
    assert 3 == pair.taken
    assert (3, 100_002) == (pair.fast_path.rates.put.total, pair.fast_path.rates.put_bytes.total)


@pytest.mark.parametrize("changed", COMMON.values(), ids=COMMON)
def test_the_fast_path_handles_common_messages(pair, changed) -> None:
    pair.send(common_send() | changed)
    assert 1 == pair.taken


@pytest.mark.parametrize("changed", SPECIAL.values(), ids=SPECIAL)
def test_the_fast_path_leaves_special_messages_to_the_handler(pair, changed) -> None:
    pair.send(common_send() | changed)
    assert 0 == pair.taken


@pytest.mark.parametrize("missing", "abe")
def test_a_missing_required_field_is_rejected_identically_on_both_paths(pair, missing) -> None:
    fields = common_send()
    del fields[missing]
    answer = pair.send(fields)
    assert 1 == answer.code
    assert "missing" in answer.remark
    assert 0 == pair.taken


def test_consumer_retries_are_limited_identically_on_both_paths(pair) -> None:
    pair.both(lambda harness: harness.beat("shop", "orders"))
    retry = common_send(topic="%RETRY%shop", queue_id=0, reconsume_times=17)
    pair.send(retry)
    assert 0 == pair.taken
    assert "%DLQ%shop" in pair.plain.machine.topics


def test_the_fast_path_leaves_the_choice_of_a_queue_to_the_handler(pair) -> None:
    topic = CreateTopic(topic="one", read_queue_nums=1, write_queue_nums=1, perm=6)
    pair.both(lambda harness: harness.ask(topic))
    assert "0" == pair.send(common_send(topic="one", queue_id=-1)).fields["queueId"]
    assert 0 == pair.taken


def test_the_fast_path_leaves_one_way_sends_to_the_handler(pair) -> None:
    assert pair.send(common_send(), one_way=True) is None
    assert (0, 1) == (pair.taken, pair.fast_path.rates.put.total)


def test_the_fast_path_is_off_on_followers_and_on_full_disks(pair) -> None:
    pair.fast_path.leadership.leads = False
    data = encode_request(V2, OPAQUE, common_send(), b"body")
    pair.deliver(pair.fast_path, data)
    assert 1 == len(pair.fast_path.leadership.relayed)

    pair.fast_path.leadership.leads = True
    for harness in (pair.fast_path, pair.plain):
        harness.free_bytes = 1
        harness.disk.check()
    pair.send(common_send())
    assert 0 == pair.taken


def test_both_paths_have_the_same_size_limit(tmp_path) -> None:
    pair = Pair(tmp_path)
    for harness in (pair.fast_path, pair.plain):
        harness.change_settings(max_message_bytes=10)
        harness.ask(CreateTopic(topic="orders", read_queue_nums=4, write_queue_nums=4, perm=6))
    pair.send(common_send(), bytes(10))
    assert 1 == pair.taken
    pair.send(common_send(), bytes(11))
    assert 1 == pair.taken


@pytest.mark.parametrize(
    "changed",
    [
        {"perm": 4},
        {"write_queue_nums": 1, "read_queue_nums": 1},
        {"topic_filter_type": "MULTI_TAG"},
    ],
    ids=["read only", "fewer queues", "tags of several"],
)
def test_the_fast_path_notices_a_changed_topic(pair, changed) -> None:
    pair.send(common_send())
    topic = CreateTopic(topic="orders", read_queue_nums=4, write_queue_nums=4, perm=6)
    pair.both(lambda harness: harness.ask(evolve(topic, **changed)))
    pair.send(common_send())
    assert 1 == pair.taken


def test_the_fast_path_notices_that_a_topic_has_filled_the_archive(pair, monkeypatch) -> None:
    assert 0 == pair.send(common_send()).code
    monkeypatch.setattr(Archive, "is_over_limit", True)
    assert 0 == pair.send(common_send()).code
    monkeypatch.setattr(Archive, "exceeds_share", lambda _archive, topic: topic == "orders")

    assert (14, 2) == (pair.send(common_send()).code, pair.taken)


def test_the_fast_path_notices_a_restored_snapshot(pair) -> None:
    pair.send(common_send())
    for harness in (pair.fast_path, pair.plain):
        topics = harness.machine.topics
        topics.by_name = topics.by_name | {"orders": evolve(topics.by_name["orders"], perm=4)}
    pair.send(common_send())
    assert 1 == pair.taken


def test_sends_to_a_concurrently_deleted_topic_are_rejected_on_both_paths(pair) -> None:
    def action(harness: BrokerHarness) -> None:
        harness.put(DeleteTopic(topic="orders"))
        data = encode_request(V2, 70, common_send(), b"late")
        pair.deliver(harness, data)
        harness.end_iteration()

    pair.both(action)
    answers = [
        [answer for answer in harness.client.answers if answer.opaque == 70]
        for harness in (pair.fast_path, pair.plain)
    ]
    assert answers[0] == answers[1]
    assert 17 == answers[0][0].code
    assert 1 == pair.taken
    assert totals(pair.fast_path) == totals(pair.plain)


@pytest.mark.parametrize("error", [NotLeader(None), Busy("full"), Indefinite("lost")])
def test_failed_proposals_get_the_same_response_on_both_paths(pair, error) -> None:
    for harness in (pair.fast_path, pair.plain):
        for opaque in (1, 2):
            data = encode_request(V2, opaque, common_send(), b"body")
            pair.deliver(harness, data)
        harness.batch.propose()
        harness.ledger.refuse(error)
    assert pair.fast_path.client.answers[-2:] == pair.plain.client.answers[-2:]
    assert 2 == pair.taken
    assert totals(pair.fast_path) == totals(pair.plain)


def test_each_connection_gets_the_responses_to_its_own_sends(pair) -> None:
    harness = pair.fast_path
    clients = [harness.connect() for _ in range(3)]
    for opaque, number in enumerate((0, 0, 1, 2, 0, 2), 1):
        data = encode_request(V2, opaque, common_send(), b"body")
        pair.deliver(harness, data, clients[number])
    clients[1].close()
    harness.end_iteration()
    assert [[1, 2, 5], [], [4, 6]] == [[a.opaque for a in c.answers] for c in clients]
    assert [3 * len(data), 0, 2 * len(data)] == [client.completed_bytes for client in clients]
    assert 6 == pair.taken


@pytest.mark.parametrize("topic_type", ["NORMAL", "FIFO", "DELAY", "TRANSACTION", "LITE", "MIXED"])
def test_the_fast_path_handles_exactly_the_types_that_a_topic_accepts(tmp_path, topic_type) -> None:
    pair = Pair(tmp_path, checks_types=True, mixed=True)
    topic = CreateTopic(
        topic="orders",
        read_queue_nums=4,
        write_queue_nums=4,
        perm=6,
        attributes=f"+message.type={topic_type}",
    )
    pair.both(lambda harness: harness.ask(topic))
    kinds = ("no tag", "message group", "timed", "half message")

    codes = [pair.send(common_send() | COMMON[kind]).code for kind in kinds]

    assert {"LITE": 0, "MIXED": 4}.get(topic_type, 1) == codes.count(0) == pair.taken


@pytest.mark.parametrize("outcome", ["stored", "failed", "stored next to a rejected send"])
def test_half_messages_count_towards_the_limit_once(pair, outcome) -> None:
    harness = pair.fast_path
    harness.halves.half_messages_max = 2
    data = encode_request(V2, 1, common_send() | COMMON["half message"], b"body")
    if "rejected" in outcome:
        harness.put(DeleteTopic(topic="orders"))
        pair.deliver(harness, encode_request(V2, 1, common_send(), b"body"))
    before = pair.taken
    for _ in range(3):
        pair.deliver(harness, data)
    assert 2 == pair.taken - before

    harness.batch.propose()
    harness.ledger.refuse(Busy("full")) if outcome == "failed" else harness.end_iteration()

    assert 0 == harness.halves._unstored_count
    assert (0 if outcome == "failed" else 2) == len(harness.machine.transactions)


WORDS = st.sampled_from(
    [
        *("UNIQ_KEY", "TAGS", "KEYS", "WAIT", "true", "U1", "", "a", "ä", "𝄞", "\x01", "\x02", "0"),
        *("DELAY", "DELAY\x012\x02", "TIMER_DELAY_MS\x01", "70", "REAL_TOPIC", HALF),
    ]
)
TEXTS = st.lists(WORDS | st.sampled_from(["\x01", "\x02"]), max_size=14).map("".join)


@settings(
    deadline=None,
    max_examples=3 * settings.default.max_examples,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(text=TEXTS, queue=st.sampled_from(["0", "3", "00", "+1", " 2"]), flags=st.integers(-1, 9))
def test_both_paths_store_any_properties_identically(pair, text, queue, flags) -> None:
    pair.send(common_send() | {"i": text, "e": queue, "h": str(flags)})
    pair.send(common_send() | {"i": text + "\x02UNIQ_KEY\x01U9\x02"})


@settings(
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(texts=st.lists(TEXTS.map("{}\x02UNIQ_KEY\x01U9\x02".format) | TEXTS, max_size=4))
def test_both_paths_detect_duplicates(tmp_path, texts) -> None:
    with TemporaryDirectory(dir=tmp_path) as folder:
        pair = opened(Pair(Path(folder), 1000))
        for text in (*texts, *reversed(texts)):
            pair.send(common_send() | {"i": text})
        rates = [harness.rates for harness in (pair.fast_path, pair.plain)]
    assert rates[0].put_duplicates.total == rates[1].put_duplicates.total


@pytest.mark.parametrize("kind", ["no tag", "delayed", "timed", "half message"])
def test_the_fast_path_leaves_duplicates_to_the_handler(tmp_path, kind) -> None:
    pair = opened(Pair(tmp_path, 1000))
    first = pair.send(common_send() | COMMON[kind])
    assert first == pair.send(common_send() | COMMON[kind])
    assert (1, 1, 1) == (
        pair.taken,
        pair.fast_path.rates.put.total,
        pair.fast_path.rates.put_duplicates.total,
    )
