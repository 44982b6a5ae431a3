"""Names the owners of a member's in-memory resources, and lets them take turns.

An owner is the user that signed a request. Without access control, it is the request's consumer
group or topic, or else the client's host. It is never a connection, because followers and proxies
send the requests of many clients over one connection.

See also: `dledger_py.limits` has the rule by which owners share a bounded table.
"""

from collections import OrderedDict, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import trio
from attrs import define, field

from dledger_py.access.cluster_keys import SERVER_USER
from dledger_py.limits import Usage

BROKER: Final = "the broker"
"""The owner of background work."""

NAME_CHARACTERS_MAX: Final = 255  # Names appear in metrics, and some have not been validated.


def owner_name(user: str, kind: str, name: str) -> str:
    """Return the user as an owner. If there is none, return the group, topic or host instead."""
    if user and user != SERVER_USER:
        kind, name = "user", user
    return f"{kind} {name[:NAME_CHARACTERS_MAX]}"


@define(eq=False)
class Turns[T]:
    """A queue in which the owners take turns. The items of one owner keep their order."""

    usage: Usage[str] = field(factory=Usage, init=False)
    _queues: OrderedDict[str, deque[T]] = field(factory=OrderedDict, init=False)

    def __len__(self) -> int:
        return self.usage.total

    def append(self, owner: str, item: T) -> None:
        self._queues.setdefault(owner, deque()).append(item)
        self.usage.add(owner)

    def popleft(self) -> T:
        """Remove and return the next item. The queue must not be empty."""
        owner, items = self._queues.popitem(last=False)
        if len(items) > 1:
            self._queues[owner] = items
        self.usage.add(owner, -1)
        return items.popleft()


class FairSemaphore:
    """Admits a number of tasks at a time, but only one per owner, so that the owners take turns."""

    def __init__(self, count: int) -> None:
        self.usage = Usage[str]()
        """The tasks that are waiting or have been admitted."""
        self._slots = trio.Semaphore(count)
        self._locks: dict[str, trio.Lock] = {}

    @asynccontextmanager
    async def turn(self, owner: str) -> AsyncIterator[None]:
        self.usage.add(owner)
        try:
            async with self._locks.setdefault(owner, trio.Lock()), self._slots:
                yield
        finally:
            self.usage.add(owner, -1)
            if owner not in self.usage.by_owner:
                del self._locks[owner]
