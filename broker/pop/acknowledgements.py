"""Handlers that acknowledge popped messages, accept their failures and change their invisible time.

Acknowledgements are batched into log entries, and the broker responds once the entry is applied.

A receipt handle becomes outdated when its message is acknowledged, redelivered or given a new
invisible time. As in RocketMQ, an acknowledgement with an outdated handle succeeds, because the
consumer would have no way to act on an error. In contrast, an attempt to change the invisible time
with an outdated handle fails. The exception is a `RENEWABLE` handle, which stays valid when the
invisible time changes, even for requests that are already in flight.

Source: docs/internals/protocol/transactions-delays-pop.md; AckMessageProcessor.java,
ChangeInvisibleTimeProcessor.java.
"""

from functools import partial
from typing import Any, Final

from attrs import define, evolve

from dledger_py.actors import Chore
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import HandleOutdated, IllegalMessage, InvalidParameter, NothingFound
from dledger_py.broker.pop.invisible_time import check_invisible_time
from dledger_py.broker.pop.owners import PopOwners, consumer_on
from dledger_py.broker.pop.redelivered_copies import Delivery
from dledger_py.broker.pop.redelivery import Redelivery
from dledger_py.broker.pop.relayed_connections import RelayedConnections
from dledger_py.broker.request_checks import check_group_name, known_topic
from dledger_py.broker.state import names
from dledger_py.broker.state.commands.pops import HandleChange
from dledger_py.broker.state.failures import Judgement, is_retried, judge_report, policy_delay_ms
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.handles import PopHandle, PopId
from dledger_py.broker.state.replies import Reason
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.lite import lite_queue_name
from dledger_py.remoting.commands.pop import (
    IN_ORDER,
    RENEWABLE,
    RETRY_V2_QID,
    AckMessage,
    AckMessages,
    BatchAck,
    BatchAcks,
    ChangeInvisibleTime,
    FailureReply,
    Handle,
    InvisibleTimeReply,
    Origin,
    Outcome,
    ReportFailure,
    decode_handle,
    identify_pop,
    is_postponement,
    real_topic,
)
from dledger_py.remoting.router import (
    Connection,
    DeferredResponse,
    Refused,
    RequestContext,
    Response,
    handles,
)
from dledger_py.remoting.wire.properties import LAST_ERROR_BYTES_MAX, clean_reason
from dledger_py.remoting.wire.schema import Malformed

BATCH_MAX: Final = 16_384
"""The maximum number of messages in a batch acknowledgement.

Proxies acknowledge a few hundred at a time. The whole batch goes into one log entry. That entry can
reach about 7 MB if every message has a different group and topic, and all names have the maximum
length.
"""

DEAD_LETTER_GRACE_MS: Final = 15_000
"""The minimum time that a consumer gets to send a message back after its last attempt.

A Python client that does not use `ReportFailure` tries for 5 s to send it back, and for 5 s to
acknowledge it. If it does neither, the message becomes a dead letter without a reason.
"""

_HandleRequest = AckMessage | ChangeInvisibleTime | ReportFailure


@define(eq=False)
class AckHandler:
    """Handles the outcomes of popped messages (codes 200051, 200053, 200151 and 59230)."""

    broker: BrokerContext
    owners: PopOwners
    relayed: RelayedConnections
    redelivery: Chore[Redelivery]

    @handles(AckMessage)
    def ack(self, request: AckMessage, context: RequestContext) -> DeferredResponse[Any]:
        """Acknowledge one message."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        handle, revive_qid = self._handle_in_flight(request) or self._checked_handle(request)
        deferred = context.deferred()
        if revive_qid == IN_ORDER:
            broker.proposer.pacer.has_ordered_acks = True
        if revive_qid == RENEWABLE:
            self._ack_renewable(handle, request.offset, deferred)
        else:
            broker.pop_batch.ack(handle, request.offset, deferred.succeed, deferred.refuse)
        return deferred

    def _handle_in_flight(self, request: AckMessage) -> tuple[PopHandle, int] | None:
        """Like `_checked_handle` for the usual request, whose message is in flight.

        Such a request needs no further checks. Return None for any other request.
        """
        numbers = identify_pop(request.extra_info)
        group_queue = (request.consumer_group, request.topic, request.queue_id)
        queue = self.broker.state.pops.get(group_queue)
        if numbers is None or queue is None or request.lite_topic:
            return None
        first_offset, pop_ms, revive_qid = numbers
        if revive_qid == RETRY_V2_QID:
            return None
        checkpoint = queue.checkpoints.get(PopId(first_offset, pop_ms))
        if not (checkpoint and checkpoint.bit(request.offset)):
            message = queue.order.held.get(request.offset)
            if message is None or message.pop_ms != pop_ms:
                return None
            revive_qid = IN_ORDER  # A renewal does not replace this handle.
        return PopHandle(*group_queue, first_offset, pop_ms), revive_qid

    def _checked_handle(self, request: AckMessage) -> tuple[PopHandle, int]:
        """Return the latest form of the request's handle, and its `revive_qid`."""
        request, handle = self._resolve(request)
        latest = self._renewed_handle(request, handle) or handle
        return _with_queue(request, latest), handle.revive_qid

    def _ack_renewable(
        self, handle: PopHandle, offset: int, deferred: DeferredResponse[Any]
    ) -> None:
        """Acknowledge a message, and repeat that if its handle is renewed in the meantime."""

        def on_applied() -> None:
            if pop_ms := self._renewed_pop_ms(handle, offset):
                renewed_handle = handle._replace(first_offset=offset, pop_ms=pop_ms)
                self._ack_renewable(renewed_handle, offset, deferred)
            else:
                deferred.succeed()

        self.broker.pop_batch.ack(handle, offset, on_applied, deferred.refuse)

    @handles(AckMessages)
    def ack_all(self, request: AckMessages, context: RequestContext) -> DeferredResponse[Any]:
        """Acknowledge a batch of messages. As in RocketMQ, invalid rows are ignored."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        body = context.frame.body
        rows = decode_body(BatchAcks, body).acks if body else ()
        if not rows:
            raise NothingFound("the acknowledgement batch contains no messages")
        acks = []
        messages = 0
        for row in rows:
            if ack := self._parse_row(row):
                _handle, offsets = ack
                acks.append(ack)
                messages += len(offsets)
            if messages > BATCH_MAX:
                raise InvalidParameter(
                    f"the acknowledgement batch has more than {BATCH_MAX} messages; split it "
                    "into smaller batches"
                )
        deferred = context.deferred()
        broker.pop_batch.ack_all(acks, deferred.succeed, deferred.refuse)
        return deferred

    @handles(ReportFailure)
    def fail(self, request: ReportFailure, context: RequestContext) -> DeferredResponse[Any]:
        """Follow a failed attempt with a retry or a dead letter."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        request, handle = self._resolve(request)
        group = broker.state.groups.get_or_default(request.consumer_group)
        ordered = handle.revive_qid == IN_ORDER
        judgement = judge_report(group, request.attempt, request.attempts_max, ordered=ordered)
        delay_ms = 0 if judgement.is_dead_letter else _retry_delay_ms(request, group)
        deferred = context.deferred()
        self._store_failure(request, _with_queue(request, handle), judgement, delay_ms, deferred)
        return deferred

    def _store_failure(
        self,
        request: ReportFailure,
        handle: PopHandle,
        judgement: Judgement,
        delay_ms: int,
        deferred: DeferredResponse[Any],
    ) -> None:
        """Store what has been decided, and then respond.

        A retry normally waits in the table of pops. That table can record neither a dead letter nor
        the consumer's limit, so in those cases a copy replaces the message immediately.
        """
        reason = request.reason or ""
        reply = FailureReply(is_dead_letter=judgement.is_dead_letter)
        respond = partial(deferred.respond, Response(reply))
        if judgement.is_dead_letter or judgement.attempts_max is not None:
            delivery = Delivery(
                pop_ms=handle.pop_ms,
                until_ms=self.broker.now_ms() + delay_ms,
                error=reason,
                traceback=request.traceback or "",
                judgement=judgement,
            )
            self.redelivery.current.replace(
                handle, request.offset, delivery, respond, deferred.refuse
            )
            return

        def on_changed(result: Reason | int) -> None:
            if isinstance(result, Reason):
                deferred.refuse(self._change_error(result, request))
            else:
                respond()

        change = HandleChange(*handle, request.offset, delay_ms)
        error = clean_reason(reason, LAST_ERROR_BYTES_MAX).encode()
        self.broker.pop_batch.change(Outcome.FAIL, change, on_changed, deferred.refuse, error)

    @handles(ChangeInvisibleTime)
    def change(
        self, request: ChangeInvisibleTime, context: RequestContext
    ) -> DeferredResponse[InvisibleTimeReply]:
        """Set a new invisible time for a message, measured from the current time.

        An invisible time of 0 makes the message available again immediately.
        """
        broker = self.broker
        if request.outcome is Outcome.RELEASE and not is_postponement(request.reason):
            group = broker.client_table.consumer_group(request.consumer_group)
            if group is not None and len(group.clients) > 1:
                broker.held_pops.record_release(context.connection, request)
        if not broker.leadership.leads:
            self.relayed.offer(context, request)
            return broker.leadership.relay(context)
        request, handle = self._resolve(request)
        check_invisible_time(request.invisible_time, least_ms=0)
        deferred = context.deferred()
        handle = self._renewed_handle(request, handle) or handle
        self._propose_change(request, handle, self.relayed.of(context), deferred)
        return deferred

    def _is_exhausted(self, request: ChangeInvisibleTime, handle: Handle) -> bool:
        """Check whether the message would become a dead letter when its invisible time expires."""
        if request.failed_attempt is None or request.outcome is Outcome.RELEASE:
            return False
        group = self.broker.state.groups.get_or_default(request.consumer_group)
        ordered = handle.revive_qid == IN_ORDER
        return not is_retried(group, request.failed_attempt, None, ordered=ordered)

    def _propose_change(
        self,
        request: ChangeInvisibleTime,
        handle: Handle,
        connection: Connection,
        deferred: DeferredResponse[InvisibleTimeReply],
    ) -> None:
        is_exhausted = self._is_exhausted(request, handle)
        if is_exhausted and request.invisible_time < DEAD_LETTER_GRACE_MS:
            request = evolve(request, invisible_time=DEAD_LETTER_GRACE_MS)

        def on_changed(result: Reason | int) -> None:
            if isinstance(result, Reason):
                if renewed_handle := self._renewed_handle(request, handle):
                    self._propose_change(request, renewed_handle, connection, deferred)
                else:
                    deferred.refuse(self._change_error(result, request))
                return
            if request.outcome is Outcome.RENEW:
                self.owners.record_renewal(connection, request, result)
            header = InvisibleTimeReply(
                pop_time=result,
                invisible_time=request.invisible_time,
                revive_qid=handle.revive_qid,
                retries_exhausted=True if is_exhausted else None,
            )
            deferred.respond(Response(header))

        change = HandleChange(*_with_queue(request, handle), request.offset, request.invisible_time)
        # A failed message could move to the dead letters before its consumer has sent it back.
        outcome = Outcome.RENEW if is_exhausted else self._replicated_outcome(request, connection)
        reason = b""
        if request.reason:
            reason = clean_reason(request.reason, LAST_ERROR_BYTES_MAX).encode()
        self.broker.pop_batch.change(outcome, change, on_changed, deferred.refuse, reason)

    def _change_error(self, reason: Reason, request: _HandleRequest) -> Refused:
        if reason is Reason.TABLE_FULL:
            self.broker.limits.record("pops_in_flight", f"group {request.consumer_group}")
            return Refused("cannot change the invisible time: too many messages are in flight")
        return HandleOutdated(request.topic, request.queue_id, request.offset)

    def _replicated_outcome(self, request: ChangeInvisibleTime, connection: Connection) -> Outcome:
        """Return the outcome to propose. An unknown one is a renewal, which only sets the time."""
        if request.outcome is not Outcome.UNSTATED:
            return request.outcome
        if self._is_java_push_consumer(request, connection):
            return Outcome.FAIL  # That consumer changes the time only after a failure.
        return Outcome.RENEW

    def _is_java_push_consumer(self, request: ChangeInvisibleTime, connection: Connection) -> bool:
        """Identify the consumer by its heartbeats, which proxies do not send."""
        client = consumer_on(self.broker.client_table, connection, request.consumer_group)
        return client is not None and client.language == "JAVA"

    def _renewed_handle(
        self, request: AckMessage | ChangeInvisibleTime, handle: Handle
    ) -> Handle | None:
        """Return the handle that has replaced a renewable handle, if any."""
        if handle.revive_qid != RENEWABLE:
            return None
        pop_ms = self._renewed_pop_ms(_with_queue(request, handle), request.offset)
        return evolve(handle, first_offset=request.offset, pop_ms=pop_ms) if pop_ms else None

    def _renewed_pop_ms(self, handle: PopHandle, offset: int) -> int | None:
        """Return the timestamp of the handle that has replaced this one, if any.

        A redelivered message has a new offset, so a later handle for the same offset must belong to
        the same delivery.
        """
        queue = self.broker.state.pops.get(handle.group_queue)
        if queue is None:
            return None
        checkpoint = queue.checkpoints.get(handle.pop_id)
        if checkpoint is not None and checkpoint.bit(offset):
            return None
        for first_offset, pop_ms in queue.checkpoints:  # at most `IN_FLIGHT_MAX`
            if first_offset == offset and pop_ms > handle.pop_ms:
                return pop_ms
        return None

    def _resolve[RequestT: (AckMessage, ChangeInvisibleTime, ReportFailure)](
        self, request: RequestT
    ) -> tuple[RequestT, Handle]:
        """Decode the request's handle, and determine the topic in which the message is stored.

        Return a copy of the request that names this topic, together with the handle. The original
        request may name a different topic, because Java clients before 5.2 do not support
        `Origin.RETRY_V2` and send the topic that they subscribed to.

        **Raises** `Refused` if the request does not identify a message, or `Malformed` if the
        handle cannot be decoded.
        """
        try:
            handle = decode_handle(request.extra_info)
        except Malformed:
            self._check_location(request)  # RocketMQ reports these errors first.
            raise
        if request.lite_topic:
            return self._resolve_lite(request, request.lite_topic), handle
        is_v2 = handle.origin is Origin.RETRY_V2 or handle.revive_qid == RETRY_V2_QID
        if is_v2 and not names.is_retry_topic(request.topic):
            stored_topic = names.pop_retry_topic_name(request.consumer_group, request.topic)
            request = evolve(request, topic=stored_topic)
            if handle.revive_qid not in (IN_ORDER, RENEWABLE):
                handle = evolve(handle, revive_qid=RETRY_V2_QID)
        self._check_location(request)
        return request, handle

    def _resolve_lite[RequestT: (AckMessage, ChangeInvisibleTime, ReportFailure)](
        self, request: RequestT, name: str
    ) -> RequestT:
        """Return a copy of the request that names the queue of a lite topic.

        **Raises** `Refused` if the lite topic does not have this offset.
        """
        state = self.broker.state
        parent = known_topic(state, request.topic).name
        check_group_name(state, request.consumer_group)
        row = state.lite_topics.get(parent, name)
        if row is None or not 0 <= request.offset < row.next_offset:
            raise NothingFound(
                f"lite topic {name[:100]!r} of topic {parent!r} has no message at offset "
                f"{request.offset}"
            )
        return evolve(request, topic=lite_queue_name(parent, name), queue_id=row.queue_id)

    def _check_location(self, request: _HandleRequest) -> None:
        """Validate the consumer group, topic, queue id and offset of the request.

        **Raises** `Refused` if any of them is invalid.
        """
        broker = self.broker
        # An unknown group is accepted. It simply has no messages in flight.
        check_group_name(broker.state, request.consumer_group)
        topic, queue_id = known_topic(broker.state, request.topic), request.queue_id
        # Messages stay in flight if the number of queues is reduced.
        in_flight = broker.state.pops.get((request.consumer_group, topic.name, queue_id))
        if not 0 <= queue_id < topic.queues and in_flight is None:
            raise IllegalMessage(
                f"queueId[{queue_id}] is illegal, topic:[{topic.name}] has {topic.queues} queues"
            )
        first, end = broker.queues.bounds(topic.name, queue_id)
        if not first <= request.offset < end:
            raise NothingFound(
                f"offset is illegal, key:{topic.name}@{queue_id}, commit:{request.offset},"
                f" store:{first}~{end}"
            )

    def _parse_row(self, row: BatchAck) -> tuple[PopHandle, list[int]] | None:
        """Return the handle and the offsets in a row of a batch, or None if the row is invalid."""
        try:
            topic = real_topic(row.group, row.topic, Origin(row.origin))
            offsets = row.offsets()
        except ValueError, Malformed:
            return None
        state = self.broker.state
        if not offsets or topic not in state.topics or row.group not in state.groups:
            return None
        return PopHandle(row.group, topic, row.queue_id, row.first_offset, row.pop_ms), offsets


def _with_queue(request: _HandleRequest, handle: Handle) -> PopHandle:
    group, topic, queue_id = request.consumer_group, request.topic, request.queue_id
    return PopHandle(group, topic, queue_id, handle.first_offset, handle.pop_ms)


def _retry_delay_ms(request: ReportFailure, group: GroupConfig) -> int:
    """Return the delay before the next attempt. **Raises** `Refused` if it is out of range."""
    check_invisible_time(request.delay_ms, least_ms=0)
    policy_ms = policy_delay_ms(group, request.attempt) if request.is_default_delay else None
    return request.delay_ms if policy_ms is None else policy_ms
