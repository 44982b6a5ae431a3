"""Replaying a topic from the bucket downloads little more than the topic, in few requests."""

import threading
from collections import Counter
from random import Random

import pytest
import trio
from attrs import define, field

from chaos.doubles.memory_store import Fault, MemoryStore
from dledger_py.archive.chunk_format import BLOCK_BYTES, UNIT, ChunkBuilder, CorruptChunk, Run
from dledger_py.archive.chunks import BytesSource, ChunkIndex, ChunkReader
from dledger_py.archive.object_store import ObjectStoreError
from dledger_py.broker.archive.bucket import object_name
from dledger_py.broker.archive.read_ahead import ReadAhead
from dledger_py.broker.state.archive import Chunk

MIB = 1 << 20
RECORD_BYTES = 1_150
_NOISE = Random(1).randbytes(20_011)


@define(eq=False)
class CountingStore(MemoryStore):
    downloaded_bytes: int = 0

    def read(self, name, start, size):
        content = super().read(name, start, size)
        self.downloaded_bytes += len(content)
        return content


class InlineHost:
    """Runs the background requests on the event loop, so that the counts are reproducible."""

    async def run_in_thread(self, work, *args, **_options):
        return work(*args)


def build(number, queues, messages, record_bytes):
    builder, size = ChunkBuilder("History"), messages * record_bytes
    units = b"".join(UNIT.pack(number * messages + n, record_bytes) for n in range(messages))
    for queue_id in range(queues):
        run = Run(
            queue_id=queue_id,
            first_offset=number * messages,
            units=units,
            records=(_NOISE * (size // len(_NOISE) + 1))[:size],
            stored_ms=[1] * messages,
        )
        builder.add(run)
    return builder.finish((1, number + 1))


@define(eq=False)
class History:
    """A topic in a bucket, whose chunks have the same number of messages in each queue."""

    queues: int
    chunk_bytes: int = 48 * MIB
    chunks: int = 1
    record_bytes: int = RECORD_BYTES
    store: CountingStore = field(factory=CountingStore)
    readers: list = field(factory=list)
    counts: Counter = field(factory=Counter)
    read_ahead: ReadAhead = field(init=False)

    def __attrs_post_init__(self):
        self.read_ahead = ReadAhead(self.store, InlineHost(), None)
        for number in range(self.chunks):
            built = build(number, self.queues, self.per_chunk, self.record_bytes)
            chunk = Chunk.of(built.summary, 7)
            self.store.put(object_name(chunk.writer, chunk.id), built.parts)
            index = ChunkIndex.open(BytesSource("index", built.index))
            self.readers.append(ChunkReader(index, self.read_ahead.source(chunk)))

    @property
    def per_chunk(self):
        return self.chunk_bytes // self.queues // self.record_bytes

    @property
    def length(self):
        return self.per_chunk * self.chunks

    @property
    def ratio(self):
        return self.store.downloaded_bytes / (self.length * self.queues * self.record_bytes)

    @property
    def requests(self):
        return self.store.requests["read"]

    def consumer(self, queue_id, first=0, end=None, batch=32, step=None):
        """Read as the pull handler does, and yield before a download and after a pull."""
        end = end or self.length
        for offset in range(first, end, step or batch):
            stop = min(offset + batch, end)
            while offset < stop:
                number, skipped = divmod(offset, self.per_chunk)
                count, reader = min(stop - offset, self.per_chunk - skipped), self.readers[number]
                start, size = reader.index.byte_range(queue_id, offset, count)
                try:
                    reader.read_range(start, size, nowait=True)
                except BlockingIOError:
                    self.counts["waits"] += 1
                    yield "waiting"
                    reader.read_range(start, size)
                offset += count
            self.counts["pulls"] += 1
            yield "served"

    def group(self, **options):
        return [self.consumer(queue_id, **options) for queue_id in range(self.queues)]

    async def replay(self, consumers, order="in turn"):
        random = Random(5)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.read_ahead.run)
            index = 0
            while consumers:
                index = random.randrange(len(consumers)) if order == "at random" else index
                index %= len(consumers)
                if (state := next(consumers[index], None)) is None:
                    del consumers[index]
                elif (order, state) in (("in turn", "served"), ("concurrently", "waiting")):
                    index += 1
                await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("queues", "order", "requests_max"),
    [
        (1, "in turn", 50),
        (16, "at random", 200),
        (64, "queue by queue", 400),
        (256, "in turn", 1300),
        (256, "concurrently", 120),
        (256, "at random", 1300),
    ],
)
async def test_a_replay_downloads_the_data_about_once(queues, requests_max, order):
    history = History(queues)
    await history.replay(history.group(), order)
    assert history.ratio <= 1.25
    assert history.requests <= requests_max


@pytest.mark.parametrize(("queues", "batch"), [(4, 32), (256, 12)])
async def test_groups_at_different_places_do_not_evict_each_other_s_blocks(queues, batch):
    history = History(queues, chunks=4, chunk_bytes=16 * MIB)
    firsts = range(0, history.length, history.per_chunk)
    groups = [history.group(first=n, end=n + history.per_chunk, batch=batch) for n in firsts]
    await history.replay([consumer for group in groups for consumer in group])
    assert history.ratio <= 1.35


async def test_groups_at_the_same_place_share_their_downloads():
    history = History(64)
    await history.replay([history.consumer(n // 3) for n in range(3 * 64)])
    assert history.ratio <= 1.3


async def test_a_fast_group_does_not_make_a_slow_one_waste_downloads():
    history = History(64, 24 * MIB, 2)
    middle = history.per_chunk
    await history.replay(
        history.group(end=middle, batch=12) + history.group(first=middle, batch=200)
    )
    assert history.ratio <= 1.3


@pytest.mark.parametrize(("queues", "requests_max"), [(1, 50), (16, 200)])
async def test_a_filter_that_skips_messages_is_read_ahead_too(queues, requests_max):
    history = History(queues)
    await history.replay(history.group(batch=1, step=64))
    assert history.ratio <= 1.1
    assert history.requests <= requests_max


@pytest.mark.parametrize(
    ("queues", "chunk_bytes", "chunks"), [(16, MIB // 4, 64), (256, 4 * MIB, 8)]
)
async def test_one_request_serves_several_queues_of_a_small_chunk(queues, chunk_bytes, chunks):
    history = History(queues, chunk_bytes, chunks)
    await history.replay(history.group())
    assert history.ratio <= 1.1
    assert history.requests <= 70


async def test_guesses_stop_if_the_other_queues_are_not_read():
    history = History(8, 4 * MIB, 12)
    await history.replay([history.consumer(0)])
    assert history.ratio * history.queues <= 1.5


async def test_the_consumer_of_one_queue_rarely_waits_and_downloads_no_other_queue():
    history = History(2, 16 * MIB, 3)
    await history.replay([history.consumer(0)])
    assert history.ratio <= 0.51
    assert history.counts["waits"] <= 2 * history.chunks


def test_lookups_download_only_their_own_blocks():
    history = History(4, 8 * MIB)
    for offset in range(0, history.length, 100):
        history.readers[0].read(1, offset, 1)
    assert history.store.downloaded_bytes <= 2 * BLOCK_BYTES * (history.length // 100 + 1)


def test_a_merge_reads_its_chunks_once_and_in_large_requests():
    history = History(64, MIB, 48)
    for queue_id in range(history.queues):
        for reader in history.readers:
            assert history.per_chunk == sum(len(run.stored_ms) for run in reader.runs(queue_id))
    assert history.ratio <= 1.2
    assert history.requests <= 12 * history.chunks


async def test_memory_is_bounded_however_many_consumers_there_are():
    history = History(2048)
    await history.replay(history.group(batch=12))
    cached = history.read_ahead._cache._blocks.values()
    held = [cursor.block for cursor in history.read_ahead._cursors.values()]
    assert sum(map(len, [*cached, *held])) <= 21 * MIB


@pytest.mark.parametrize("damage", [lambda data: data[:5], lambda data: data[::-1]])
def test_a_damaged_response_is_not_kept(damage):
    history = History(1, MIB // 2)
    ((name, intact),), (reader,) = history.store.objects.items(), history.readers
    history.store.objects[name] = damage(intact)
    with pytest.raises(CorruptChunk):
        reader.read_range(20, 10)
    history.store.objects[name] = intact
    assert intact[20:30] == reader.read_range(20, 10)


def test_a_thread_that_waits_for_a_failing_download_tries_for_itself():
    history, results, threads = History(1, MIB // 2), [], []
    (reader,) = history.readers

    def start_a_second_reader_and_fail(_operation, _name):
        history.store.choose_fault = None
        threads.append(threading.Thread(target=lambda: results.append(reader.read(0, 0, 1))))
        threads[0].start()
        return Fault.UNREACHABLE

    history.store.choose_fault = start_a_second_reader_and_fail
    with pytest.raises(ObjectStoreError):
        reader.read(0, 0, 1)
    threads[0].join(30)
    assert [_NOISE[:RECORD_BYTES]] == results
