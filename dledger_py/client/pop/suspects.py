"""Lets a process handle one suspect at a time, and nothing beside it, if the broker asks for that.

A broker marks a suspect that it delivers alone on its connection. A process can have several
connections, to different broker groups or from different clients, and a fatal message ends all of
them. The suspects that are delivered in cohorts are not marked.

Invariants:

* The broker counts a death against a suspect only after the consumer has *confirmed* it with a
  renewal. A process confirms one suspect at a time.
* A marked suspect never shares the process with another suspect, however long either takes.
* Messages that arrive while a suspect is alone are released without counting an attempt.

See also: docs/decisions/bad-messages.md.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from threading import Lock
from typing import Final
from weakref import WeakSet

import anyio
from attrs import define, field

from dledger_py.client.errors import ClientError
from dledger_py.client.messages import Message
from dledger_py.client.pop.extensions import Extender
from dledger_py.client.pop.handles import PoppedMessage
from dledger_py.client.pop.outcomes import OutcomeReporter
from dledger_py.client.pop.prefetch import Prefetch
from dledger_py.remoting.commands.pop import (
    SUSPECT_ALONE_MS_MAX,
    SUSPECT_DEATHS,
    SUSPECT_DRAIN_MS_MAX,
    parse_count,
)
from dledger_py.remoting.wire.properties import CONSUMER_DEATHS

CHECK_S: Final = 0.02
"""The consumers of a process can run in different event loops, so they poll the shared state."""

DECLINED_DELAY_S: Final = 0.2
"""How long a suspect stays invisible if the process cannot accept it yet."""


@define(eq=False)
class _Process:
    """What the consumers of this process share."""

    lock: Lock = field(factory=Lock)
    """Held while a marked suspect is in progress."""
    is_reserved: bool = False
    """Whether that suspect is to be alone."""
    guards: WeakSet[SuspectGuard] = field(factory=WeakSet)
    guards_lock: Lock = field(factory=Lock)

    def is_busy(self) -> bool:
        with self.guards_lock:
            return any(guard.is_busy() for guard in self.guards)

    def has_cohort(self) -> bool:
        with self.guards_lock:
            return any(guard.cohort for guard in self.guards)


_process = _Process()


def _forget_parent() -> None:
    global _process
    _process = _Process()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_parent)


@define(eq=False, kw_only=True)
class SuspectGuard:
    """Decides when one consumer may pop, and when it may deliver what it has popped."""

    extender: Extender
    outcomes: OutcomeReporter
    prefetch: Prefetch
    in_progress: Mapping[int, PoppedMessage]
    """The messages that the application is handling, by the `id` of each `Message`."""
    waiting: PoppedMessage | None = field(default=None, init=False)
    """The suspect that waits for the other messages of the process."""
    cohort: set[PoppedMessage] = field(factory=set, init=False)
    """The unmarked suspects that the consumer holds."""

    def __attrs_post_init__(self) -> None:
        with _process.guards_lock:
            _process.guards.add(self)

    @property
    def is_paused(self) -> bool:
        """Whether a suspect is alone in this process, so that no consumer should pop."""
        return _process.is_reserved

    def is_busy(self) -> bool:
        """Check whether the consumer has other messages. Any thread may call this."""
        return bool(self.prefetch or self.in_progress)

    def screen(
        self, popped: Sequence[PoppedMessage], accept: Callable[[], None], *, is_suspect: bool
    ) -> None:
        """Call *accept* when the messages of a pop may be delivered, or release them."""
        is_in_cohort = len(popped) == 1 and deaths_of(popped[0].message) >= SUSPECT_DEATHS
        if is_suspect and not _process.has_cohort() and _process.lock.acquire(blocking=False):
            _process.is_reserved, self.waiting = True, popped[0]
            self.outcomes.tasks.start_soon(self._isolate, _process, popped[0], accept)
        elif is_suspect or (is_in_cohort and _process.lock.locked()):
            self.outcomes.release(popped, DECLINED_DELAY_S)
        elif _process.is_reserved:
            self.outcomes.release(popped)
        else:
            accept()
            if is_in_cohort:
                self.cohort.add(popped[0])
                self.outcomes.tasks.start_soon(self._watch, popped[0])

    def close(self) -> None:
        """Release the waiting suspect, because the consumer is leaving."""
        with _process.guards_lock:
            _process.guards.discard(self)
        if self.waiting is not None:
            self.outcomes.release([self.waiting])
            self.waiting = None

    async def _isolate(
        self, process: _Process, suspect: PoppedMessage, accept: Callable[[], None]
    ) -> None:
        invisible_s = self.outcomes.invisible_s
        try:
            with anyio.move_on_after(min(SUSPECT_DRAIN_MS_MAX / 1000, invisible_s / 3)):
                while self.waiting is not None and process.is_busy():  # noqa: ASYNC110
                    await anyio.sleep(CHECK_S)
            if self.waiting is not None:
                with suppress(ClientError):  # The message is not delivered if it has expired.
                    await self.extender.extend(suspect, invisible_s)
            if self.waiting is not None:
                self.waiting = None
                accept()
            alone_until = anyio.current_time() + SUSPECT_ALONE_MS_MAX / 1000
            while _is_leased(suspect):
                await anyio.sleep(CHECK_S)
                process.is_reserved = anyio.current_time() < alone_until
            process.is_reserved = False
            await anyio.sleep(DECLINED_DELAY_S)  # Other messages get a turn.
        finally:
            process.is_reserved = False
            process.lock.release()

    async def _watch(self, suspect: PoppedMessage) -> None:
        while _is_leased(suspect) and self._holds(suspect):  # noqa: ASYNC110
            await anyio.sleep(DECLINED_DELAY_S)
        self.cohort.discard(suspect)

    def _holds(self, popped: PoppedMessage) -> bool:
        return popped in self.prefetch or id(popped.message) in self.in_progress


def deaths_of(message: Message) -> int:
    """Return how many consumers in a row have died with *message*."""
    return parse_count(message.properties.get(CONSUMER_DEATHS))


def _is_leased(popped: PoppedMessage) -> bool:
    return not popped.is_reported and anyio.current_time() < popped.expires_at
