"""The C and Python code produce the same log, responses and state from the same received bytes."""

import gc
import sys
from random import Random

import pytest

from dledger_py.broker.produce import fast_sends
from dledger_py.broker.state.effects import IndexMessages
from dledger_py.broker.state.put_messages import HEAD
from dledger_py.broker.state.queues import QueueRange
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.broker.store.consume_queues import ConsumeQueue
from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.remoting.wire.frame import Framer
from tests.broker.produce.example_sends import COMMON, SPECIAL, V2
from tests.native.broker_pairs import Pair, batch, framed, items, send
from tests.native.mutations import mutated, seeds
from tests.remoting.captures import FOLDER, read


@pytest.fixture
def pair(tmp_path, both) -> Pair:
    return Pair(tmp_path, both, deduplication_messages=1000)


def receive_as_new(pair: Pair, data: bytes) -> int:
    """Forget the earlier sends first, because the C code declines a unique id that is reused."""
    for harness in pair.brokers:
        harness.deduplication_cache.start()
    return pair.receive(data)


def test_captured_java_send_is_handled_in_c(pair) -> None:
    data = read((FOLDER / "java-310.txt").read_text()).data
    pair.create(Framer().feed(data)[0].fields["b"])

    assert 1 == pair.receive(data)
    assert 1 == pair.both.taken["render_answers"]


@pytest.mark.sampled(2)
@seeds
def test_c_and_python_agree_on_a_captured_go_send_and_its_mutations(pair, seed) -> None:
    random, data = Random(seed), read((FOLDER / "go-10.txt").read_text()).data
    pair.create("golden")
    headers = [mutated(data[8:].removesuffix(b"hello"), random) for _ in range(600)]

    assert 1 == pair.receive(data)
    assert 30 < sum(receive_as_new(pair, framed(variant, b"body")) for variant in headers)


def test_c_and_python_agree_on_all_captured_sends(pair) -> None:
    pair.create("golden")
    for file in sorted(FOLDER.glob("*-310*.txt")):
        pair.receive(read(file.read_text()).data)

    assert 5 < pair.brokers[1].rates.put.total


def test_common_sends_are_handled_in_c_and_special_sends_in_python(pair) -> None:
    assert len(COMMON) == sum(
        receive_as_new(pair, send(1, name.encode(), **fields)) for name, fields in COMMON.items()
    )
    assert 0 == sum(
        receive_as_new(pair, send(1, name.encode(), **fields)) for name, fields in SPECIAL.items()
    )


TEXTS = {
    True: [*rb"\u5df2\u652F \ud834\udd1e \udbff\udfff \u007f\u0080\u07ff\u0800\uffff".split()],
    False: [
        *rb"\ud834 \udd1e \ud834\u0041 \udd1e\ud834 \ud834\ud834 \u12 \u12g4 \x".split(),
        *b"\xc0\x80 \x80 \xe5\xb7 \xed\xa0\x80 \xf4\x90\x80\x80 \xf8\x88\x80\x80".split(),
    ],
}


@pytest.mark.parametrize("is_valid", TEXTS)
def test_c_code_handles_exactly_the_valid_escapes_and_encodings(pair, is_valid) -> None:
    for number, text in enumerate(TEXTS[is_valid]):
        header = send(number, b"")[8:].replace(b"a long tag", text)

        assert is_valid == pair.receive(framed(header, b"body")), text


@pytest.mark.sampled(2)
@seeds
def test_c_and_python_agree_on_mutated_delayed_half_and_chinese_sends(pair, seed) -> None:
    random, taken = Random(seed), 0
    kinds = ("tag that is not ASCII", "delayed", "timed", "half message", "delayed half message")
    for number in range(600):
        header = send(number, b"", **COMMON[random.choice(kinds)])[8:]
        header = header.replace("𝄞".encode(), random.choice(["𝄞".encode(), rb"\ud834\udd1e"]))
        start = header.index(b'"i":"')
        header = header[:start] + mutated(header[start:], random)
        taken += receive_as_new(pair, 2 * framed(header, b"%d" % number))

    assert 30 < taken < 600


def test_one_entry_can_combine_several_connections_topics_and_queues(pair) -> None:
    sends = [send(n, b=("orders", "other")[n % 5 > 2], e=str(n % 4)) for n in range(30)]

    assert 31 == pair.receive(b"".join(sends[:9]), send(-(2**31) + 1), b"".join(sends[9:]))


@pytest.mark.parametrize("count, body_bytes", [(600, 1), (80, 10_000)])
def test_c_and_python_end_a_full_entry_at_the_same_message(
    pair, monkeypatch, count, body_bytes
) -> None:
    monkeypatch.setattr(fast_sends, "_PART_BYTES", 1 << 30)  # No round starts early.
    assert count - 1 == pair.receive(b"".join(send(n, bytes(body_bytes)) for n in range(count)))


def test_duplicates_are_left_to_python(pair) -> None:
    assert (1, 0) == (pair.receive(send(1) * 2), pair.receive(send(1)))


def test_c_and_python_agree_on_a_message_that_is_changed_and_changed_back(pair) -> None:
    assert 2 == pair.receive(send(1, b"on") + send(1, b"off") + send(2) + send(1, b"on") * 2)
    assert 0 == pair.receive(send(1, b"on") + send(1, b"off"))
    assert 5 == pair.brokers[1].rates.put.total


def test_without_deduplication_every_send_is_stored(tmp_path, both) -> None:
    assert 2 == Pair(tmp_path, both, deduplication_messages=0).receive(send(1) * 2)


def test_c_and_python_agree_when_a_topic_is_deleted_while_its_sends_are_batched(pair) -> None:
    for harness in pair.brokers:
        harness.put(DeleteTopic(topic="other"))

    assert 2 == pair.receive(send(1) + send(2, b="other"))
    assert 1 == pair.brokers[1].rates.put_refused.total


def test_c_and_python_agree_on_batches_mixed_with_single_sends(pair) -> None:
    assert 3 == pair.receive(send(9) + batch(items(1, 2, 3)), batch(items(4), V2, f="1", j="2"))
    assert 0 == pair.receive(batch(items(5), m="false"))


def test_fully_or_partly_duplicate_batch_is_left_to_python(pair) -> None:
    assert 1 == pair.receive(batch(items(1, 2, 3)) * 2)
    assert 0 == pair.receive(batch(items(1, 2, 3)), batch(items(2, 3)))
    assert 3 == pair.brokers[1].rates.put.total


def test_c_and_python_agree_on_a_batch_that_does_not_fit_in_the_entry(pair) -> None:
    assert 1 == pair.receive(batch(items(*range(500))) + batch(items(*range(500, 513))))


def test_c_and_python_agree_on_a_rejected_batch_next_to_a_stored_batch(pair) -> None:
    for harness in pair.brokers:
        harness.put(DeleteTopic(topic="other"))

    assert 2 == pair.receive(batch(items(1, 2)) + batch(items(3, 4, 5), b="other"))
    assert 3 == pair.brokers[1].rates.put_refused.total


@pytest.mark.sampled(1)
@seeds
def test_c_and_python_agree_on_mutated_batches_sent_twice(pair, seed) -> None:
    random = Random(seed)
    frames = [batch(mutated(items(n, n + 1), random)) for n in range(1000, 1600, 2)]

    assert 30 < sum(map(pair.receive, frames + frames)) < 200


def test_c_and_python_agree_on_properties_near_the_buffer_size(pair) -> None:
    sends = [send(n, i=f"UNIQ_KEY\x01U{n}\x02k\x01" + "v" * n) for n in range(3950, 4100)]

    assert 0 < sum(map(pair.receive, sends)) < len(sends)


def test_c_code_handles_no_sends_on_a_follower(pair) -> None:
    for harness in pair.brokers:
        harness.leadership.leads = False

    assert 0 == pair.receive(send(1))


def test_c_code_does_not_consume_an_incomplete_frame(pair) -> None:
    whole = send(1)

    assert 0 == sum(pair.receive(whole[:end]) for end in range(len(whole)))


@pytest.mark.sampled(2)
@seeds
def test_c_and_python_agree_on_mutated_frames(pair, seed) -> None:
    random, taken = Random(seed), 0
    for number in range(600):
        header = mutated(send(number, b"")[8:], random)
        taken += pair.receive(framed(header, b"body"), mutated(send(-number, b"other"), random))

    assert 100 < taken < 1000


def test_sends_do_not_leak_objects(pair) -> None:
    harness = pair.brokers[1]
    special = send(1, b"1", **COMMON["timed"]) + send(2, b"2", b="other", **COMMON["half message"])
    data = memoryview(special + b"".join(map(send, range(300, 398))) + batch(items(3, 4)) * 2)

    def blocks_after(rounds: int) -> int:
        for _ in range(rounds):
            messages, sends = [], []
            compiled, rules = pair.both, harness.fast_sends._rules
            gathered = (messages, sends, {}, [], {}, 512, 1 << 20)
            cached = (bytearray(1), -1)
            compiled.read_sends(data, None, bytes(8), 1, 512, rules, gathered, cached, None, False)
            assert 102 == len(messages)
            assert compiled.render_answers(sends[:2], [(0, 0)] * 2, (bytes(16),) * 6)
            messages = messages[2:]
            payload = compiled.encode_put_messages(1, messages)
            topic, queue_id, *_ = messages[0]
            tables = ({topic: TopicConfig(name=topic)}, {topic: {queue_id: QueueRange(0, 1000)}})
            replies, effects, _ = compiled.apply_put_messages(payload, 9, *tables, IndexMessages)
            tails = {topic: {queue_id: ConsumeQueue(0, 1000, bytearray(20))}}
            assert (effects, 2000) == compiled.append_units(2 * effects, tails, 1 << 20)
            assert compiled.render_answers(sends, replies + replies[:2], (bytes(16),) * 6)
        gc.collect()
        return sys.getallocatedblocks()

    before = blocks_after(5)

    assert blocks_after(1000) - before < 500


def test_a_large_read_starts_rounds_before_its_rest_is_parsed(pair) -> None:
    harness, sizes = pair.brokers[1], [40_000] * 7 + [300_000, 10]
    data = b"".join(send(number, bytes(size)) for number, size in enumerate(sizes))
    handle, received = harness.routes.bulk.try_handle_bulk, memoryview(data + send(99)[:-1])

    assert (len(sizes), len(data)) == pair.both.run(True, handle, harness.client, received, 99)
    assert [4, 4] == [HEAD.unpack_from(payload)[-1] for payload, _done in harness.ledger.proposed]
    assert 1 == harness.context.put_batch.waiting
