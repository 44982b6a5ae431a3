"""Connects the broker's replicated state with the ledger, which knows nothing of messages.

A snapshot holds the tables of the replicated state. The consume queues are made durable together
with it, so that a start continues from both. If the index files do not match the snapshot, the
member applies the whole log again instead: the queues are derived from it. If the log has been
trimmed, it rebuilds the queues from the rest of the log and the snapshot.
"""

from collections.abc import Callable, Iterator
from typing import Final

import structlog
from attrs import define, field

from dledger_py.actors import FailStop
from dledger_py.broker.state.errors import SnapshotRefused
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.snapshot import Place, capture, restore_snapshot
from dledger_py.broker.store.checkpoints import CannotResume, QueueCheckpoint, Reached
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.broker.store.rebuild import index_again
from dledger_py.ledger.machine import Applied, Committed, StatePlace

log = structlog.get_logger()

SLICE_BYTES: Final = 4096
"""Of a snapshot, encoded at a time: all small sections, or one large one."""


@define(eq=False)
class BrokerStateMachine:
    """What the ledger applies entries to, and takes snapshots of."""

    machine: ReplicatedState
    queues: ConsumeQueues
    apply: Callable[[Committed], Applied] = field(init=False)
    """`_apply_first`, then the machine's own method, which spares each entry a call."""
    _begun: bool = field(default=False, init=False)

    def __attrs_post_init__(self) -> None:
        self.apply = self._apply_first

    def capture(self, place: StatePlace) -> "WrittenState":
        self._begin()  # a member may be told to stop before it has applied anything
        at = Place(index=place.index, term=place.term, position=place.position)
        return WrittenState(
            capture(self.machine, at).chunks(), self.queues.checkpoint(), self.queues
        )

    def restore(self, body: bytes) -> bool:
        restored, at = self._read(body)
        reached = {
            (topic, queue_id): Reached(
                min_offset=restored.queues.min_offset(topic, queue_id),
                next_offset=restored.queues.next_offset(topic, queue_id),
            )
            for topic in restored.topics.names()
            for queue_id in restored.queues.written(topic)
        }
        try:
            self.queues.resume(reached, below=at.position)
        except CannotResume as error:
            log.warning("snapshot.not_used", index=at.index, reason=str(error))
            return False
        self._begun = True
        self.machine.become(restored)
        return True

    def rebuild(self, body: bytes, commands: Callable[[], Iterator[Committed]]) -> None:
        restored, at = self._read(body)
        self.queues.clear()
        index_again(self.queues, restored, commands)
        self._begun = True
        self.machine.become(restored)
        log.info("broker.queues_rebuilt", index=at.index)

    def _apply_first(self, committed: Committed) -> Applied:
        self._begin()
        self.apply = self.machine.apply
        return self.apply(committed)

    def _begin(self) -> None:
        """Remove the index of an earlier run, only once the ledger has locked the directory: before
        that, another broker may be using it."""
        if not self._begun:
            self._begun = True
            self.queues.clear()

    def _read(self, body: bytes) -> tuple[ReplicatedState, Place]:
        assert not self._begun, "something was applied already"
        try:
            return restore_snapshot(body)
        except SnapshotRefused as error:
            raise FailStop(f"the newest snapshot cannot be used: {error}") from error


@define(eq=False)
class WrittenState:
    """The tables of one moment, and the consume queues as far as they reached then."""

    unencoded: Iterator[bytes]
    checkpoint: QueueCheckpoint
    queues: ConsumeQueues
    _chunks: list[bytes] = field(factory=list, init=False)

    def prepare(self) -> bool | Callable[[], None]:
        return self._encode_some() or self.checkpoint.creation() or self.checkpoint.write_some()

    def _encode_some(self) -> bool:
        """Not in a thread: it would take the interpreter at each system call of the event loop, and
        so stall one iteration for most of the encoding."""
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
