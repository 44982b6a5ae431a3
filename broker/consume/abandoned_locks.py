"""Releases the queue locks that their owners have given up without unlocking them.

Invariants:

* Only the owner's own word counts. It has unregistered, or it has reported that it does not read
  the queue. A closed connection proves nothing, because the client may still be consuming.
* The release waits for `GRACE_S`, and a lock that its owner requests again in that time is kept.
* Only the leader keeps this state. After a leader change, the lock can still expire.

See also: docs/decisions/abandoned-locks.md.
"""

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final

import trio
from attrs import define, field

from dledger_py.actors import ChoreTask, SharedNursery
from dledger_py.broker.clients.client_calls import ClientCalls
from dledger_py.broker.clients.client_table import ConnectedClient
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.commands.locks import UnlockQueues
from dledger_py.broker.state.queue_tables import Queue
from dledger_py.remoting.commands.clients import NotifyConsumersChanged
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body
from dledger_py.remoting.commands.relays import AssignedQueues, GetConsumerRunningInfo
from dledger_py.remoting.router import Refused
from dledger_py.retries import Retries

GRACE_S: Final = 5.0
"""How long a listener may still run. Apache's clients do not wait for it when they stop."""

QUERY_PAUSES_S: Final = (0.0, 0.1, 0.5)
"""The pauses before each query of an owner, which may rebalance later than its successor."""

UNREADABLE_S: Final = 12.0
"""How long an owner may fail to encode its report. Go's client fails for 10 s after it has started
to collect a statistic, because it computes a rate from a single sample.
"""

TASKS_MAX: Final = 1_000
"""The limit on the queries and releases in progress. Further locks expire instead."""


@define(eq=False)
class AbandonedLocks(ChoreTask):
    """Examines the locks of owners that may have given them up."""

    broker: BrokerContext
    calls: ClientCalls
    _queried: set[tuple[str, str]] = field(factory=set, init=False)
    _given_up: dict[tuple[str, str, Queue], int] = field(factory=dict, init=False)
    """When each lock that awaits its release was last renewed, by consumer group and owner."""
    _nursery: SharedNursery = field(factory=SharedNursery, init=False)

    async def work(self) -> None:
        async with self._nursery.open():
            await trio.sleep_forever()

    def unregistered(self, group: str, owner: str) -> None:
        """Release the locks of a consumer that has left its group."""
        self._give_up(group, owner, self.broker.state.locks.owned_by(group, owner))

    def denied(self, group: str, queues: Iterable[Queue]) -> None:
        """Query the owners of *queues* that use Go's client, which drops queues silently."""
        locks = filter(None, (self.broker.state.locks.get(group, *queue) for queue in queues))
        for owner in dict.fromkeys(lock.owner for lock in locks):
            client = self._client(group, owner)
            if client is None or client.language != "GO" or (group, owner) in self._queried:
                continue
            if self._start(partial(self._find_dropped, group, owner)):
                self._queried.add((group, owner))

    def requested(self, group: str, owner: str, queues: Iterable[Queue]) -> None:
        """Keep these locks. Call this before proposing, so that no release can follow the grant."""
        for queue in queues if self._given_up else ():
            self._given_up.pop((group, owner, queue), None)

    async def _find_dropped(self, group: str, owner: str) -> None:
        for pause_s in QUERY_PAUSES_S:
            await trio.sleep(pause_s)
            locks = self.broker.state.locks.owned_by(group, owner)
            if (assigned := await self._assigned_queues(group, owner)) is not None:
                dropped = {queue: at_ms for queue, at_ms in locks.items() if queue not in assigned}
                self._give_up(group, owner, dropped)
        self._queried.remove((group, owner))

    def _give_up(self, group: str, owner: str, locks: dict[Queue, int]) -> None:
        new = {
            queue: renewed_ms
            for queue, renewed_ms in locks.items()
            if (group, owner, queue) not in self._given_up
        }
        if new and self._start(partial(self._release_after_grace, group, owner, new)):
            self._given_up |= {(group, owner, queue): new[queue] for queue in new}

    async def _release_after_grace(self, group: str, owner: str, locks: dict[Queue, int]) -> None:
        await trio.sleep(GRACE_S)
        # A connected owner must confirm it, because a queue is also missing for a moment after it
        # has been locked, and because another process may have the same id.
        assigned = await self._assigned_queues(group, owner)
        if self._client(group, owner) is None:
            assigned = set()
        broker, queues = self.broker, []
        current = broker.state.locks.owned_by(group, owner)  # Another leader may have renewed them.
        for queue, renewed_ms in locks.items():
            if self._given_up.get((group, owner, queue)) == renewed_ms:
                del self._given_up[group, owner, queue]
                is_unread = assigned is not None and queue not in assigned
                if is_unread and current.get(queue) == renewed_ms:
                    queues.append(queue)
        if queues and broker.leadership.leads:
            command = UnlockQueues(
                stamped_ms=broker.now_ms(), group=group, owner=owner, queues=tuple(queues)
            )
            broker.proposer.propose(command, lambda _reply: self._notify(group))

    async def _assigned_queues(self, group: str, owner: str) -> set[Queue] | None:
        """Ask a consumer which of this broker group's queues it reads. None means unknown."""
        if (client := self._client(group, owner)) is None:
            return None
        request = GetConsumerRunningInfo(consumer_group=group, client_id=owner)

        async def query() -> AssignedQueues:
            return decode_body(AssignedQueues, (await self.calls.call(client, request)).body)

        try:
            queues = await Retries(MalformedBody, for_s=UNREADABLE_S, pause_s=0.5).run(query)
        except Refused, MalformedBody:
            return None
        name = self.broker.config.broker_name
        return {(item.topic, item.queue_id) for item in queues.mq_table if item.broker_name == name}

    def _notify(self, name: str) -> None:
        """Make the consumers rebalance, because they would retry their locks only after 20 s."""
        group = self.broker.client_table.consumer_group(name)
        for client in group.clients.values() if group else ():
            if not client.behind_proxy:
                client.connection.request(NotifyConsumersChanged(consumer_group=name))

    def _start(self, task: Callable[[], Awaitable[None]]) -> bool:
        nursery = self._nursery.current
        if nursery is None or len(nursery.child_tasks) >= TASKS_MAX:
            return False
        nursery.start_soon(task)
        return True

    def _client(self, name: str, client_id: str) -> ConnectedClient | None:
        group = self.broker.client_table.consumer_group(name)
        return group.clients.get(client_id) if group else None
