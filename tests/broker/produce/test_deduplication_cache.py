"""Tests of the deduplication cache's lookups, eviction and loading from the log."""

from collections.abc import Iterator

import pytest
from attrs import frozen
from hypothesis import given
from hypothesis import strategies as st

from dledger_py.broker.produce import deduplication_cache
from dledger_py.broker.produce.deduplication_cache import DeduplicationCache, PayloadLocation
from dledger_py.broker.produce.message_identity import (
    destination_topic,
    identified_records,
    identity_of,
)
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.topics_and_groups import DeleteTopic
from dledger_py.broker.state.put_messages import Message, decode_put_messages, encode_put_messages
from dledger_py.broker.state.queues import Queues
from dledger_py.broker.state.topics import TopicConfig, Topics
from dledger_py.ledger.machine import Applied
from dledger_py.ledger.persistence.log_commands import Payload
from dledger_py.remoting.wire.message import encode_record, pack_host

HOST = pack_host("10.0.0.1", 10911)
NOW_MS = 1_700_000_000_000
TOPICS = ("orders", "stock", "SCHEDULE_TOPIC_XXXX", "%RETRY%shop", "RMQ_SYS_TRANS_HALF_TOPIC")


@frozen
class Entry:
    index: int
    position: int
    payload: memoryview
    term: int = 1


def record(key: str, body: bytes = b"x", topic: str = "orders", more: str = "") -> bytes:
    return encode_record(
        queue_id=0,
        flag=0,
        sys_flag=0,
        born_timestamp_ms=1,
        born_host=HOST,
        store_timestamp_ms=NOW_MS,
        store_host=HOST,
        body=body,
        topic=topic,
        properties=f"A\x01b\x02UNIQ_KEY\x01{key}\x02{more}".encode(),
    )


def message(key: str, body: bytes = b"x", topic: str = "orders", more: str = "") -> Message:
    return topic, 0, 0, record(key, body, topic, more)


def identity(key: str, body: bytes = b"x", topic: str = "orders") -> int:
    data = record(key, body)
    return identity_of(data, 0, len(data), topic)


class Log:
    """A sequence of log entries, and the results that members cache when they apply them."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.places: list[PayloadLocation] = []
        """For each message that was stored in a queue, the location of its entry."""
        self.end = 1_000_000
        self.topics, self.queues = Topics(), Queues()
        self.topics.put([TopicConfig(name=name) for name in TOPICS], 0)

    def put(self, *messages: Message, stamped_ms: int = NOW_MS) -> tuple[Entry, Applied]:
        entry = self.append(encode_put_messages(stamped_ms, messages))
        applied = self.queues.put(decode_put_messages(entry.payload), self.topics, entry.position)
        place = (entry.position, len(entry.payload))
        self.places += [place for reply in applied.reply if isinstance(reply, tuple)]
        return entry, applied

    def append(self, payload: bytes) -> Entry:
        entry = Entry(len(self.entries) + 1, self.end, memoryview(payload))
        self.entries.append(entry)
        self.end += len(payload) + 40
        return entry

    def between(self, first: int, last: int) -> list[Payload]:
        """Return the payloads as slices of a larger buffer."""
        return [
            (bytearray(b"before%b" % entry.payload), 6, 6 + len(entry.payload), entry.position)
            for entry in self.entries[first - 1 : last]
        ]


@pytest.fixture
def log() -> Log:
    return Log()


def leader_cache(count: int) -> DeduplicationCache:
    """Return a cache in the state that it has on the leader."""
    cache = DeduplicationCache(count)
    cache.start()
    return cache


@pytest.fixture
def cache(log: Log) -> DeduplicationCache:
    return leader_cache(10)


def test_a_message_is_found_by_topic_and_id(log, cache) -> None:
    cache.applied(*log.put(message("U1"), message("U2", topic="stock"), message("U3", b"y")))

    assert log.places == [
        cache.find(identity("U1")),
        cache.find(identity("U2", topic="stock")),
        cache.find(identity("U3", b"y")),
    ]
    others = [
        identity("U1", topic="stock"),
        identity("U4"),
        identity("U", b""),
    ]
    assert [None] * 3 == [cache.find(wanted) for wanted in others]
    assert 3 == len(cache)


def test_an_empty_cache_finds_nothing(cache) -> None:
    assert (None, 0) == (cache.find(identity("U1")), len(cache))


KEYS = st.text(st.sampled_from("0Aé \x01U"), min_size=1, max_size=4)
MORE = st.sampled_from(["", "W\x01true\x02", "UNIQ_KEY\x01again\x02", "UNIQ_KEY\x01open"])
BODIES = st.sampled_from([b"", b"UNIQ_KEY\x01A\x02", b"x" * 300, b"UNIQ_KEY\x01"])
MESSAGES = st.builds(message, KEYS, BODIES, st.sampled_from(["orders", "stock"]), MORE)


@given(st.lists(st.lists(MESSAGES, min_size=1, max_size=6), max_size=5))
def test_each_message_is_found_regardless_of_its_neighbours(entries) -> None:
    log, cache, newest = Log(), leader_cache(1000), {}
    for wanted in entries:
        cache.applied(*log.put(*wanted))
        for (topic, _, _, data), place in zip(wanted, log.places[-len(wanted) :], strict=True):
            newest[identity_of(data, 0, len(data), topic)] = place

    assert newest == {wanted: cache.find(wanted) for wanted in newest}
    assert len(newest) == len(cache)


@given(st.lists(st.lists(MESSAGES, min_size=1, max_size=6), max_size=5))
def test_identities_are_the_same_before_and_after_storing(batches) -> None:
    cache = leader_cache(1000)
    for batch in batches:
        records = [data for topic, _, _, data in batch if topic == "orders"]
        found = [identity_of(data, 0, len(data), "orders") for data in records]
        assert [known for known in found if known] == cache.identities_of("orders", records)


def test_unique_ids_of_different_lengths_are_found(log, cache) -> None:
    cache.applied(*log.put(message("12345678"), message("123", more="W\x01ab\x02")))
    assert log.places == [cache.find(identity("12345678")), cache.find(identity("123"))]


def test_a_message_without_a_unique_id_is_not_cached(log, cache) -> None:
    bare = encode_record(
        queue_id=0,
        flag=0,
        sys_flag=0,
        born_timestamp_ms=1,
        born_host=HOST,
        store_timestamp_ms=NOW_MS,
        store_host=HOST,
        body=b"x",
        topic="orders",
    )
    cache.applied(*log.put(("orders", 0, 0, bare)))
    cache.read_entry()
    assert 0 == len(cache)
    assert 0 == identity_of(bare, 0, len(bare), "orders")


def test_the_newer_of_two_messages_with_the_same_identity_is_found(log, cache) -> None:
    for _ in range(2):
        cache.applied(*log.put(message("U1")))
        cache.read_entry()
    assert log.places[1] == cache.find(identity("U1"))
    assert 1 == len(cache)


def test_delayed_and_half_messages_are_cached_under_their_destination_topic(log, cache) -> None:
    deferred = "REAL_TOPIC\x01orders\x02REAL_QID\x010\x02"
    half = message("U2", topic="RMQ_SYS_TRANS_HALF_TOPIC", more=deferred)
    cache.applied(*log.put(message("U1", topic="SCHEDULE_TOPIC_XXXX", more=deferred), half))
    for candidate in (cache, loaded_from(log, 10)):
        assert log.places == [candidate.find(identity("U1")), candidate.find(identity("U2"))]


def test_retries_are_not_cached(log, cache) -> None:
    back = "REAL_TOPIC\x01%RETRY%shop\x02REAL_QID\x010\x02"
    cache.applied(*log.put(message("U1")))
    cache.applied(*log.put(message("U1", topic="SCHEDULE_TOPIC_XXXX", more=back)))
    cache.applied(*log.put(message("U1", topic="%RETRY%shop")))
    cache.read_entry()
    for candidate in (cache, loaded_from(log, 10)):
        assert log.places[0] == candidate.find(identity("U1"))
        assert 1 == len(candidate)

    data = record("U1", more=back)
    assert destination_topic(data, 0, len(data), "SCHEDULE_TOPIC_XXXX") is None
    assert destination_topic(data, 0, len(data), "%DLQ%shop") is None
    assert destination_topic(record("U1"), 0, len(data), "SCHEDULE_TOPIC_XXXX") is None


def test_messages_that_were_not_stored_in_a_queue_are_not_cached(log, cache) -> None:
    cache.applied(*log.put(message("U1", topic="gone"), message("U2")))
    assert (None, log.places[0]) == (
        cache.find(identity("U1", topic="gone")),
        cache.find(identity("U2")),
    )


def test_only_commands_that_put_messages_are_cached(log, cache) -> None:
    _entry, applied = log.put(message("U1"))
    other = log.append(encode_command(DeleteTopic(stamped_ms=1, name="orders")))
    cache.applied(other, applied)
    cache.read_entry()
    assert 0 == len(cache)


def test_the_cache_keeps_the_newest_messages_and_evicts_most_older_ones(log, cache) -> None:
    for number in range(95):
        cache.applied(*log.put(message(f"U{number}")))
    found = [cache.find(identity(f"U{number}")) for number in range(95)]

    assert log.places[85:] == found[85:]
    assert 10 <= len(cache) <= 16
    assert [None] * 75 == found[:75]


def test_lookups_stay_correct_after_any_number_of_generations(log, cache, monkeypatch) -> None:
    monkeypatch.setattr(deduplication_cache, "_GENERATION_MAX", 9)
    denied = 0
    for number in range(200):
        cache.applied(*log.put(message(f"U{number}")))
        assert all(identity(f"U{n}") in cache for n in range(max(0, number - 9), number + 1))
        denied += identity(f"U{number - 20}") not in cache
    assert denied == 200, "evicted messages are reported as absent"
    assert 4 <= cache._generation <= 9


def test_a_large_entry_fits_a_small_cache(log, cache) -> None:
    entry = [message(f"U{number}") for number in range(3000)]
    cache.applied(*log.put(*entry))
    assert log.places[-10:] == [cache.find(identity(f"U{n}")) for n in range(2990, 3000)]


# --- identities supplied by the proposer ----------------------------------------------------------


def test_an_entry_whose_identities_are_known_is_not_read(log, cache) -> None:
    entry, applied = log.put(message("U1"), message("U2"))
    cache.applied(entry, applied)
    cache.completed(applied.reply, {7: 0, 8: 1}.keys())
    assert [*log.places, None] == [cache.find(wanted) for wanted in (7, 8, identity("U1"))]

    entry, applied = log.put(message("U3"), message("U4"), message("U5"))
    cache.applied(entry, applied)
    cache.completed(applied.reply, {9: 0}.keys(), [10, 10])
    assert [log.places[2], log.places[4], None] == [
        cache.find(wanted) for wanted in (9, 10, identity("U3"))
    ]


@pytest.mark.parametrize(
    "complete",
    [
        lambda cache, applied: cache.completed(applied.reply, [7]),
        lambda cache, applied: cache.completed(list(applied.reply), [7, 8]),
        lambda cache, applied: (cache.read_entry(), cache.completed(applied.reply, [7, 8])),
    ],
    ids=["not all have one", "another entry", "read already"],
)
def test_an_entry_with_unknown_identities_is_read(log, cache, complete) -> None:
    entry, applied = log.put(message("U1"), message("U2"))
    cache.applied(entry, applied)
    complete(cache, applied)
    assert log.places == [cache.find(identity("U1")), cache.find(identity("U2"))]
    assert cache.find(7) is None


def test_messages_before_the_oldest_position_are_not_found(log, cache) -> None:
    cache.applied(*log.put(message("U1")))
    cache.applied(*log.put(message("U2")))
    cache.oldest_position = log.places[1][0]
    assert [None, log.places[1]] == [cache.find(identity(key)) for key in ("U1", "U2")]
    cache.start()
    assert 0 == cache.oldest_position


# --- leader changes -------------------------------------------------------------------------------


def loaded_from(log: Log, count: int, first: int = 1, age_max_ms: int = 1000) -> DeduplicationCache:
    cache = DeduplicationCache(count)
    cache.load(first, len(log.entries), log.between, age_max_ms)
    return cache


def test_a_follower_has_an_empty_cache(log) -> None:
    cache = DeduplicationCache(10)
    cache.applied(*log.put(message("U1")))
    cache.read_entry()
    assert 0 == len(cache)

    cache.start()
    cache.applied(*log.put(message("U2")))
    cache.read_entry()
    assert 1 == len(cache)
    cache.applied(*log.put(message("U3")))

    cache.stop()
    cache.read_entry()
    assert 0 == len(cache)


def test_a_loaded_cache_finds_earlier_messages(log) -> None:
    for number in range(300):
        log.put(message(f"U{number}"), message(f"U{number}", topic="stock"))
        log.append(encode_command(DeleteTopic(stamped_ms=NOW_MS, name="none")))
    cache = loaded_from(log, 100)
    found = [cache.find(identity(f"U{number}")) for number in range(300)]

    assert log.places[500::2] == found[250:]
    assert log.places[-1] == cache.find(identity("U299", topic="stock"))
    assert found[0] is None


def test_loaded_and_newly_applied_messages_merge_into_one_cache(log, cache) -> None:
    log.put(message("U1"), message("U2"))
    older = loaded_from(log, 10)
    cache.applied(*log.put(message("U3"), message("U1")))
    cache.applied(*log.put(message("U4")))
    cache.add_older(older)
    cache.applied(*log.put(message("U5")))

    assert [log.places[at] for at in (3, 1, 2, 4, 5)] == [
        cache.find(identity(key)) for key in ("U1", "U2", "U3", "U4", "U5")
    ]
    assert 5 == len(cache)


def test_loaded_messages_are_dropped_before_newer_ones(log, cache) -> None:
    for number in range(12):
        log.put(message(f"U{number}"))
    cache.add_older(loaded_from(log, 10))
    assert log.places[2] == cache.find(identity("U2"))
    assert all(identity(f"U{number}") in cache for number in range(2, 12))
    for number in range(12, 26):
        cache.applied(*log.put(message(f"U{number}")))

    assert log.places[16:] == [cache.find(identity(f"U{number}")) for number in range(16, 26)]
    assert cache.find(identity("U2")) is None
    assert len(cache) <= 16


def test_loading_stops_at_the_configured_count_and_at_the_start_of_the_log(log) -> None:
    read: list[tuple[int, int]] = []

    def between(first: int, last: int) -> list[Payload]:
        read.append((first, last))
        return log.between(first, last)

    for number in range(2000):
        log.put(message(f"U{number}"), stamped_ms=NOW_MS + 10 * number)
    DeduplicationCache(10_000).load(1900, 2000, between, 60_000)
    assert 1900 == min(first for first, _last in read)

    for count, age_max_ms in ((100, 60_000), (10_000, 1000)):
        read.clear()
        cache = DeduplicationCache(count)
        cache.load(1, 2000, between, age_max_ms)
        assert log.places[1900:] == [cache.find(identity(f"U{n}")) for n in range(1900, 2000)]
        assert 1500 < min(first for first, _last in read)
        assert [last for _first, last in read[1:]] == [first - 1 for first, _last in read[:-1]]


def test_large_entries_are_loaded_individually_and_expire_like_small_ones(log, monkeypatch) -> None:
    monkeypatch.setattr(deduplication_cache, "_STEP_BYTES", 1)
    for number in range(200):
        log.put(message(f"U{number}"), stamped_ms=NOW_MS + 100 * number)
    cache = loaded_from(log, 10_000, age_max_ms=10_000)
    assert log.places[98:] == [cache.find(identity(f"U{n}")) for n in range(98, 200)]
    assert cache.find(identity("U97")) is None


@pytest.mark.parametrize("leap_ms", [3_600_000, -3_600_000])
def test_a_jump_between_two_timestamps_does_not_age_messages(log, leap_ms) -> None:
    for number in range(2000):
        leaps = leap_ms if 1500 <= number < 1600 else 0
        log.put(message(f"U{number}"), stamped_ms=NOW_MS + 10 * number + leaps)
    cache = loaded_from(log, 10_000, age_max_ms=12_000)
    assert log.places[1300:] == [cache.find(identity(f"U{n}")) for n in range(1300, 2000)]
    assert cache.find(identity("U0")) is None


def test_loading_is_limited_in_bytes(log, monkeypatch) -> None:
    for number in range(2000):
        log.put(message(f"U{number}"))
    size = len(log.entries[-1].payload)
    monkeypatch.setattr(deduplication_cache, "LOAD_BYTES_MAX", 100 * size)
    cache = loaded_from(log, 10_000)
    assert 100 <= len(cache) <= 300
    assert log.places[1900:] == [cache.find(identity(f"U{n}")) for n in range(1900, 2000)]


def test_loading_is_limited_in_entries(log, monkeypatch) -> None:
    monkeypatch.setattr(deduplication_cache, "LOAD_ENTRIES_MAX", 300)
    for number in range(400):
        log.put(message(f"U{number}"))
    cache = loaded_from(log, 10_000)
    assert 300 == len(cache)
    assert log.places[100] == cache.find(identity("U100"))


def test_loading_stops_at_entries_that_were_trimmed_concurrently(log) -> None:
    def between(first: int, last: int) -> Iterator[Payload]:
        yield from log.between(max(first, 1000), last)
        if first < 1000:
            raise LookupError("gone")

    for number in range(2000):
        log.put(message(f"U{number}"))
    cache = DeduplicationCache(10_000)
    cache.load(1, 2000, between, 60_000)
    assert log.places[1950:] == [cache.find(identity(f"U{n}")) for n in range(1950, 2000)]
    assert cache.find(identity("U999")) is None


def test_loading_propagates_log_errors(log) -> None:
    def between(first: int, last: int) -> list[Payload]:
        raise OSError("the disk")

    with pytest.raises(OSError, match="the disk"):
        DeduplicationCache(10).load(1, 2, between, 60_000)


def test_loading_a_log_without_messages_leaves_the_cache_empty(log) -> None:
    log.append(encode_command(DeleteTopic(stamped_ms=NOW_MS, name="none")))
    assert 0 == len(loaded_from(log, 10))
    assert 0 == len(loaded_from(Log(), 10))


@pytest.mark.parametrize("small", [0, 2000])
def test_only_a_few_large_entries_are_loaded_at_a_time(log, small: int) -> None:
    read: list[int] = []

    def between(first: int, last: int) -> Iterator[Payload]:
        read.append(0)
        for payload in log.between(first, last):
            read[-1] += payload[2] - payload[1]
            yield payload

    for number in range(80):
        log.put(message(f"U{number}", bytes(1 << 20)))
    for number in range(80, 80 + small):
        log.put(message(f"U{number}"))
    cache = DeduplicationCache(small + 20)
    cache.load(1, 80 + small, between, 60_000)
    assert max(read) < 10 << 20
    assert sum(read) < 60 << 20
    assert small + 20 <= len(cache) <= small + 24
    assert log.places[60:] == [
        cache.find(identity(f"U{n}", bytes(1 << 20))) for n in range(60, 80)
    ] + [cache.find(identity(f"U{n}")) for n in range(80, 80 + small)]


# --- identifying the records in an entry ----------------------------------------------------------


def test_the_records_of_an_entry_are_identified(log) -> None:
    deferred = "REAL_TOPIC\x01stock\x02"
    entry, _applied = log.put(
        message("U1"), message("U2", topic="SCHEDULE_TOPIC_XXXX", more=deferred), message("U3")
    )
    payload = bytes(entry.payload)
    found = dict(identified_records(payload))

    assert [identity("U1"), identity("U2", topic="stock"), identity("U3")] == list(found)
    assert [identity("U3")] == [found for found, _at in identified_records(payload, b"U3\x02")]
    at = found[identity("U3")]
    assert record("U3") == payload[at:]
    other = encode_command(DeleteTopic(stamped_ms=1, name="orders"))
    assert [] == list(identified_records(other))
