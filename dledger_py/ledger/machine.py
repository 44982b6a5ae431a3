"""What the ledger expects of a replicated state machine, and the records that it passes to one.

The ledger calls `Machine.apply` once for each committed command, on every member, in the order of
the log, and after each start again from the newest snapshot on, or from the beginning. So `apply`
decides by its argument and its own state alone: no clock, no randomness, no look at the role. What
it wants done outside goes into `Applied.effects`. These are performed on every member, and again
after a restart, so repeating one must do no harm.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Literal, Protocol, runtime_checkable

from attrs import frozen
from msgspec import Struct

RoleName = Literal["leader", "follower", "candidate"]


# Two msgspec structs: each entry makes both, and attrs takes a Python call for each.
class Committed(Struct, frozen=True):
    """One command of the log, durable on a quorum."""

    index: int
    term: int
    position: int
    """Log position of the payload's byte 0: the same on all members."""
    payload: memoryview
    """Valid as long as it is held, but it may keep a batch of the log in memory: copy what must
    last."""


class Applied(Struct, frozen=True):
    """The result of applying one command."""

    reply: Any = None
    """For the proposer, if it still waits on this member. `Any`: only the machine knows its
    replies."""
    effects: Sequence[Any] = ()
    """For `perform`, on every member. `Any`: only the machine knows its effects."""


class Machine(Protocol):
    """The replicated state. Only the ledger's applier calls it, always on the event loop."""

    def apply(self, committed: Committed) -> Applied:
        """Change the state by one command. An exception here ends the process: members must not
        differ."""
        ...


@frozen(kw_only=True)
class StatePlace:
    """The last entry that a state includes."""

    index: int
    term: int
    position: int
    """Log position behind the entry."""


class Snapshot(Protocol):
    """The machine's state of one moment, while it is saved. The methods are called in this
    order."""

    def prepare(self) -> bool | Callable[[], None]:
        """Do some of the work that needs the event loop; returns whether there is more, or a step
        that may block, which a worker thread runs before the next call."""
        ...

    def sync(self) -> None:
        """Make durable what the state refers to outside of the log. Worker thread; may block."""
        ...

    def chunks(self) -> Iterable[bytes]:
        """The state as bytes, for `restore`. Worker thread."""
        ...

    def release(self) -> None:
        """The snapshot is durable: delete what only older ones need. Worker thread."""
        ...

    def end(self) -> None:
        """Saving has ended, with or without success. Event loop."""
        ...


@runtime_checkable
class SnapshottingMachine(Machine, Protocol):
    """A machine whose state can be saved, so that a start need not apply the whole log."""

    def capture(self, place: StatePlace) -> Snapshot:
        """The state of this moment, just after `place`. Event loop, between entries."""
        ...

    def restore(self, body: bytes) -> bool:
        """Take over the state of the snapshot, before anything is applied; False to have the whole
        log applied.

        An exception ends the process: an operator has to look at a damaged snapshot.
        """
        ...

    def rebuild(self, body: bytes, commands: Callable[[], Iterator[Committed]]) -> None:
        """The same for a log that does not begin with entry 1, so that it cannot be applied whole:
        take over the state, and build what is kept outside of it from `commands`, those that the
        log still has up to the snapshot. Worker thread; may iterate them several times. What they
        do not contain any more is lost."""
        ...


@frozen(kw_only=True)
class RoleView:
    """The role of this member as far as others may act on it."""

    role: RoleName
    term: int
    leader: str | None
    ready: bool
    """Leader only: the first entry of its own term is applied, so its state is not behind any reply
    that an earlier leader gave."""
