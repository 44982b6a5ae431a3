"""The interface of a replicated state machine, and the records that the ledger passes to it.

On every member, the ledger calls `Machine.apply` once for each committed command, in log order.
After a restart, it applies the commands again, starting from the latest snapshot or from the
beginning of the log. `apply` must therefore be deterministic. It may use only its argument and the
state machine's own state, and must not depend on a clock, random numbers or the member's role.

The state machine returns any side effects in `Applied.effects`. They are performed on every member,
and again after a restart, so they must be idempotent.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, Literal, Protocol, runtime_checkable

from attrs import frozen
from msgspec import Struct

RoleName = Literal["leader", "follower", "candidate"]

LOSS_COMMAND: Final[bytes] = b"\xff\x01entries may have been lost"
"""The command with which the ledger reports that acknowledged entries may be missing before it.

It is applied only to a state machine that has the attribute `accepts_loss_command`.
"""


def is_loss_command(payload: bytes | memoryview) -> bool:
    """Check whether a command is `LOSS_COMMAND`."""
    return payload == LOSS_COMMAND


# These two classes are msgspec structs for speed. Both are instantiated for every entry, and an
# attrs class would need a Python function call each time.
class Committed(Struct, frozen=True):
    """A committed command, as passed to `Machine.apply`. A quorum of the members has stored it."""

    index: int
    """The index of the command's log entry.

    The indices of consecutive commands may have gaps, because some entries are not commands.
    """
    term: int
    """The Raft term in which the entry was appended."""
    position: int
    """The log position of the first byte of the payload, which is the same on all members."""
    payload: memoryview
    """The bytes that were proposed.

    The view stays valid as long as it is referenced, but it may keep a whole batch of entries in
    memory. Copy any data that you need to keep.
    """


class Applied(Struct, frozen=True):
    """The result of applying one command, as returned by `Machine.apply`."""

    reply: Any = None
    """The reply for the proposer, which may have any type.

    It is delivered only if the proposer is still waiting on this member.
    """
    effects: Sequence[Any] = ()
    """The side effects of the command, which may have any type.

    If there are any, the ledger calls its `perform` callback on every member.
    """


class Machine(Protocol):
    """The protocol that an application's replicated state machine must implement.

    The ledger calls `apply` on the event loop, once for each committed command and in log order.
    After a restart, it replays the log into a new state machine. To avoid replaying the entire log,
    also implement the methods of `dledger_py.ledger.machine.SnapshottingMachine`.
    """

    def apply(self, committed: Committed) -> Applied:
        """Apply one command to the state, and return the reply and any side effects.

        This method must be deterministic and must not block. It must not depend on a clock, random
        numbers or the member's role. If it raises an exception, the ledger stops with FailStop,
        because the members' states could otherwise diverge.
        """
        ...


@frozen(kw_only=True)
class AppliedPoint:
    """Identifies the last entry that has been applied to a state machine."""

    index: int
    term: int
    position: int
    """The log position after the entry, where the header of the next entry starts."""


class Snapshot(Protocol):
    """A point-in-time capture of the state machine, which the ledger saves to disk.

    The ledger calls the methods in the order in which they are defined here.
    """

    def prepare(self) -> bool | Callable[[], None]:
        """Do a small part of the work that must run on the event loop.

        Return True if there is more work, and False when the preparation is complete.
        Alternatively, return a blocking function, which the ledger runs in a worker thread before
        it calls this method again.
        """
        ...

    def sync(self) -> None:
        """Sync any files outside the log that the snapshot depends on.

        This method runs in a worker thread and may block.
        """
        ...

    def chunks(self) -> Iterable[bytes]:
        """Return the serialised state, which is later passed to `restore`.

        This method runs in a worker thread.
        """
        ...

    def release(self) -> None:
        """Delete any data that only older snapshots need.

        This method runs in a worker thread, after the snapshot has become durable.
        """
        ...

    def end(self) -> None:
        """Clean up after the snapshot has been saved or has failed. This runs on the event loop."""
        ...


@runtime_checkable
class SnapshottingMachine(Machine, Protocol):
    """A state machine that supports snapshots, so that startup need not replay the entire log."""

    def capture(self, place: AppliedPoint) -> Snapshot:
        """Capture the current state. `place` identifies the last entry that has been applied.

        This method runs on the event loop, and never while an entry is being applied.
        """
        ...

    def restore(self, body: bytes) -> bool:
        """Load the state from a snapshot, before any command is applied.

        Return True on success, or False to make the ledger replay the entire log instead. Raising
        an exception stops the process, because a corrupt snapshot requires an operator's attention.
        """
        ...

    def rebuild(self, body: bytes, commands: Callable[[], Iterator[Committed]]) -> None:
        """Load the state from a snapshot, and rebuild the data that is stored outside the snapshot.

        The ledger calls this method in a worker thread if `restore` returns False and the log has
        been trimmed, because such a log cannot be replayed from the beginning. `commands()`
        iterates over the retained commands that the snapshot covers, and may be called several
        times. Data from trimmed commands cannot be rebuilt.
        """
        ...


@frozen(kw_only=True)
class RoleView:
    """A member's role in the group, as reported by `Ledger.view` and `Ledger.on_role_change`."""

    role: RoleName
    """The role: `"leader"`, `"follower"` or `"candidate"`."""
    term: int
    """The member's current Raft term."""
    leader: str | None
    """The id of the current leader, or None if no leader is known."""
    ready: bool
    """Whether this member is the leader and has applied the first entry of its term.

    If so, its state includes every write that an earlier leader acknowledged.
    """
