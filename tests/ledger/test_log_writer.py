"""Tests for choosing between the writer thread and inline writes on the event loop."""

import errno
from collections import deque
from collections.abc import Callable
from typing import Any

import pytest
import trio
from attrs import define, field

from chaos.doubles.fault_injection import FaultyFile, FaultyFiles
from dledger_py.actors import FailStop
from dledger_py.ledger.persistence import log_writer
from dledger_py.ledger.persistence.log_writer import (
    COMMIT_HINT_INTERVAL_S,
    FAST_DISK_S,
    INLINE_BYTES_MAX,
    MEASURED_GROUPS,
    PAUSE_FACTOR,
    WATERMARK_IDLE_S,
    LogWriter,
    Trim,
    Write,
)
from dledger_py.storage import Identity, recover
from dledger_py.storage.formats import KIND_COMMAND
from tests.storage.log_harness import Entry

SEGMENT_BYTES = 4 << 20
FLUSH_S = 0.5


@define(eq=False, slots=False)
class Thread:
    """A fake thread that runs the writer's work one step at a time."""

    now_s: float = 0.0
    disk_s: float = 0.0
    """How far the clock advances each time it is read."""
    fast_path: bool = True
    queue: deque[Any] = field(factory=deque)
    wait_s: float | None = None
    ended: bool = False
    hangs: bool = False
    _work: Any = None

    # --- The parts of runtime.host.Host that the writer uses

    def monotonic_s(self) -> float:
        self.now_s += self.disk_s
        return self.now_s

    def disk_is_fast(self) -> bool:
        return self.fast_path

    def worker(self, name: str) -> Thread:
        return self

    # --- runtime.host.Worker

    def put(self, item: Any) -> None:
        self.queue.append(item)

    def put_and_wait(self, item: Any, timeout_s: float) -> None:
        self.put(item)
        if not (self.hangs or self.ended):
            self.step()

    def start(self, work: Any) -> None:
        self._work = work
        self.wait_s = next(work)

    def take_nowait(self) -> Any:
        return self.queue.popleft() if self.queue else None

    def call_soon(self, fn: Callable[..., object], *args: Any) -> None:
        fn(*args)

    # --- Test controls

    def step(self) -> None:
        """Process the queued items, or simulate a timeout if there are none."""
        try:
            if self.queue:
                self.wait_s = self._work.send(self.queue.popleft())
            else:
                assert self.wait_s is not None, "it waits for ever"
                self.now_s += self.wait_s
                self.wait_s = self._work.send(None)
        except StopIteration:
            self.ended = True


@define(eq=False, slots=False)
class WriterHarness:
    """A writer with a fault-injecting disk, and the writes that it has reported."""

    sync: bool = False
    inline: bool = True
    thread: Thread = field(factory=Thread)
    files: FaultyFiles = field(factory=lambda: FaultyFiles(seed="writer"))
    durable: list[int] = field(factory=list)
    numbers: int = 0

    def __attrs_post_init__(self) -> None:
        who = Identity(cluster="c", group="g", member="n0")
        self.opened = recover(self.files, "data", who, SEGMENT_BYTES)
        self.log = self.opened.log
        self.writer = LogWriter(
            self.log,
            self.opened.hard_state_file,
            sync=self.sync,
            async_flush_s=FLUSH_S,
            on_durable=self.durable.append,
            commit_hint=lambda: self.log.last_index,
            host=self.thread,
            inline=self.inline,
        )
        self.thread.start(self.writer._work())

    def write(self, size: int = 100, **more: Any) -> Write:
        index = self.log.last_index + 1
        batch = self.log.encode([Entry(index, 1, KIND_COMMAND, bytes(size))])
        self.numbers += 1
        hard_state, truncation = more.pop("hard_state", None), more.pop("truncation", None)
        return Write(self.numbers, hard_state, truncation, batch, **more)

    def submit(self, size: int = 100, **more: Any) -> bool:
        """Submit a write, and return whether it became durable immediately."""
        self.writer.submit([self.write(size, **more)])
        return self.durable[-1:] == [self.numbers]

    def work_off(self) -> None:
        while self.thread.queue:
            self.thread.step()

    def learn(self) -> None:
        """Write until the writer considers the disk fast."""
        for _ in range(MEASURED_GROUPS):
            assert not self.submit()
            self.work_off()
        assert self.durable[-1] == self.numbers

    @property
    def inline_groups(self) -> int:
        return self.writer.statistics().inline


@pytest.fixture
def harness() -> WriterHarness:
    harness = WriterHarness()
    harness.learn()
    return harness


def test_writes_go_inline_after_enough_fast_writes(harness) -> None:
    assert harness.submit()
    assert 1 == harness.inline_groups
    assert harness.log.readable_position == harness.log.end_position
    assert MEASURED_GROUPS + 1 == harness.writer.statistics().groups
    assert 0 == harness.writer.statistics().waiting


def test_event_loop_waits_for_a_sync_but_never_syncs_itself() -> None:
    harness = WriterHarness(sync=True)
    harness.learn()
    assert harness.submit()
    synced = harness.log.last_index
    harness.thread.hangs = True

    assert not harness.submit()
    assert (synced, 0) == (harness.log.durable_index, harness.inline_groups)
    harness.work_off()
    assert harness.durable[-1] == harness.numbers


def test_disk_that_cannot_keep_up_with_the_load_is_written_by_the_thread(
    harness, monkeypatch
) -> None:
    monkeypatch.setattr(log_writer, "INLINE_BACKLOG_BYTES_MAX", 300_000)

    assert harness.submit(200_000)
    assert not harness.submit(200_000)


def test_no_inline_writes_when_several_logs_share_the_event_loop() -> None:
    harness = WriterHarness(inline=False)
    harness.learn()
    assert not harness.submit()


def test_no_inline_writes_when_the_host_reports_a_slow_disk(harness) -> None:
    harness.thread.fast_path = False
    assert not harness.submit()


def test_slightly_slow_write_has_little_effect_on_inline_writes(harness) -> None:
    harness.thread.disk_s = 5 * FAST_DISK_S
    assert harness.submit()
    harness.thread.disk_s = 0.0
    assert harness.submit()


def test_stalled_disk_blocks_the_event_loop_only_once(harness) -> None:
    stall(harness)
    stalled_s = harness.thread.disk_s
    assert harness.submit()
    harness.thread.disk_s = 0.0
    harness.learn()
    assert not harness.submit()  # The disk is fast again, but it may not stay fast.
    harness.work_off()
    harness.thread.now_s += PAUSE_FACTOR * stalled_s
    assert harness.submit()


def test_stall_in_the_thread_also_disables_inline_writes(harness) -> None:
    harness.thread.fast_path = False
    stall(harness)
    harness.submit()
    harness.work_off()
    harness.thread.fast_path, harness.thread.disk_s = True, 0.0
    harness.learn()
    assert harness.submit()


def stall(harness: WriterHarness) -> None:
    """Simulate a stall that takes as many fast write groups to offset as the initial warm-up."""
    harness.thread.disk_s = 2.7 * MEASURED_GROUPS * FAST_DISK_S


def test_disk_that_is_never_fast_is_written_by_the_thread() -> None:
    harness = WriterHarness()
    harness.thread.disk_s = 1.01 * FAST_DISK_S
    harness.learn()
    harness.learn()
    assert not harness.submit()


def test_inline_write_never_overtakes_queued_writes(harness) -> None:
    harness.thread.fast_path = False
    first = harness.write()
    harness.writer.submit([first])
    harness.thread.fast_path = True
    assert not harness.submit()
    assert harness.durable[-1] == first.number - 1
    harness.work_off()
    assert harness.durable[-1] == first.number + 1
    assert harness.submit()


def test_no_inline_writes_while_the_thread_uses_the_files(harness) -> None:
    with harness.writer._lock:
        assert not harness.submit()
    harness.work_off()
    assert harness.durable[-1] == harness.numbers


def test_terms_votes_and_truncations_are_written_by_the_thread(harness) -> None:
    assert not harness.submit(hard_state=(2, "n1", 0))
    harness.work_off()
    truncation = harness.log.truncate(harness.log.last_index)
    assert not harness.submit(truncation=truncation)
    harness.work_off()
    assert harness.submit()
    harness.numbers += 1
    harness.writer.submit([Write(harness.numbers, (3, None, 0), None, None)])
    assert harness.durable[-1] == harness.numbers - 1


def test_a_configuration_is_synced_before_it_is_reported(harness) -> None:
    assert not harness.submit(has_configuration=True)
    harness.submit()
    harness.work_off()

    assert harness.log.last_index == harness.log.durable_index


def test_large_writes_go_to_the_thread(harness) -> None:
    assert harness.submit(INLINE_BYTES_MAX - 1000)
    assert not harness.submit(INLINE_BYTES_MAX + 1)


def test_a_full_segment_has_little_left_to_sync(harness) -> None:
    while harness.submit(90_000):
        harness.work_off()
        assert harness.log.end_position - harness.log.durable_position < 1 << 20
    assert SEGMENT_BYTES < harness.log.end_position


def test_syncs_are_rarer_while_the_segment_has_much_room(harness, monkeypatch) -> None:
    monkeypatch.setattr(log_writer, "SYNC_THRESHOLD_BYTES", 1)
    monkeypatch.setattr(log_writer, "EARLY_SYNC_THRESHOLD_BYTES", 300_000)
    unsynced_bytes = []
    while harness.submit(90_000):
        harness.work_off()
        unsynced_bytes.append(harness.log.end_position - harness.log.durable_position)

    assert 200_000 < max(unsynced_bytes) < 400_000
    assert [0, 0, 0, 0] == unsynced_bytes[-4:]


def test_the_loop_writes_while_the_thread_syncs(monkeypatch) -> None:
    monkeypatch.setattr(log_writer, "SYNC_THRESHOLD_BYTES", 300_000)
    harness = WriterHarness(sync=False)
    harness.learn()
    assert harness.submit(300_000)
    before_sync, meanwhile = harness.log.end_position, []
    monkeypatch.setattr(FaultyFile, "fdatasync", lambda file: meanwhile.append(harness.submit()))
    harness.work_off()

    assert [True] == meanwhile
    assert before_sync == harness.log.durable_position < harness.log.end_position


async def test_failed_delayed_sync_stops_inline_writes(monkeypatch) -> None:
    monkeypatch.setattr(log_writer, "SYNC_THRESHOLD_BYTES", 1)
    harness = WriterHarness(sync=False)
    harness.learn()
    assert harness.submit()
    harness.files.fail("fdatasync", errno.EIO)
    harness.work_off()

    assert not harness.submit()
    with pytest.raises(FailStop, match="Input/output error"):
        await run_to_the_end(harness)


def test_next_segment_is_created_by_the_thread(harness) -> None:
    while harness.submit(90_000):
        pass
    assert SEGMENT_BYTES < harness.log.statistics().end_position < SEGMENT_BYTES + 400_000
    assert 1 == harness.log.statistics().segments
    harness.work_off()
    assert 2 == harness.log.statistics().segments
    assert harness.submit()


@pytest.mark.parametrize("operation", ["pwrite", "fdatasync"])
async def test_failure_of_an_inline_write_is_permanent(operation) -> None:
    harness = WriterHarness(sync=operation == "fdatasync")
    harness.learn()
    harness.files.fail(operation, errno.EIO)
    assert not harness.submit()
    written = harness.log.statistics().written_position
    harness.work_off()
    assert harness.thread.ended
    assert not harness.submit()
    assert written == harness.log.statistics().written_position
    assert harness.durable[-1] == harness.numbers - 2
    with pytest.raises(FailStop, match=r"cannot write data/.*log: Input/output error"):
        await run_to_the_end(harness)


async def test_the_first_failure_is_reported(harness) -> None:
    harness.writer.trim(Trim(1, (0, b""), print))
    harness.files.fail("pwrite", errno.ENOSPC)
    assert not harness.submit()
    harness.work_off()
    assert harness.thread.ended
    with pytest.raises(FailStop, match="No space left"):
        await run_to_the_end(harness)


async def run_to_the_end(harness: WriterHarness) -> None:
    """Run the writer's task after its thread has exited, to get its error."""

    class Closed:
        def ready(self) -> None:
            pass

        async def wait_closed(self) -> None:
            await trio.sleep_forever()

    harness.thread.start = lambda work: None
    await harness.writer.run(Closed())


def test_the_thread_writes_the_durable_watermark_after_inline_writes(harness) -> None:
    for _ in range(3):
        assert harness.submit()
    statistics = harness.log.statistics
    harness.work_off()
    assert harness.thread.wait_s == WATERMARK_IDLE_S
    assert statistics().watermark_position < statistics().end_position
    assert harness.submit()
    harness.thread.step()  # The event loop has written in the meantime.
    assert statistics().watermark_position < statistics().end_position
    harness.thread.step()
    assert statistics().watermark_position == statistics().end_position
    assert harness.submit()
    assert 1 == len(harness.thread.queue), "the thread sleeps, and must be told again"


def test_thread_persists_the_commit_index_after_inline_writes(harness) -> None:
    assert harness.submit()
    harness.work_off()
    before = harness.opened.hard_state_file.load().commit
    for _ in range(round(COMMIT_HINT_INTERVAL_S / WATERMARK_IDLE_S) + 2):
        assert harness.submit()
        harness.thread.step()
    assert harness.opened.hard_state_file.load().commit > before


def test_the_thread_syncs_inline_writes_under_asynchronous_flush() -> None:
    harness = WriterHarness(sync=False)
    harness.learn()
    harness.work_off()
    while harness.log.durable_index < harness.log.last_index:
        harness.thread.step()
    assert harness.submit()
    first = harness.log.last_index
    harness.work_off()
    steps = 0
    while harness.log.durable_index < first:
        assert harness.submit()  # The writer is never idle, so it writes no watermark.
        harness.thread.step()
        steps += 1
    assert steps <= FLUSH_S / WATERMARK_IDLE_S - 1
    for _ in range(20):  # It keeps doing so.
        assert harness.submit()
        harness.thread.step()
    assert harness.log.last_index - harness.log.durable_index <= FLUSH_S / WATERMARK_IDLE_S - 1


def test_shutdown_leaves_all_entries_within_the_durable_watermark(harness) -> None:
    assert harness.submit()
    harness.thread.put(log_writer._END)
    harness.work_off()
    assert harness.thread.ended
    statistics = harness.log.statistics()
    assert statistics.watermark_position == statistics.end_position
