"""The parts of an actor: mailboxes, addresses and typed calls.

An actor is an object with a `run(inbox)` method and private state that no other task may touch. Use
a task (`tasks`) for work that receives no messages, a plain object for a table, and a function for
a codec. A round trip through a mailbox costs tens of microseconds, so hot paths always send
batches.

Invariants:
- A mailbox is bounded. When it is full, `ask` waits for space and `tell_nowait` raises
  `trio.WouldBlock`. No message is dropped silently.
- The mailbox belongs to the *child* rather than to one incarnation (one run of the actor), so a
  `Ref` exists before its actor starts and survives restarts. Queued messages are dropped when the
  incarnation exits, and waiting callers get `ActorDown`.
- A call never waits for a dead actor. When an incarnation exits, queued calls fail with
  `ActorDown(definite=True)`, because they were never started. Calls already received by the actor
  fail with `ActorDown(definite=False)`, because they may have taken effect.
- There are no built-in timeouts, so callers use `with trio.fail_after(seconds)`. A cancelled `ask`
  leaves its call in the mailbox.

Everything runs on one Trio event loop. A worker thread replies with
`trio.from_thread.run_sync(call.reply, value)`.

See also: `supervision` starts, restarts and stops actors.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Generic, Protocol, TypeVar, cast

import outcome
import trio
from attrs import define, field

M = TypeVar("M")
M_contra = TypeVar("M_contra", contravariant=True)
T = TypeVar("T")

MAILBOX_LENGTH_MAX = 256
"""The default capacity of a mailbox.

It is large enough to absorb one slow event loop iteration, and small enough that a single burst of
messages reveals a stuck actor. Actors that receive batches need a smaller mailbox, and actors with
many senders need a larger one.
"""


class ActorDown(Exception):
    """The actor exited before it could reply.

    If `definite` is true, the actor never received the call, so the call had no effect. Otherwise,
    the call may have taken effect.
    """

    def __init__(self, actor: str, *, definite: bool) -> None:
        detail = "the call was not received" if definite else "the call may have taken effect"
        super().__init__(f"actor {actor!r} is down: {detail}")
        self.definite = definite


class Actor(Protocol[M]):
    """An object that a supervisor runs with an inbox.

    The instance holds the actor's state, and a restart creates a new instance.
    """

    async def run(self, inbox: Inbox[M]) -> None:
        """Handle messages until the inbox is closed.

        Returning is a normal exit, and raising is a crash.
        """


@define(eq=False)
class Call(Generic[T]):
    """A message that expects a reply of type `T`. Subclass it to add the fields of the request.

    Only the first `reply` or `refuse` takes effect. An actor may therefore reply to a call whose
    sender has already received `ActorDown`.
    """

    _outcome: outcome.Outcome[T] | None = field(default=None, init=False, repr=False)
    _completed: trio.Event | None = field(default=None, init=False, repr=False)
    _tracked_in: set[Call[Any]] | None = field(default=None, init=False, repr=False)

    def reply(self, value: T) -> None:
        self._complete(outcome.Value(value))

    def refuse(self, error: BaseException) -> None:
        """Make `ask` raise `error`."""
        self._complete(outcome.Error(error))

    @property
    def answered(self) -> bool:
        return self._outcome is not None

    def _complete(self, result: outcome.Outcome[T]) -> None:
        if self._outcome is not None:
            return
        self._outcome = result
        if self._tracked_in is not None:
            self._tracked_in.discard(self)
        if self._completed is not None:
            self._completed.set()

    async def _wait_completed(self) -> T:
        if self._outcome is None:
            self._completed = trio.Event()
            await self._completed.wait()
        assert self._outcome is not None
        return self._outcome.unwrap()


@define(eq=False)
class Ref(Generic[M_contra]):
    """The address of an actor. Its only purpose is to send messages to that actor.

    It is valid before the actor starts and across restarts. `Ref` is contravariant, so a
    `Ref[Write | Read]` can be used where a `Ref[Write]` is expected.
    """

    _mailbox: Mailbox[M_contra]

    def tell_nowait(self, message: M_contra) -> None:
        """Put `message` into the mailbox without waiting.

        **Raises** `trio.WouldBlock` if the mailbox is full, and `ActorDown(definite=True)` if it is
        closed.
        """
        self._mailbox.put_nowait(message)

    async def ask(self, call: Call[T]) -> T:
        """Send `call` and wait for the reply.

        A call can be sent only once, so create a new one for a retry.

        **Raises** the error that the actor passed to `refuse`, or `ActorDown` if the actor exits.
        """
        assert not call.answered, f"{call!r} was already sent"
        # Python's types cannot express "a message of this actor that is also a Call[T]". Typing the
        # reply is more useful than checking the message type.
        await self._mailbox.put(cast("M_contra", call))
        return await call._wait_completed()


@define(eq=False)
class Inbox(Generic[M]):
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

    def __aiter__(self) -> Inbox[M]:
        return self

    async def __anext__(self) -> M:
        self._on_ready()
        return await self._mailbox.receive(self)


@define(eq=False)
class Mailbox(Generic[M]):
    """The bounded queue that stores an actor's messages.

    Only supervisors call `open`, `close` and `end`. Actors and senders use `Inbox` and `Ref`.
    """

    name: str
    length_max: int = MAILBOX_LENGTH_MAX
    closed: bool = field(default=False, init=False)
    received_total: int = field(default=0, init=False)
    _queue: deque[M] = field(factory=deque, init=False)
    _in_progress: set[Call[Any]] = field(factory=set, init=False)
    _reader: Inbox[M] | None = field(default=None, init=False)
    _arrival: trio.lowlevel.ParkingLot = field(factory=trio.lowlevel.ParkingLot, init=False)
    _space: trio.lowlevel.ParkingLot = field(factory=trio.lowlevel.ParkingLot, init=False)
    _senders: trio.StrictFIFOLock = field(factory=trio.StrictFIFOLock, init=False)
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
        self._space.unpark_all()
        self._closing.unpark_all()

    def end(self, *, closed: bool) -> None:
        """Finish the incarnation by failing its calls and dropping its messages.

        Pass `closed=True` if no other incarnation is about to start.
        """
        self._reader = None
        in_progress, queued = list(self._in_progress), list(self._queue)
        self._in_progress.clear()
        self._queue.clear()
        for call in in_progress:
            call.refuse(ActorDown(self.name, definite=False))
        for message in queued:
            if isinstance(message, Call):
                message.refuse(ActorDown(self.name, definite=True))
        self.close()
        self.closed = closed

    def put_nowait(self, message: M) -> None:
        if self.closed:
            raise ActorDown(self.name, definite=True)
        if len(self._queue) >= self.length_max:
            raise trio.WouldBlock
        self._queue.append(message)
        self._arrival.unpark()

    async def put(self, message: M) -> None:
        if not self._senders.locked() and len(self._queue) < self.length_max:
            self.put_nowait(message)
            return
        # The lock keeps senders in order. Without it, Trio could wake them in any order.
        async with self._senders:
            while not self.closed and len(self._queue) >= self.length_max:
                await self._space.park()
            self.put_nowait(message)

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
        message = self._queue.popleft()
        if isinstance(message, Call) and not message.answered:
            self._in_progress.add(message)
            message._tracked_in = self._in_progress
        self.received_total += 1
        self._space.unpark()
        return message

    async def wait_closed(self) -> None:
        await trio.lowlevel.checkpoint()
        while not self.closed:
            await self._closing.park()
