"""Batches consumer offset commits, so that many of them share one log entry.

Every client commits the offset of each of its queues every few seconds, usually without waiting for
a response. Any pull can also carry a commit. One log entry per commit would cost more than storing
the messages themselves.
"""

from collections.abc import Callable
from typing import Final

from attrs import define, field

from dledger_py.broker.proposing.proposer import Proposer
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.offsets import CommitOffsets, EndResets, StartQueue

# A crash loses at most this many milliseconds of commits, compared with 5 s in RocketMQ.
BATCH_DELAY_MS: Final = 50
BATCH_SIZE_MAX: Final = 1_000  # offsets per entry

CommitCallback = Callable[[Exception | None], None]
"""A callback that receives None on success, or the error to send to the client."""


@define(eq=False)
class OffsetCommits:
    """Collects offset commits and proposes them in batches.

    A batch is proposed after at most `BATCH_DELAY_MS`, or sooner if a client is waiting for a
    response. If a queue's offset is committed several times, the latest commit wins.
    """

    _proposer: Proposer
    _now_ms: Callable[[], int]
    _monotonic_ms: Callable[[], int]
    _on_batch_started: Callable[[], None]
    _entries_in_flight: int = field(default=0, init=False)
    gathered: dict[tuple[str, str, int], int] = field(factory=dict, init=False)
    """The offsets in the current batch, keyed by consumer group, topic and queue id."""
    _callbacks: list[CommitCallback] = field(factory=list, init=False)
    _batch_started_ms: int = field(default=0, init=False)

    def add(
        self,
        group: str,
        topic: str,
        queue_id: int,
        offset: int,
        on_committed: CommitCallback | None = None,
    ) -> None:
        """Commit the offset at which the consumer group should resume.

        If `on_committed` is given, the commit is proposed with the next replication round,
        and the callback runs once the commit is durable on a quorum and has been applied.
        """
        if not self.gathered:
            self._batch_started_ms = self._monotonic_ms()
            self._on_batch_started()
        self.gathered[group, topic, queue_id] = offset
        if on_committed is not None:
            self._callbacks.append(on_committed)
        if len(self.gathered) >= BATCH_SIZE_MAX:
            self.propose()

    def start_queue(
        self, group: str, topic: str, queue_id: int, offset: int, on_committed: CommitCallback
    ) -> None:
        """Record the offset of a group's first pull from a queue, without waiting for a batch."""
        command = StartQueue(
            stamped_ms=self._now_ms(), group=group, topic=topic, queue_id=queue_id, offset=offset
        )
        self._proposer.submit(
            encode_command(command), lambda _reply: on_committed(None), on_committed
        )

    def end_reset(
        self, group: str, topic: str, queue_id: int, offset: int, on_ended: Callable[[], None]
    ) -> None:
        """Complete an offset reset, because the consumers have moved to the new offset.

        The reset invalidates earlier offset commits (see `state.resets`), so those commits must be
        proposed first. If `EndResets` is rejected, the next pull completes the reset.
        """
        if self.gathered:
            self.propose()
        command = EndResets(
            stamped_ms=self._now_ms(), group=group, topic=topic, queues=((queue_id, offset),)
        )
        self._proposer.submit(encode_command(command), lambda _reply: on_ended())

    @property
    def pending(self) -> bool:
        """Whether any commits are still waiting to be applied to the replicated state."""
        return bool(self.gathered) or self._entries_in_flight > 0

    @property
    def waiting(self) -> int:
        """The number of waiting clients, or one if the batch has reached its maximum age."""
        if not self.gathered:
            return 0
        is_old = self._monotonic_ms() - self._batch_started_ms >= BATCH_DELAY_MS
        return len(self._callbacks) or int(is_old)

    def propose(self, on_committed: CommitCallback | None = None) -> None:
        """Propose the current batch, even if it is empty.

        `on_committed` is called once every earlier commit has been applied or has definitely
        failed.
        """
        if on_committed is not None:
            self._callbacks.append(on_committed)
        commits = tuple((*key, offset) for key, offset in self.gathered.items())
        callbacks = self._callbacks
        self.gathered, self._callbacks = {}, []

        def complete_all(error: Exception | None) -> None:
            self._entries_in_flight -= 1
            for callback in callbacks:
                callback(error)

        command = CommitOffsets(stamped_ms=self._now_ms(), commits=commits)
        self._entries_in_flight += 1
        self._proposer.submit(
            encode_command(command), lambda _reply: complete_all(None), complete_all
        )
