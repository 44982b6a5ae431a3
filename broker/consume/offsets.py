"""Handlers for consumer offsets and for the first and last offsets of queues.

Only the leader handles offset commits. It also handles queries for a committed offset (code 14) and
for the end of a queue (code 30), because a stale response would rewind the consumer. Any member
can answer the other queries from its local state.

Source: docs/internals/protocol/consuming.md; ConsumerManageProcessor.java.
"""

from collections.abc import Callable

from attrs import define

from dledger_py.access.permissions import SUB, on_group, on_topic
from dledger_py.broker.clients.active_consumers import pushed_topics
from dledger_py.broker.clients.group_creation import ensure_group
from dledger_py.broker.consume.own_subscriptions import is_behind_another_service
from dledger_py.broker.consume.rewinds import is_outdated_commit
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import GroupNotFound, IllegalOperation, NoLeader, OffsetNotFound
from dledger_py.broker.request_checks import (
    check_has_queue_offsets,
    check_not_unsubscribed,
    known_queue,
)
from dledger_py.broker.state.names import group_name_error
from dledger_py.broker.state.positions import history_end
from dledger_py.broker.store.consume_queues import Boundary
from dledger_py.remoting.commands.heartbeats import ConsumeFromWhere, ConsumeType
from dledger_py.remoting.commands.offsets import (
    GetEarliestTime,
    GetMaxOffset,
    GetMinOffset,
    OffsetReply,
    QueryConsumerOffset,
    SearchOffset,
    TimestampReply,
    UpdateConsumerOffset,
)
from dledger_py.remoting.misread_rejections import UNKNOWN_OFFSET
from dledger_py.remoting.router import DeferredResponse, RequestContext, Response, handles
from dledger_py.remoting.wire.frame import ONE_WAY, WAS_ONE_WAY


@define(eq=False)
class OffsetHandler:
    """Handles offset commits and offset queries (codes 14, 15, 29, 30, 31 and 32)."""

    broker: BrokerContext

    @handles(UpdateConsumerOffset)
    def commit(
        self, request: UpdateConsumerOffset, context: RequestContext
    ) -> Response[None] | DeferredResponse[None]:
        """Store a consumer group's offset, and respond once it is durable on a quorum.

        The Python client's `commit_offset` may create the group. Its caller sends no heartbeats,
        and may have pulled only from a follower, which creates no groups.
        """
        broker = self.broker
        broker.lost_pulls.offset_committed(context, request.consumer_group, request.topic)
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        is_new_group = request.consumer_group not in broker.state.groups
        if is_new_group and request.by_consumer is not False:
            raise GroupNotFound(request.consumer_group)
        known_queue(broker.state, request.topic, request.queue_id)
        check_has_queue_offsets(broker.state, request.consumer_group, request.topic)
        if request.commit_offset == UNKNOWN_OFFSET:  # The client has cached a failed query.
            return Response()

        key = (request.consumer_group, request.topic, request.queue_id)
        by_consumer = _is_consumer_commit(request, context)
        if not by_consumer:
            check_not_unsubscribed(broker.state, request.consumer_group, request.topic)
        if is_outdated_commit(broker, context, key, request.commit_offset, by_consumer=by_consumer):
            raise IllegalOperation(
                f"offset {request.commit_offset} was not committed: writes to this queue may have "
                "been lost, so the consumer is first moved back to its group's offset"
            )
        if by_consumer and is_behind_another_service(broker, key, request.commit_offset):
            return Response()
        if is_new_group:
            if name_error := group_name_error(request.consumer_group):
                raise GroupNotFound(request.consumer_group, name_error)
            ensure_group(broker, request.consumer_group)
        if context.frame.is_one_way:
            broker.offset_commits.add(*key, request.commit_offset)
            return Response()
        deferred = context.deferred()

        def on_committed(error: Exception | None) -> None:
            if error is not None:
                deferred.refuse(error)
            elif is_new_group and request.consumer_group not in broker.state.groups:
                deferred.refuse(GroupNotFound(request.consumer_group, "it could not be created"))
            else:
                deferred.respond(Response())

        broker.offset_commits.add(*key, request.commit_offset, on_committed)
        return deferred

    @handles(QueryConsumerOffset)
    def committed(
        self, request: QueryConsumerOffset, context: RequestContext
    ) -> Response[OffsetReply] | DeferredResponse[OffsetReply]:
        """Return the consumer group's committed offset, or the offset at which it starts.

        The result is never older than a commit that has already been acknowledged.
        """
        self.broker.lost_pulls.offset_queried(context, request.consumer_group, request.topic)
        if not self.broker.leadership.leads:
            return self.broker.leadership.relay(context)
        check_has_queue_offsets(self.broker.state, request.consumer_group, request.topic)
        is_consumer, deferred = self._is_from_consumer(request, context), context.deferred()

        def respond(error: Exception | None) -> None:
            if error is None:
                self._respond_after_barrier(deferred, lambda: self._start_offset(request))
            else:
                deferred.refuse(error)

        subscriptions = self.broker.new_subscriptions
        if not (is_consumer and subscriptions.add(request.consumer_group, request.topic, respond)):
            respond(None)
        return deferred

    def _is_from_consumer(self, request: QueryConsumerOffset, context: RequestContext) -> bool:
        """Check whether a query may subscribe its group, as the consumer's heartbeat would.

        Tools set `setZeroIfNotFound` to false, name a group that does not exist, or lack Sub.
        """
        broker, group, topic = self.broker, request.consumer_group, request.topic
        if request.set_zero_if_not_found is False:
            return False
        if group not in broker.state.groups or topic not in broker.state.topics:
            return False
        requester = broker.guard.restricted_requester(context) if broker.guard.enforces else None
        needed = on_topic(topic, SUB), on_group(group, SUB)
        return requester is None or all(map(requester.has_permission, needed))

    def _start_offset(self, request: QueryConsumerOffset) -> Response[OffsetReply]:
        state = self.broker.state
        group, topic, queue_id = key = request.consumer_group, request.topic, request.queue_id
        if (offset := state.offsets.get(*key)) is not None:
            if (popped := state.pops.get(key)) is not None and self._receives_pop_retries(request):
                offset = popped.pull_offset
            offset = state.queues.gaps(topic, queue_id).skip(offset)
            return _offset_response(offset)
        config = state.topics.get(topic)
        exists = config is not None and 0 <= queue_id < config.queues
        # A subscription also covers a queue that is created just after this response.
        has_position = exists or group in state.subscribed_groups(topic)
        if request.set_zero_if_not_found is False or not has_position:
            raise OffsetNotFound
        # After a "not found" response, most clients query the end of the queue. They would miss any
        # message that has arrived since they subscribed.
        if (end := history_end(state, *key)) is None:
            deleted_end = state.deletions.first_offset(topic, queue_id)
            offset = max(deleted_end, state.first_readable_offset(topic, queue_id))
            return _offset_response(offset)
        if (group, topic) in state.subscribers.by_pair and self._starts_at_end(group):
            return _offset_response(end)
        raise OffsetNotFound  # The consumer chooses, and its first pull records the choice.

    def _receives_pop_retries(self, request: QueryConsumerOffset) -> bool:
        """Check whether a query is from a push consumer, for which `stranded_retries` works."""
        group = self.broker.client_table.consumer_group(request.consumer_group)
        is_pushed = request.topic in pushed_topics(self.broker.state, group)
        return is_pushed and request.set_zero_if_not_found is not False

    def _starts_at_end(self, name: str) -> bool:
        """Check whether a group's consumers have announced that they skip the history.

        Apache's pull consumers announce this regardless of their settings, so they do not count.
        """
        group = self.broker.client_table.consumer_group(name)
        return (
            group is not None
            and group.consume_type is ConsumeType.CONSUME_PASSIVELY
            and group.consume_from_where is ConsumeFromWhere.CONSUME_FROM_LAST_OFFSET
        )

    @handles(GetMaxOffset)
    def end(
        self, request: GetMaxOffset, context: RequestContext
    ) -> Response[OffsetReply] | DeferredResponse[OffsetReply]:
        """Return the offset that will be assigned to the queue's next message."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        known_queue(broker.state, request.topic, request.queue_id)
        return self._respond_after_barrier(
            context.deferred(),
            lambda: _offset_response(broker.queues.next_offset(request.topic, request.queue_id)),
        )

    @handles(GetMinOffset)
    def begin(self, request: GetMinOffset, context: RequestContext) -> Response[OffsetReply]:
        """Return the offset of the first message that can still be read."""
        known_queue(self.broker.state, request.topic, request.queue_id)
        return _offset_response(self.broker.queues.min_offset(request.topic, request.queue_id))

    @handles(SearchOffset)
    async def by_time(
        self, request: SearchOffset, context: RequestContext
    ) -> Response[OffsetReply]:
        """Return the offset of the message that was stored at the given time."""
        known_queue(self.broker.state, request.topic, request.queue_id)
        # As in RocketMQ, any value other than UPPER means LOWER, including unknown values.
        boundary = Boundary.UPPER if request.boundary_type.upper() == "UPPER" else Boundary.LOWER
        offset = await self.broker.stored_times.search(
            request.topic, request.queue_id, request.timestamp, boundary
        )
        return Response(OffsetReply(offset=offset))

    @handles(GetEarliestTime)
    async def earliest(
        self, request: GetEarliestTime, context: RequestContext
    ) -> Response[TimestampReply]:
        """Return the store time of the oldest message in the queue, or -1 if the queue is empty."""
        known_queue(self.broker.state, request.topic, request.queue_id)
        first = self.broker.queues.min_offset(request.topic, request.queue_id)
        stored_ms = await self.broker.stored_times.of(request.topic, request.queue_id, first)
        return Response(TimestampReply(timestamp=-1 if stored_ms is None else stored_ms))

    def _respond_after_barrier(
        self,
        deferred: DeferredResponse[OffsetReply],
        build_response: Callable[[], Response[OffsetReply]],
    ) -> DeferredResponse[OffsetReply]:
        """Respond once all previously acknowledged writes have been applied.

        Pending commits are applied first. One-way commits are included, because a departing
        consumer sends one just before its successor queries the offset. A successful commit also
        proves that this member is still the leader, so a read barrier is needed only if no commits
        are pending.
        """

        def on_barrier(error: object) -> None:
            if error is not None:
                deferred.refuse(NoLeader())
                return
            try:
                deferred.respond(build_response())
            except OffsetNotFound as refusal:
                deferred.refuse(refusal)

        if self.broker.offset_commits.pending:
            self.broker.offset_commits.propose(on_barrier)
        else:
            self.broker.ledger.read_barrier_nowait(on_barrier)
        return deferred


def _offset_response(offset: int) -> Response[OffsetReply]:
    return Response(rendered=b'{"offset":"%d"}' % offset)


def _is_consumer_commit(request: UpdateConsumerOffset, context: RequestContext) -> bool:
    """Check whether a commit is from a running consumer rather than from a tool.

    Apache's consumers commit one-way, and their tools wait for the response. The Go client never
    sets the one-way flag, but has no tool that commits.
    """
    is_one_way = context.frame.flag & (ONE_WAY | WAS_ONE_WAY) != 0
    return is_one_way or context.language == "GO" or bool(request.by_consumer)
