"""Connects the broker's replicated state to the ledger, which knows nothing about messages.

A snapshot contains the tables of the replicated state. The consume queues are synced when the
snapshot is taken, so that a member can restore both the tables and the queues after a restart. If
the index files do not match the snapshot, the member replays the entire log instead, because the
queues are derived from the log. If the log has also been trimmed, the member rebuilds the queues
from the snapshot and the remaining log.
"""

from collections.abc import Callable, Iterator
from typing import ClassVar, Final

import structlog
from attrs import define, field

from dledger_py.actors import FailStop
from dledger_py.broker.state.errors import SnapshotRefused
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.snapshot import capture, restore_snapshot
from dledger_py.broker.store.checkpoints import CannotResume, OffsetRange, QueueCheckpoint
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.broker.store.queue_checksums import checkpoint_name
from dledger_py.broker.store.rebuild import rebuild_queues
from dledger_py.ledger.machine import Applied, AppliedPoint, Committed

log = structlog.get_logger()

SLICE_BYTES: Final = 4096
"""The minimum number of snapshot bytes to encode per step. A step covers either several small
sections or one large section.
"""


@define(eq=False)
class BrokerStateMachine:
    """The ledger's interface for applying entries to the broker's state and taking snapshots."""

    machine: ReplicatedState
    queues: ConsumeQueues
    apply: Callable[[Committed], Applied] = field(init=False)
    """Starts as `_apply_first`, then becomes `machine.apply` to save one call per entry."""
    accepts_loss_command: ClassVar[bool] = True
    _started: bool = field(default=False, init=False)

    def __attrs_post_init__(self) -> None:
        self.apply = self._apply_first

    def capture(self, point: AppliedPoint) -> PendingSnapshot:
        self._ensure_started()  # A member may be stopped before it has applied any entry.
        chunks = capture(self.machine, point).chunks()
        checkpoint = self.queues.checkpoint(checkpoint_name(point.index, point.term))
        return PendingSnapshot(chunks, checkpoint, self.queues)

    def restore(self, body: bytes) -> bool:
        restored_state, point = self._read(body)
        queues = {
            (topic, queue_id): queue
            for topic, of_topic in restored_state.queues.by_topic.items()
            for queue_id, queue in of_topic.items()
        }
        ranges = {
            key: OffsetRange(
                min_offset=queue.gaps.rank(queue.min_offset),
                next_offset=queue.gaps.rank(queue.next_offset),
            )
            for key, queue in queues.items()
        }
        position = restored_state.log_losses.position_of(point.position)
        try:
            name = checkpoint_name(point.index, point.term)
            self.queues.resume(ranges, snapshot_position=position, name=name)
        except CannotResume as error:
            log.warning("snapshot.not_used", index=point.index, reason=str(error))
            return False
        for key, queue in queues.items():
            self.queues.set_gaps(*key, queue.gaps)
        self._started = True
        self.machine.replace_with(restored_state)
        return True

    def rebuild(self, body: bytes, commands: Callable[[], Iterator[Committed]]) -> None:
        restored_state, point = self._read(body)
        self.queues.clear()
        rebuild_queues(self.queues, restored_state, commands)
        self._started = True
        self.machine.replace_with(restored_state)
        log.info("broker.queues_rebuilt", index=point.index)

    def _apply_first(self, committed: Committed) -> Applied:
        self._ensure_started()
        self.apply = self.machine.apply
        return self.apply(committed)

    def _ensure_started(self) -> None:
        """Remove the index left by a previous run, unless it was already restored or removed.

        Call this only after the ledger has locked the directory. Until then, another broker may
        still be using the index.
        """
        if not self._started:
            self._started = True
            self.queues.clear()

    def _read(self, body: bytes) -> tuple[ReplicatedState, AppliedPoint]:
        assert not self._started, "an entry has already been applied"
        try:
            return restore_snapshot(body)
        except SnapshotRefused as error:
            raise FailStop(f"cannot restore the newest snapshot: {error}") from error


@define(eq=False)
class PendingSnapshot:
    """A snapshot in progress: a copy of the tables, and the matching consume queue checkpoint."""

    unencoded: Iterator[bytes]
    checkpoint: QueueCheckpoint
    queues: ConsumeQueues
    _chunks: list[bytes] = field(factory=list, init=False)

    def prepare(self) -> bool | Callable[[], None]:
        return (
            self._encode_some()
            or self.checkpoint.next_file_creation_job()
            or self.checkpoint.write_some()
        )

    def _encode_some(self) -> bool:
        """Encode the next slice of the snapshot. Return False when the encoding is complete.

        This runs on the event loop. A worker thread would take the GIL each time the event loop
        made a system call, which would stall one loop iteration for most of the encoding time.
        """
        size = 0
        for chunk in self.unencoded:
            self._chunks.append(chunk)
            size += len(chunk)
            if size >= SLICE_BYTES:
                return True
        return False

    def sync(self) -> None:
        self.checkpoint.sync()

    def chunks(self) -> Iterator[bytes]:
        return iter(self._chunks)

    def release(self) -> None:
        self.checkpoint.release()

    def end(self) -> None:
        self.queues.end_checkpoint()
