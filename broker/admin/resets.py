"""Resets a consumer group's offsets, purges its queue, or copies another group's offsets.

A reset is replicated together with its target offset. The next pull response reports the new offset
to the consumer (`consume.pull_handler`), and offset commits are ignored until a consumer has moved
to that offset (`state.resets`). If `server_side_reset` is off, the broker behaves like RocketMQ
before 5.0 and stores nothing. Instead, it sends the new offsets to the connected consumers, which
pause, seek and commit.

A purge is a reset to the end of a topic that also drops the group's retries. A request to reset
all queues to their end is a purge too, except that it keeps the retries of pull consumers, as in
RocketMQ. Any other reset is followed by `jobs.replayed_retries`.

Only the leader handles these requests, using its own consume queues. It searches a few queues at a
time, so that a topic with thousands of queues does not delay other requests.

Source: docs/internals/protocol/consuming.md and admin.md; AdminBrokerProcessor.java,
Broker2Client.java.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from attrs import define, field

from dledger_py.access.permissions import PUB, UPDATE, on_topic
from dledger_py.actors import Chore
from dledger_py.broker.admin.lite_topics import checked_lite_name
from dledger_py.broker.admin.reset_plans import lite_move, plan_search, reset_command
from dledger_py.broker.admin.whole_group import relay_to_leader
from dledger_py.broker.consume.skipped_history import skip_history
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import (
    ArchiveUnavailable,
    InvalidParameter,
    MessagesTrimmed,
    NoLeader,
    NotOnline,
)
from dledger_py.broker.jobs.replayed_retries import RetryCanceller
from dledger_py.broker.message_states.lite_progress import offset_sums
from dledger_py.broker.original_topics import is_retry_topic_of
from dledger_py.broker.request_checks import (
    check_has_queue_offsets,
    check_not_unsubscribed,
    known_group,
    known_topic,
)
from dledger_py.broker.state.commands import offsets as commands
from dledger_py.broker.state.commands.jobs import PurgeMessages
from dledger_py.broker.state.commands.lite import ResetLiteOffsets
from dledger_py.broker.state.lite_topics import LiteTopic
from dledger_py.broker.state.names import LITE_INDEX, is_retry_topic
from dledger_py.broker.state.topics import QUEUES_MAX, TopicConfig
from dledger_py.broker.store.consume_queues import Boundary
from dledger_py.broker.store.message_reader import RecordNotCached
from dledger_py.remoting.commands.job_actions import PurgeQueue
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.lite_admin import ALL_LITE_TOPICS
from dledger_py.remoting.commands.offsets import SkipHistory
from dledger_py.remoting.commands.resets import (
    CloneOffsets,
    OffsetsByQueue,
    ResetClientOffsets,
    ResetOffsets,
    encode_reset_offsets,
)
from dledger_py.remoting.commands.statistics import MessageQueue
from dledger_py.remoting.router import DeferredResponse, Refused, RequestContext, Response, handles
from dledger_py.remoting.wire.codes import VERSION_3_0_7

RELAY_S: Final = 10.0  # The leader may have to search the archive for the end of the history.

QUEUES_PER_SLICE: Final = 32  # Queues searched before yielding to other requests; about 5 ms.

OFFSETS_PER_ENTRY_MAX: Final = 16_384
"""The maximum number of copied offsets in one log entry.

With maximum-length names, a full entry is 7 MB. If a consumer group has more offsets than this, the
copy uses several entries.
"""

assert QUEUES_MAX < 100_000, "a reset of all queues of a topic must fit in one log entry"

FinishCallback = Callable[["_Search"], None]


LITE_TOPICS_PER_RESET_MAX: Final = 20_000
"""The maximum number of lite topics in one reset, so that it ends before admin tools time out.

Skipping a backlog has no limit, because it may be the only way to free a full disk.
"""

LITE_MOVES_PER_ENTRY: Final = 200
"""The number of moves after which a batch is proposed. Applying them takes about 10 ms."""

LITE_BUCKETS_PER_STEP: Final = 256
"""With a million lite topics, scanning this many buckets takes about 4 ms."""


@define(eq=False)
class _Search:
    """The state of the offset lookup for one request."""

    request: ResetOffsets
    deferred: DeferredResponse[Any]
    remaining: list[int]
    """The ids of the queues that have not been searched yet."""
    finish: FinishCallback
    in_lite_index: bool = False
    offsets: dict[int, int] = field(factory=dict)
    store_times_ms: dict[int, int] = field(factory=dict)
    """The store times read so far in the current queue, keyed by log position."""


@define(eq=False)
class ResetHandler:
    """Handles requests to reset, copy or start offsets, and to purge (222, 314, 59181 and 59245).

    For a client-side reset, it sends code 220 to the consumers.
    """

    broker: BrokerContext
    canceller: Chore[RetryCanceller]

    @handles(ResetOffsets)
    def reset(self, request: ResetOffsets, context: RequestContext) -> DeferredResponse[Any]:
        """Reset a consumer group to a point in time, or to an offset in one queue.

        **Raises** TopicNotFound, QueueNotFound or GroupNotFound if the topic, queue or group does
        not exist, NotOnline if a client-side reset finds no consumer, and Refused if the reset is
        invalid.
        """
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        topic = known_topic(broker.state, request.topic)
        is_lite_group = known_group(broker.state, request.group).options.lite_parent == topic.name
        if is_lite_group or request.lite_topic is not None:
            return self._reset_lite_group(request, context)
        if not broker.config.server_side_reset:
            return self._reset_clients(request, topic, context)
        offsets, remaining = plan_search(broker, request)
        search = _Search(
            request, context.deferred(), remaining, self._propose_reset, offsets=offsets
        )
        self._continue_search(search)
        return search.deferred

    @handles(SkipHistory)
    async def start(self, request: SkipHistory, context: RequestContext) -> Response[Any]:
        """Start a new consumer group after the messages that precede its subscription."""
        if not self.broker.leadership.leads:
            return await relay_to_leader(self.broker, context, RELAY_S)
        return Response(await skip_history(self.broker, request))

    @handles(PurgeQueue)
    def purge(
        self, request: PurgeQueue, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        """Drop a consumer group's unfinished messages in a topic, and on request scheduled ones."""
        broker, group, topic = self.broker, request.consumer_group, request.topic
        if request.scheduled:  # This is the permission for recalling them.
            broker.guard.require(context, on_topic(topic, PUB))
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        if is_retry_topic(topic):
            raise InvalidParameter("a retry topic cannot be purged; purge the original topic")
        known_topic(broker.state, topic)
        check_not_unsubscribed(broker.state, group, topic)
        reset = ResetOffsets(group=group, topic=topic, timestamp=-1)
        if is_lite_group := known_group(broker.state, group).options.lite_parent == topic:
            check_lite_reset(broker, reset)
        if request.check_only:
            return Response()
        command = PurgeMessages(
            stamped_ms=broker.now_ms(),
            group=group,
            topic=topic,
            pull_retries=True,
            scheduled=request.scheduled,
        )
        if not is_lite_group:
            return broker.proposer.propose_and_respond([command], context)
        lite = LiteReset(
            broker, reset, context.deferred(), broker.queues.next_offset(LITE_INDEX, 0)
        )
        broker.proposer.propose(command, lambda _reply: lite.start(), lite.deferred.refuse)
        return lite.deferred

    @handles(CloneOffsets)
    def clone(
        self, request: CloneOffsets, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        """Copy one consumer group's offsets to another group, which cancels its pending resets.

        Where the destination is consuming, the copy is a reset, because a commit would not move
        its consumers. Nothing is copied unless the user may update every topic that has offsets to
        copy.

        **Raises** GroupNotFound if the destination group does not exist.
        """
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        known_group(broker.state, request.dest_group)
        for group in (request.src_group, request.dest_group):
            check_has_queue_offsets(broker.state, group, request.topic)
        deferred = context.deferred()

        def on_committed(refusal: Exception | None) -> None:
            if refusal is not None:
                # The copy has not started yet, so the client can safely retry.
                deferred.refuse(NoLeader())
                return
            copies = tuple(copied_commits(broker, request))
            try:
                for topic in dict.fromkeys(topic for _group, topic, _queue, _offset in copies):
                    if not is_retry_topic_of(topic, request.src_group):
                        broker.guard.require(context, on_topic(topic, UPDATE))
                    check_not_unsubscribed(broker.state, request.dest_group, topic)
            except Refused as error:
                deferred.refuse(error)
                return
            entries = [
                commands.CommitOffsets(
                    stamped_ms=broker.now_ms(),
                    commits=copies[start : start + OFFSETS_PER_ENTRY_MAX],
                )
                for start in range(0, len(copies) or 1, OFFSETS_PER_ENTRY_MAX)
            ]
            broker.proposer.propose_and_complete(
                [*self._ended_resets(copies), *entries, *self._resets_of_consumers(copies)],
                deferred,
            )

        # Offsets that were committed before this request must be copied too.
        broker.offset_commits.propose(on_committed)
        return deferred

    # --- server-side resets ----------------------------------------------------------------------

    def _reset_lite_group(
        self, request: ResetOffsets, context: RequestContext
    ) -> DeferredResponse[Any]:
        check_lite_reset(self.broker, request)

        def reset(search: _Search) -> None:
            LiteReset(self.broker, request, search.deferred, search.offsets[0]).start()

        search = _Search(request, context.deferred(), [0], reset, in_lite_index=True)
        self._continue_search(search)
        return search.deferred

    def _continue_search(self, search: _Search) -> None:
        """Search the next few queues, then either finish or yield to other requests."""
        for _ in range(QUEUES_PER_SLICE):
            if not search.remaining:
                search.finish(search)
                return
            try:
                search.offsets[search.remaining[-1]] = self._target_offset(
                    search, search.remaining[-1]
                )
            except RecordNotCached as cache_miss:
                self._fetch(search, cache_miss.position)
                return
            except Refused as error:
                search.deferred.refuse(error)
                return
            search.remaining.pop()
            search.store_times_ms.clear()
        self.broker.cold_reads.submit(
            _no_op,
            lambda _result: self._continue_search(search),
            search.deferred.refuse,
            f"group {search.request.group}",
        )

    def _fetch(self, search: _Search, position: int) -> None:
        """Read the store time of the record at `position`, and then continue the search."""

        def on_read(stored_ms: int) -> None:
            search.store_times_ms[position] = stored_ms
            self._continue_search(search)

        def on_error(error: Exception) -> None:
            if isinstance(error, MessagesTrimmed):
                self._continue_search(search)  # The queue no longer refers to that position.
            else:
                search.deferred.refuse(error)

        self.broker.cold_reads.submit(
            lambda: self.broker.stored_times.reader.stored_ms(position),
            on_read,
            on_error,
            f"group {search.request.group}",
        )

    def _target_offset(self, search: _Search, queue_id: int) -> int:
        """Return the offset in a queue that corresponds to the request's timestamp.

        **Raises** RecordNotCached if a store time must first be read from disk, and Refused if the
        lookup fails.
        """
        topic = LITE_INDEX if search.in_lite_index else search.request.topic
        timestamp = search.request.timestamp
        if timestamp < 0:
            return self.broker.queues.next_offset(topic, queue_id)
        return self.broker.stored_times.search_nowait(
            topic, queue_id, timestamp, Boundary.LOWER, search.store_times_ms
        )

    def _propose_reset(self, search: _Search) -> None:
        broker, deferred = self.broker, search.deferred
        command = reset_command(broker, search.request, search.offsets)
        position = broker.state.log_losses.position_of(broker.ledger.log.end_position)

        def on_applied(_reply: object) -> None:
            if isinstance(command, commands.ResetOffsets):
                self.canceller.call(lambda task: task.add(command, position), None)
            deferred.respond(self._respond(search))

        broker.broadcast_resets.reset_proposed(command.group, command.topic, command.stamped_ms)
        broker.proposer.propose(command, on_applied, deferred.refuse)

    def _respond(self, search: _Search) -> Response[Any]:
        return Response(body=encode_body(OffsetsByQueue(offset_table=self._offset_table(search))))

    def _offset_table(self, search: _Search) -> dict[MessageQueue, int]:
        topic = search.request.topic
        return {
            self.broker.message_queue(topic, queue_id): offset
            for queue_id, offset in sorted(search.offsets.items())
        }

    # --- client-side resets ----------------------------------------------------------------------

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
                raise Refused(f"group {request.group} has no committed offset for queue {queue_id}")
        _offsets, remaining = plan_search(self.broker, request)
        search = _Search(request, context.deferred(), remaining, self._notify_clients)
        self._continue_search(search)
        return search.deferred

    def _notify_clients(self, search: _Search) -> None:
        request = search.request
        for queue_id, target in search.offsets.items():
            current = self.broker.state.offsets.get(request.group, request.topic, queue_id)
            if not request.is_force and current is not None:
                search.offsets[queue_id] = min(target, current)
        group = self.broker.client_table.consumer_group(request.group)
        if group is None:  # The consumers disconnected during the lookup.
            search.deferred.refuse(NotOnline(request.group))
            return
        table = self._offset_table(search)
        reset_request = ResetClientOffsets(
            group=request.group, topic=request.topic, timestamp=request.timestamp
        )
        for client in group.clients.values():
            client.connection.request(reset_request, encode_reset_offsets(client.language, table))
        search.deferred.respond(self._respond(search))

    # --- copies ----------------------------------------------------------------------------------

    def _resets_of_consumers(
        self, copies: Iterable[commands.Commit]
    ) -> Iterable[commands.ResetOffsets]:
        """Yield resets for the queues in which the destination has consumers or popped messages."""
        broker, state = self.broker, self.broker.state
        targets = defaultdict[tuple[str, str], dict[int, int]](dict)
        for group, topic, queue_id, offset in copies:
            online = broker.client_table.consumer_group(group)
            is_consumed = online is not None and online.subscribes_to(topic)
            if not is_consumed and state.pops.get((group, topic, queue_id)) is None:
                continue
            if (config := state.topics.get(topic)) is not None and queue_id < config.queues:
                first = state.first_readable_offset(topic, queue_id)
                targets[group, topic][queue_id] = max(offset, first)
        for (group, topic), offsets in targets.items():
            queues = tuple(sorted(offsets.items()))
            yield commands.ResetOffsets(
                stamped_ms=broker.now_ms(), group=group, topic=topic, queues=queues
            )

    def _ended_resets(self, copies: Iterable[commands.Commit]) -> Iterable[commands.EndResets]:
        """Yield the commands without which pending resets would invalidate these commits."""
        pending = defaultdict(list)
        for group, topic, queue_id, _offset in copies:
            if (reset := self.broker.state.resets.get(group, topic, queue_id)) is not None:
                pending[group, topic].append((queue_id, reset[0]))
        for (group, topic), queues in pending.items():
            yield commands.EndResets(
                stamped_ms=self.broker.now_ms(), group=group, topic=topic, queues=tuple(queues)
            )


def copied_commits(broker: BrokerContext, request: CloneOffsets) -> Iterable[commands.Commit]:
    """Yield the commits that copy the offsets. The offset -1 deletes the destination's."""
    offsets = broker.state.offsets
    source, destination = request.src_group, request.dest_group
    online_group = broker.client_table.consumer_group(source)
    for topic in (request.topic,) if request.topic else offsets.topics_of(source):
        if topic not in broker.state.topics:
            continue
        if not request.offline and online_group and topic not in online_group.subscriptions:
            continue
        source_offsets = offsets.of_topic(source, topic)
        if not source_offsets:
            continue
        for queue_id in offsets.of_topic(destination, topic).keys() - source_offsets.keys():
            yield destination, topic, queue_id, -1
        for queue_id, offset in source_offsets.items():
            yield destination, topic, queue_id, offset
        # The destination must not skip as history what the source has yet to read.
        if subscriber := broker.state.subscribers.by_pair.get((destination, topic)):
            for queue_id in subscriber.history_ends.keys() - source_offsets.keys():
                first = broker.state.first_readable_offset(topic, queue_id)
                yield destination, topic, queue_id, first


def _no_op() -> None:
    """Do nothing. The search submits this function as a dummy read, to let other requests run."""


def check_lite_reset(broker: BrokerContext, request: ResetOffsets) -> None:
    """**Raises** `InvalidParameter` unless the request is a valid reset of a lite group."""
    state, group, parent = broker.state, request.group, request.topic
    if state.groups.options(group).lite_parent != parent:
        raise InvalidParameter(f"consumer group {group!r} is not bound to topic {parent!r}")
    if request.queue_id >= 0 or (request.lite_topic is None and request.offset not in (None, -1)):
        raise InvalidParameter(
            f"lite group {group!r} has offsets in lite topics, not in the queues of {parent!r}; "
            "reset it to a time, or name a lite topic"
        )
    if request.lite_topic is None:
        totals = state.lite_topics.parents.get(parent)
        is_skip = request.timestamp < 0
        if totals is not None and totals.topics > LITE_TOPICS_PER_RESET_MAX and not is_skip:
            raise InvalidParameter(
                f"topic {parent!r} has {totals.topics} lite topics, but one reset can move at most "
                f"{LITE_TOPICS_PER_RESET_MAX}; reset individual lite topics"
            )
        return
    row = state.lite_topics.get(parent, checked_lite_name(request.lite_topic))
    if row is None:
        raise InvalidParameter(f"topic {parent!r} has no lite topic {request.lite_topic!r}")
    first = broker.lite_index.next_stored(row, 0)
    if request.offset not in (None, -1) and not first <= (request.offset or 0) <= row.next_offset:
        raise InvalidParameter(
            f"invalid offset {request.offset} for lite topic {request.lite_topic!r} "
            f"(expected {first} to {row.next_offset})"
        )


@define(eq=False)
class LiteReset:
    """Resets a lite group's offsets in one lite topic, or in all lite topics of its parent.

    The handler first finds the target time in the lite index. Each lite topic then continues from
    its first message at or after that point. The moves are committed in small batches, one after
    another. A reset that fails halfway can be repeated.
    """

    broker: BrokerContext
    request: ResetOffsets
    deferred: DeferredResponse[Any]
    index_offset: int
    """The offset in the lite index of the first message that the group will receive."""
    _buckets: list[int] = field(factory=list, init=False)
    _moves: list[tuple[str, int]] = field(factory=list, init=False)

    def start(self) -> None:
        """Start the reset. The response is sent when the last batch has been applied."""
        lite_topics, name = self.broker.state.lite_topics, self.request.lite_topic
        if name is None:
            self._buckets = lite_topics.rows.bucket_numbers()
        elif (row := lite_topics.get(self.request.topic, name)) and not self._add_moves(
            {name: row}
        ):
            return
        self._scan()

    def _add_moves(self, rows: Mapping[str, LiteTopic]) -> bool:
        """Add the moves of some lite topics, or else refuse the request and return False."""
        try:
            for name, row in rows.items():
                current, target = lite_move(self.broker, self.request, row, self.index_offset)
                if target != current:
                    self._moves.append((name, target))
        except ArchiveUnavailable as error:
            self.deferred.refuse(error)
            return False
        return True

    def _scan(self) -> None:
        lite_topics = self.broker.state.lite_topics
        for _ in range(LITE_BUCKETS_PER_STEP):
            if not self._buckets or len(self._moves) >= LITE_MOVES_PER_ENTRY:
                self._propose()
                return
            if not self._add_moves(lite_topics.in_bucket(self.request.topic, self._buckets.pop())):
                return
        self.broker.held_pops.call_soon(self._scan)

    def _propose(self) -> None:
        """Propose the batch. An empty last batch confirms that this member is still the leader."""
        command = ResetLiteOffsets(
            stamped_ms=self.broker.now_ms(),
            group=self.request.group,
            parent=self.request.topic,
            offsets=tuple(self._moves),
        )
        self._moves.clear()
        self.broker.proposer.propose(command, lambda _reply: self._applied(), self.deferred.refuse)

    def _applied(self) -> None:
        if self._buckets:
            self.broker.held_pops.call_soon(self._scan)
            return
        state, group, parent = self.broker.state, self.request.group, self.request.topic
        if self.request.lite_topic is None:
            offset, _end = offset_sums(state, group, parent)
        else:
            offset = state.lite_topics.offset(group, parent, self.request.lite_topic) or 0
        queue = self.broker.message_queue(parent, ALL_LITE_TOPICS)
        body = OffsetsByQueue(offset_table={queue: offset})
        self.deferred.respond(Response(body=encode_body(body)))
