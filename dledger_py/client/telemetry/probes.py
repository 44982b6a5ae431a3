"""Exposes the state of in-process clients to an embedded cluster.

The cluster uses this state to avoid advancing its clock while a client is still processing
messages. Clients of other clusters are not watched. The state is read from another thread, so each
collection is copied before iteration.

See also: `dledger_py.embedded.reactions`.
"""

import threading
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Protocol

import anyio
from attrs import define, field, frozen

from dledger_py.client.queues import Queue
from dledger_py.client.subscriptions import Subscription

Caller = threading.Thread | anyio.TaskInfo


@frozen(kw_only=True)
class Activity:
    """A snapshot of a consumer's state."""

    handling: bool
    """Whether any messages are ready, being handled, or waiting for a local retry."""
    reporting: bool
    """Whether any outcomes are being sent to the broker."""
    positions: Mapping[Queue, int | None] = field(factory=dict)
    """The offsets that the consumer would commit."""


class _Consumer(Protocol):
    def _activity(self) -> Activity: ...


class _Sender(Protocol):
    def has_unsent(self) -> bool: ...


@define(eq=False)
class Probe:
    """Observes one consumer, and the tasks and threads that receive from it."""

    watch: Watch
    consumer: _Consumer
    group: str
    subscriptions: Mapping[str, Subscription]
    opener: Caller
    """The task or thread that opened the consumer."""
    _receivers: set[Caller] = field(factory=set, init=False)

    def activity(self) -> Activity:
        while True:
            with suppress(IndexError):  # The consumer's thread has just emptied a queue.
                return self.consumer._activity()

    def record_receiver(self, caller: Caller) -> None:
        if caller not in self._receivers:
            self._receivers.add(caller)
            self._receivers -= {
                receiver for receiver in tuple(self._receivers) if not _is_alive(receiver)
            }

    def has_other_receiver(self, caller: Caller) -> bool:
        """Check whether a live task or thread other than *caller* receives from this consumer."""
        receivers = tuple(self._receivers) or (self.opener,)
        return any(receiver != caller and _is_alive(receiver) for receiver in receivers)


@define(eq=False)
class Watch:
    """The in-process clients of one embedded cluster."""

    senders: set[_Sender] = field(factory=set)
    probes: set[Probe] = field(factory=set)
    subscriptions: dict[str, Mapping[str, Subscription]] = field(factory=dict)
    """The subscriptions of each consumer group, retained even after all consumers have left."""
    checks: Counter[int] = field(factory=Counter)
    """The sequence number of each transaction's last completed check.

    The key is the log position of the half message.
    """
    advanced_to_ms: int = 0
    """The cluster's time when its clock was last advanced."""


@contextmanager
def watched(
    watch: Watch | None, consumer: _Consumer, group: str, subscriptions: Mapping[str, Subscription]
) -> Iterator[Probe | None]:
    """Yield a probe for the consumer, or None if its client is not watched."""
    if watch is None:
        yield None
        return
    probe = Probe(watch, consumer, group, subscriptions, anyio.get_current_task())
    watch.subscriptions[group] = subscriptions
    watch.probes.add(probe)
    try:
        yield probe
    finally:
        watch.probes.discard(probe)


def _is_alive(caller: Caller) -> bool:
    if isinstance(caller, threading.Thread):
        return caller.is_alive()
    return getattr(caller.coro, "cr_frame", None) is not None
