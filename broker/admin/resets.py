"""Resets the offsets of groups, and copies those of another group.

A reset is replicated with the offset that it sets: the next pull is told of it (`consume.pulling`),
and commits do not count before a consumer has taken it up (`state.resets`). With
`server_side_reset` off, the broker does as RocketMQ before 5.0: it sends the offsets to the
connected consumers, which stop, move there and commit; the broker keeps nothing.

Only the leader does this. It looks the offsets up in its own consume queues, some queues at a time,
so that a topic with thousands of queues does not hold up other requests.

Source: docs/development/protocol/consuming.md and admin.md; AdminBrokerProcessor.java,
Broker2Client.java.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import GroupNotFound, NoLeader, NotOnline
from dledger_py.broker.request_checks import known_queue, known_topic
from dledger_py.broker.state.commands import offsets as commands
from dledger_py.broker.state.topics import QUEUES_MAX, TopicConfig
from dledger_py.broker.store.consume_queues import Boundary
from dledger_py.broker.store.message_reader import Cold
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.resets import (
    CloneOffsets,
    OffsetsByQueue,
    ResetClientOffsets,
    ResetOffsets,
    offsets_for,
)
from dledger_py.remoting.commands.statistics import MessageQueue
from dledger_py.remoting.router import Answer, DeferredResponse, Refused, RequestContext, handles
from dledger_py.remoting.wire.codes import VERSION_3_0_7

QUEUES_PER_SLICE: Final = 32  # looked up by time before other requests are served: some 5 ms

COPIED_MAX: Final = 16_384
"""Offsets of one entry: 7 MB with the longest names. A group may have many times as many."""

assert QUEUES_MAX < 100_000, "one entry of the log holds a reset of every queue of a topic"

Finish = Callable[["_Search"], None]


@define(eq=False)
class _Search:
    """Offsets being looked up for one request."""

    request: ResetOffsets
    deferred: DeferredResponse[Any]
    left: list[int]
    """Queue ids."""
    finish: Finish
    found: dict[int, int] = field(factory=dict)
    known_ms: dict[int, int] = field(factory=dict)
    """Store times read so far, by log position, of the queue under way."""


@define(eq=False)
class ResetHandler:
    """Codes 222 and 314; says 220 to the clients."""

    broker: BrokerContext

    @handles(ResetOffsets)
    def reset(self, request: ResetOffsets, context: RequestContext) -> DeferredResponse[Any]:
        """Have the group continue from a point in time, or from an offset of one queue.

        Raises: TopicNotFound, QueueNotFound, GroupNotFound, NotOnline, Refused.
        """
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        topic = known_topic(broker.state, request.topic)
        if request.group not in broker.state.groups:
            raise GroupNotFound(request.group)
        if not broker.config.server_side_reset:
            return self._reset_clients(request, topic, context)
        if request.queue_id >= 0:
            known_queue(broker.state, request.topic, request.queue_id)
            queue_ids: Iterable[int] = (request.queue_id,)
        else:
            queue_ids = range(topic.read_queues)
        search = _Search(request, context.deferred(), [*queue_ids], self._keep)
        if not search.left:
            raise Refused("No queues to reset.")
        if request.queue_id >= 0 and request.offset is not None and request.offset != -1:
            search.found[request.queue_id] = self._within(request, request.offset)
            search.left.clear()
        self._continue(search)
        return search.deferred

    @handles(CloneOffsets)
    def clone(
        self, request: CloneOffsets, context: RequestContext
    ) -> Answer[None] | DeferredResponse[Any]:
        """Copy one group's offsets to another. It does not change a pending reset of the
        destination. Raises: GroupNotFound."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        if request.dest_group not in broker.state.groups:
            raise GroupNotFound(request.dest_group)
        deferred = context.deferred()

        def seen(refusal: Exception | None) -> None:
            if refusal is not None:
                deferred.refuse(
                    NoLeader()
                )  # nothing was copied yet, whatever became of the commits
                return
            copies = tuple(self._copies(request))
            entries = [
                commands.CommitOffsets(
                    stamped_ms=broker.now_ms(), commits=copies[at : at + COPIED_MAX]
                )
                for at in range(0, len(copies) or 1, COPIED_MAX)
            ]
            broker.proposer.propose_and_complete(entries, deferred)

        broker.offset_commits.propose(seen)  # offsets taken in before this request are copied too
        return deferred

    # --- the server's side -----------------------------------------------------------------------

    def _within(self, request: ResetOffsets, offset: int) -> int:
        """The offset asked for. Raises: Refused, if the queue never had it."""
        topic, queue_id = request.topic, request.queue_id
        first = self.broker.queues.min_offset(topic, queue_id)
        end = self.broker.queues.next_offset(topic, queue_id)
        if not first <= offset <= end + 1:  # RocketMQ's bounds
            raise Refused(f"Target offset {offset} not in consume queue range [{first}-{end}]")
        return offset

    def _continue(self, search: _Search) -> None:
        """Look up further queues; finish, or continue after other requests were served."""
        for _ in range(QUEUES_PER_SLICE):
            if not search.left:
                search.finish(search)
                return
            try:
                search.found[search.left[-1]] = self._target(search, search.left[-1])
            except Cold as cold:
                self._fetch(search, cold.position)
                return
            except Refused as error:
                search.deferred.refuse(error)
                return
            search.left.pop()
            search.known_ms.clear()
        self.broker.cold_reads.submit(
            _nothing, lambda _result: self._continue(search), search.deferred.refuse
        )

    def _fetch(self, search: _Search, position: int) -> None:
        """Read when the record at this position was stored, and continue."""

        def learnt(stored_ms: int) -> None:
            search.known_ms[position] = stored_ms
            self._continue(search)

        self.broker.cold_reads.submit(
            lambda: self.broker.stored_times.reader.stored_ms(position),
            learnt,
            search.deferred.refuse,
        )

    def _target(self, search: _Search, queue_id: int) -> int:
        """Where the time of the request lies in a queue. Raises: Cold, Refused."""
        topic, timestamp = search.request.topic, search.request.timestamp
        if timestamp < 0:
            return self.broker.queues.next_offset(topic, queue_id)
        return self.broker.stored_times.search_nowait(
            topic, queue_id, timestamp, Boundary.LOWER, search.known_ms
        )

    def _keep(self, search: _Search) -> None:
        request, deferred = search.request, search.deferred
        command = commands.ResetOffsets(
            stamped_ms=self.broker.now_ms(),
            group=request.group,
            topic=request.topic,
            queues=tuple(sorted(search.found.items())),
        )

        def done(refusal: Exception | None) -> None:
            if refusal is None:
                deferred.answer(self._answer(search))
            else:
                deferred.refuse(refusal)

        self.broker.proposer.propose(command, lambda _reply: done(None), done)

    def _answer(self, search: _Search) -> Answer[Any]:
        return Answer(body=encode_body(OffsetsByQueue(offset_table=self._table(search))))

    def _table(self, search: _Search) -> dict[MessageQueue, int]:
        topic = search.request.topic
        return {
            MessageQueue(
                topic=topic, broker_name=self.broker.config.broker_name, queue_id=queue_id
            ): offset
            for queue_id, offset in sorted(search.found.items())
        }

    # --- the clients' side -----------------------------------------------------------------------

    def _reset_clients(
        self, request: ResetOffsets, topic: TopicConfig, context: RequestContext
    ) -> DeferredResponse[Any]:
        group = self.broker.client_table.consumer_group(request.group)
        if group is None:
            raise NotOnline(request.group)
        for client in group.clients.values():
            if client.version < VERSION_3_0_7:
                raise Refused(f"the client does not support this feature. version={client.version}")
        for queue_id in range(topic.write_queues):
            if self.broker.state.offsets.get(request.group, request.topic, queue_id) is None:
                raise Refused(f"the group {request.group} has consumed nothing of queue {queue_id}")
        left = [*range(topic.write_queues)]
        search = _Search(request, context.deferred(), left, self._tell_clients)
        self._continue(search)
        return search.deferred

    def _tell_clients(self, search: _Search) -> None:
        request = search.request
        for queue_id, target in search.found.items():
            now = self.broker.state.offsets.get(request.group, request.topic, queue_id)
            if not request.is_force and now is not None:
                search.found[queue_id] = min(target, now)
        group = self.broker.client_table.consumer_group(request.group)
        if group is None:  # they left while the offsets were looked up
            search.deferred.refuse(NotOnline(request.group))
            return
        table = self._table(search)
        push = ResetClientOffsets(
            group=request.group, topic=request.topic, timestamp=request.timestamp
        )
        for client in group.clients.values():
            client.connection.request(push, offsets_for(client.language, table))
        search.deferred.answer(self._answer(search))

    # --- copies ----------------------------------------------------------------------------------

    def _copies(self, request: CloneOffsets) -> Iterable[commands.Commit]:
        broker = self.broker
        offsets = broker.state.offsets
        source, destination = request.src_group, request.dest_group
        connected = broker.client_table.consumer_group(source)
        for topic in (request.topic,) if request.topic else offsets.topics_of(source):
            if topic not in broker.state.topics:
                continue
            if not request.offline and connected and topic not in connected.subscriptions:
                continue
            copied = offsets.of_topic(source, topic)
            if not copied:
                continue
            for queue_id in offsets.of_topic(destination, topic).keys() - copied.keys():
                yield destination, topic, queue_id, -1
            for queue_id, offset in copied.items():
                yield destination, topic, queue_id, offset


def _nothing() -> None:
    """A read of nothing: the next queues follow after other requests."""
