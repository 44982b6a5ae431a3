"""The parts of an actor: mailboxes and addresses.

An actor is an object with a `run(inbox)` method and private state that no other task may touch. Use
a task (`tasks`) for work that receives no messages, a plain object for a table, and a function for
a codec. A round trip through a mailbox costs tens of microseconds, so hot paths always send
batches.

Invariants:
- A mailbox is bounded, and a sender never waits. When it is full, `tell_nowait` raises
  `trio.WouldBlock`.
- The mailbox belongs to the *child* rather than to one incarnation (one run of the actor), so a
  `Ref` exists before its actor starts and survives restarts. Queued messages are dropped when the
  incarnation exits.

Everything runs on one Trio event loop.

See also: `supervision` starts, restarts and stops actors.
"""

from collections import deque
from collections.abc import Callable
from typing import Generic, Protocol, TypeVar

import trio
from attrs import define, field

M_contra = TypeVar("M_contra", contravariant=True)

MAILBOX_LENGTH_MAX = 256
"""The default capacity of a mailbox.

It is large enough to absorb one slow event loop iteration, and small enough that a single burst of
messages reveals a stuck actor. Actors that receive batches need a smaller mailbox, and actors with
many senders need a larger one.
"""


class ActorDown(Exception):
    """The actor has been asked to stop, so it did not receive the message."""


class Actor[M](Protocol):
    """An object that a supervisor runs with an inbox.

    The instance holds the actor's state. For a restart, the supervisor calls `Child.make` again.
    """

    async def run(self, inbox: Inbox[M]) -> None:
        """Handle messages until the inbox is closed.

        Returning is a normal exit, and raising is a crash.
        """


@define(eq=False)
class Ref(Generic[M_contra]):  # noqa: UP046 - mypy would infer that it is invariant
    """The address of an actor. Its only purpose is to send messages to that actor.

    It is valid before the actor starts and across restarts. `Ref` is contravariant, so a
    `Ref[Write | Read]` can be used where a `Ref[Write]` is expected.
    """

    _mailbox: Mailbox[M_contra]

    def tell_nowait(self, message: M_contra) -> None:
        """Put `message` into the mailbox without waiting.

        **Raises** `trio.WouldBlock` if the mailbox is full, and `ActorDown` if it is closed.
        """
        self._mailbox.put_nowait(message)


@define(eq=False)
class Inbox[M]:
    """The receiving end of the mailbox for one incarnation. Only the actor may iterate over it.

    `async for message in inbox` finishes once a stop has been requested and all earlier messages
    have been received. The first iteration notifies the supervisor that the actor is ready.
    """

    _mailbox: Mailbox[M]
    _on_ready: Callable[[], None]

    def ready(self) -> None:
        """Notify the supervisor that the actor is ready. Further calls have no effect.

        Use this in actors that do not iterate over the inbox, or that are ready before they start
        iterating.
        """
        self._on_ready()

    @property
    def closed(self) -> bool:
        """Whether a stop has been requested. Messages may still be queued."""
        return self._mailbox.closed

    async def wait_closed(self) -> None:
        """Wait until a stop is requested. Use this in actors that do not iterate over the inbox."""
        await self._mailbox.wait_closed()

    async def cancel_when_closed(self, scope: trio.CancelScope) -> None:
        await self.wait_closed()
        scope.cancel()

    def __aiter__(self) -> Inbox[M]:
        return self

    async def __anext__(self) -> M:
        self._on_ready()
        return await self._mailbox.receive(self)


@define(eq=False)
class Mailbox[M]:
    """The bounded queue that stores an actor's messages.

    Only supervisors call `open`, `close` and `end`. Actors and senders use `Inbox` and `Ref`.
    """

    name: str
    length_max: int = MAILBOX_LENGTH_MAX
    closed: bool = field(default=False, init=False)
    received_total: int = field(default=0, init=False)
    _queue: deque[M] = field(factory=deque, init=False)
    _reader: Inbox[M] | None = field(default=None, init=False)
    _arrival: trio.lowlevel.ParkingLot = field(factory=trio.lowlevel.ParkingLot, init=False)
    _closing: trio.lowlevel.ParkingLot = field(factory=trio.lowlevel.ParkingLot, init=False)

    def __attrs_post_init__(self) -> None:
        if self.length_max < 1:
            raise ValueError(
                f"the capacity of mailbox {self.name!r} must be at least 1, got {self.length_max}"
            )

    def __len__(self) -> int:
        return len(self._queue)

    def open(self, on_ready: Callable[[], None]) -> Inbox[M]:
        """Start an incarnation, which receives any messages that are already queued."""
        assert self._reader is None, f"an incarnation of {self.name!r} is already running"
        self.closed = False
        self._reader = Inbox(self, on_ready)
        return self._reader

    def close(self) -> None:
        """Stop accepting messages. The reader drains the queue, and then its iteration ends."""
        self.closed = True
        self._arrival.unpark_all()
        self._closing.unpark_all()

    def end(self, *, closed: bool) -> None:
        """Finish the incarnation by dropping its messages.

        Pass `closed=True` if no other incarnation is about to start.
        """
        self._reader = None
        self._queue.clear()
        self.close()
        self.closed = closed

    def put_nowait(self, message: M) -> None:
        if self.closed:
            raise ActorDown(f"actor {self.name!r} is down")
        if len(self._queue) >= self.length_max:
            raise trio.WouldBlock
        self._queue.append(message)
        self._arrival.unpark()

    async def receive(self, reader: Inbox[M]) -> M:
        """Wait for a message and return it. This is always a checkpoint.

        **Raises** `StopAsyncIteration` if the mailbox is closed and empty.
        """
        await trio.lowlevel.checkpoint()
        assert reader is self._reader, f"an earlier incarnation of {self.name!r} is still reading"
        while not self._queue:
            if self.closed:
                raise StopAsyncIteration
            await self._arrival.park()
        self.received_total += 1
        return self._queue.popleft()

    async def wait_closed(self) -> None:
        await trio.lowlevel.checkpoint()
        while not self.closed:
            await self._closing.park()
