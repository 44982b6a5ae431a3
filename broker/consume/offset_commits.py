"""Gathers the offsets that consumers commit, and proposes many of them as one log entry.

Every client commits every few seconds for each of its queues, mostly without waiting for an answer,
and each pull may carry a commit too. One log entry for each would cost more than the messages.
"""

from collections.abc import Callable
from typing import Final

from attrs import define, field

from dledger_py.broker.proposing.pipeline import Pipeline
from dledger_py.broker.proposing.proposer import Proposer
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.offsets import CommitOffsets, EndResets

GATHER_MS: Final = 50  # RocketMQ flushes its offset file every 5 s; a crash may not cost as much
GATHERED_MAX: Final = 1_000  # offsets per entry

Answered = Callable[[Exception | None], None]
"""Called with None, or with what to tell the client instead."""


@define(eq=False)
class OffsetCommits:
    """Offsets wait for `GATHER_MS` at most, or until a client waits for the answer. Of one queue
    the newest offset counts."""

    _proposer: Proposer
    _now_ms: Callable[[], int]
    _monotonic_ms: Callable[[], int]
    _pipeline: Pipeline = field(init=False)
    gathered: dict[tuple[str, str, int], int] = field(factory=dict, init=False)
    """By group, topic and queue id."""
    _waiting: list[Answered] = field(factory=list, init=False)
    _since_ms: int = field(default=0, init=False)

    def __attrs_post_init__(self) -> None:
        self._pipeline = Pipeline(self._proposer)

    def add(
        self, group: str, topic: str, queue_id: int, offset: int, answered: Answered | None = None
    ) -> None:
        """Commit the offset that the group goes on from.

        With `answered` it is proposed at the end of this event-loop iteration, and `answered` is
        called once that is durable at a quorum and applied.
        """
        if not self.gathered:
            self._since_ms = self._monotonic_ms()
        self.gathered[group, topic, queue_id] = offset
        if answered is not None:
            self._waiting.append(answered)
        if len(self.gathered) >= GATHERED_MAX:
            self.propose()

    def end_reset(self, group: str, topic: str, queue_id: int, offset: int) -> None:
        """End a reset, as the group's consumers go on from the offset that an operator set.

        Offsets committed before are void (`state.resets`), so they go into the log first. If the
        command is refused, the next pull ends the reset.
        """
        if self.gathered:
            self.propose()
        command = EndResets(
            stamped_ms=self._now_ms(), group=group, topic=topic, queues=((queue_id, offset),)
        )
        self._proposer.submit(encode_command(command))

    @property
    def pending(self) -> bool:
        """Whether there are commits that the replicated state does not have yet."""
        return bool(self.gathered) or self._pipeline.in_flight > 0

    def propose_if_due(self) -> None:
        """Called at the end of an event-loop iteration: proposes offsets that a client waits for,
        or that have waited long enough."""
        if self._waiting or (self.gathered and self._monotonic_ms() - self._since_ms >= GATHER_MS):
            self.propose()

    def propose(self, answered: Answered | None = None) -> None:
        """Propose all gathered offsets, even if there are none: `answered` is called when every
        commit so far is applied, or certainly never will be."""
        if answered is not None:
            self._waiting.append(answered)
        commits = tuple((*key, offset) for key, offset in self.gathered.items())
        waiting = self._waiting
        self.gathered, self._waiting = {}, []

        def answer_all(error: Exception | None) -> None:
            for answer in waiting:
                answer(error)

        command = CommitOffsets(stamped_ms=self._now_ms(), commits=commits)
        self._pipeline.propose(encode_command(command), lambda _reply: answer_all(None), answer_all)
