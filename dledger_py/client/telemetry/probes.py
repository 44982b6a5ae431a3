"""Shows an embedded cluster what its clients in the same process are doing, so that its clock does
not move past a reaction that is on its way. Clients of other clusters are not watched.

The cluster reads from another thread, so it copies a collection before it iterates over it.

See also: `dledger_py.embedded.reactions`.
"""

import threading
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final, Protocol

import anyio
from attrs import define, field, frozen

from dledger_py.client.queues import Queue
from dledger_py.client.subscriptions import Subscription

Caller = threading.Thread | anyio.TaskInfo


@frozen(kw_only=True)
class Activity:
    """A consumer at one moment."""

    handling: bool
    """The program has messages, or gets them again after a pause of the client's own."""
    reporting: bool
    """Outcomes are on their way to the broker."""
    positions: Mapping[Queue, int | None] = field(factory=dict)
    """The offsets that it would commit."""


class _Consumer(Protocol):
    def _activity(self) -> Activity: ...


class _Sender(Protocol):
    def has_unsent(self) -> bool: ...


@define(eq=False)
class Probe:
    """One consumer, and the tasks and threads that take its messages."""

    watch: "Watch"
    consumer: _Consumer
    group: str
    subscriptions: Mapping[str, Subscription]
    _opener: Caller | None = field(default=None, init=False)
    _receivers: set[Caller] = field(factory=set, init=False)

    def activity(self) -> Activity:
        while True:
            with suppress(IndexError):  # the consumer's thread has just emptied a queue
                return self.consumer._activity()

    def opened_by(self, caller: Caller) -> None:
        self._opener = caller

    def asked_by(self, caller: Caller) -> None:
        if caller not in self._receivers:
            self._receivers.add(caller)
            self._receivers -= {each for each in tuple(self._receivers) if not _is_alive(each)}

    def runs_beside(self, caller: Caller) -> bool:
        """Whether its messages are taken while *caller* waits."""
        known = tuple(self._receivers) or (self._opener or caller,)
        return any(each != caller and _is_alive(each) for each in known)


@define(eq=False)
class Watch:
    """The clients of one cluster."""

    senders: set[_Sender] = field(factory=set)
    probes: set[Probe] = field(factory=set)
    subscriptions: dict[str, Mapping[str, Subscription]] = field(factory=dict)
    """By group; they stay when its consumers have left."""
    checks: Counter[int] = field(factory=Counter)
    """By log position of a half message: the number of the last check that was finished."""
    advanced_to_ms: int = 0
    """The cluster's time when its clock was last moved."""


WATCHES: Final[dict[str, Watch]] = {}
"""By address of the name server, for as long as its cluster runs."""


@contextmanager
def watched(
    watch: Watch | None, consumer: _Consumer, group: str, subscriptions: Mapping[str, Subscription]
) -> Iterator[Probe | None]:
    """The probe of a consumer, if its client is watched."""
    if watch is None:
        yield None
        return
    probe = Probe(watch, consumer, group, subscriptions)
    probe.opened_by(anyio.get_current_task())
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
