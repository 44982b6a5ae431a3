"""Handles a producer's request to commit or roll back a half message.

The producer's decision (its *verdict*) takes effect once it is in the log. For a commit, the same
entry stores the message in its topic. Producers do not wait for the response. If a verdict is lost,
the broker queries the producer (see `check_back`).

Source: docs/internals/protocol/transactions-delays-pop.md; EndTransactionProcessor.java.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from attrs import define

from dledger_py.access.permissions import PUB, on_topic
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.delayed_records import DESTINATION_PROPERTIES
from dledger_py.broker.delay.lanes import timer_lane
from dledger_py.broker.delay.requested_delays import parse_delay_for_topic
from dledger_py.broker.errors import (
    InvalidParameter,
    MessagesTrimmed,
    NoLeader,
    NotPermitted,
    TopicNotFound,
)
from dledger_py.broker.produce.half_records import immunity_ms, with_check_count
from dledger_py.broker.produce.late_messages import read_queue_for
from dledger_py.broker.record_copies import fit_properties
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.transactions import Verdict
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.transactions import PendingHalfMessage
from dledger_py.broker.transaction.stored_halves import (
    StoredHalf,
    committed_record,
    parse_half,
    read_stored_half,
    source_of,
)
from dledger_py.remoting.commands.transactions import (
    COMMIT,
    NOT_PENDING,
    ROLLBACK,
    UNKNOWN,
    EndTransaction,
)
from dledger_py.remoting.router import DeferredResponse, Refused, RequestContext, Response, handles
from dledger_py.remoting.wire import message as records
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode

VERDICTS: Final[Mapping[int, Verdict]] = {
    COMMIT: Verdict.COMMITTED,
    ROLLBACK: Verdict.ROLLED_BACK,
}

_KEPT_SYS_FLAGS: Final = ~(records.TRANSACTION_MASK | records.MULTI_TAGS)
_SUCCESS: Final[Response[Any]] = Response()


@define(eq=False)
class EndTransactionHandler:
    """Handles requests to end a transaction (code 37)."""

    broker: BrokerContext

    @handles(EndTransaction)
    def end(
        self, request: EndTransaction, context: RequestContext
    ) -> Response[Any] | DeferredResponse[Any]:
        """Commit or roll back a half message, and respond once the verdict has been applied.

        Repeating the same verdict succeeds. The request is rejected with code 1 if the transaction
        ended with a different verdict, or if this member has no record of how it ended.
        """
        broker = self.broker
        if request.commit_or_rollback == UNKNOWN:
            return Response()  # The outcome is unknown, so the broker checks back later.
        verdict = VERDICTS.get(request.commit_or_rollback)
        if verdict is None:
            raise InvalidParameter(
                f"invalid commitOrRollback {request.commit_or_rollback}: expected {UNKNOWN} "
                f"(unknown), {COMMIT} (commit) or {ROLLBACK} (rollback)"
            )
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        if request.commit_or_rollback == COMMIT:
            broker.disk.admit()
        position, half = request.commit_log_offset, self._pending_half(request)
        if half is None:
            return self._response_if_ended(position, verdict)
        deferred = context.deferred()
        if data := broker.half_messages.recent_entries.read(position, half.size):
            stored = parse_half(data, position)
            self._check_permission(context, stored)
            self._end(request, verdict, half, stored, deferred)
        else:
            on_read = partial(self._end_after_read, request, verdict, context, deferred)
            self._read(position, half, on_read, deferred, broker.owner_of(context))
        return deferred

    def _read(
        self,
        position: int,
        half: PendingHalfMessage,
        on_read: Callable[[StoredHalf], None],
        deferred: DeferredResponse[Any],
        owner: str,
    ) -> None:
        """Read a half message, and follow it to the archive if the log is trimmed meanwhile."""
        broker = self.broker

        def read(on_error: Callable[[Exception], None]) -> None:
            try:
                source = source_of(broker, half)
            except Refused as error:
                deferred.refuse(error)
            else:
                read_half = partial(read_stored_half, source, position, half.size)
                broker.cold_reads.read(read_half, on_read, on_error, owner)

        def on_first_error(error: Exception) -> None:
            if isinstance(error, MessagesTrimmed):
                read(deferred.refuse)
            else:
                deferred.refuse(error)

        read(on_first_error)

    def _check_permission(self, context: RequestContext, stored: StoredHalf) -> None:
        if self.broker.guard.checks:
            self.broker.guard.require(context, on_topic(stored.topic, PUB))

    def _pending_half(self, request: EndTransaction) -> PendingHalfMessage | None:
        half = self.broker.state.transactions.get(request.commit_log_offset)
        if half is not None and half.queue_offset != request.tran_state_table_offset:
            raise Refused(
                f"the half message at log position {request.commit_log_offset} has queue offset"
                f" {half.queue_offset}, not {request.tran_state_table_offset}"
            )
        return half

    def _response_if_ended(self, position: int, verdict: Verdict) -> Response[Any]:
        previous_verdict = self.broker.half_messages.final_verdict(position)
        if previous_verdict is verdict:
            return Response()
        losses, detail = self.broker.state.log_losses, ""
        if previous_verdict is not None:
            detail = f": it is {previous_verdict.name.lower().replace('_', ' ')}"
        elif losses.is_gap_due or losses.positions.skip(position) != position:
            detail = ": it may have been lost"  # Without a detail, the proxy would report success.
        raise Refused(f"{NOT_PENDING} {position}{detail}")

    def _end_after_read(
        self,
        request: EndTransaction,
        verdict: Verdict,
        context: RequestContext,
        deferred: DeferredResponse[Any],
        stored: StoredHalf,
    ) -> None:
        """Check the state again, because it may have changed during the read, and call `_end`.

        **Raises** `Refused` if the verdict cannot be accepted, or `NoLeader` if this member is no
        longer the leader.
        """
        self._check_permission(context, stored)
        if not self.broker.leadership.leads:
            raise NoLeader
        half = self._pending_half(request)
        if half is None:
            deferred.respond(self._response_if_ended(request.commit_log_offset, verdict))
        else:
            self._end(request, verdict, half, stored, deferred)

    def _end(
        self,
        request: EndTransaction,
        verdict: Verdict,
        half: PendingHalfMessage,
        stored: StoredHalf,
        deferred: DeferredResponse[Any],
    ) -> None:
        """Add the verdict to the batch. **Raises** `Refused` if it cannot be accepted."""
        half_messages, position = self.broker.half_messages, request.commit_log_offset
        if stored.producer_group != request.producer_group:
            raise Refused(
                f"wrong producer group: the half message belongs to {stored.producer_group!r}, not "
                f"{request.producer_group!r}"
            )
        if stored.is_timed and not request.from_transaction_check:
            self._reject_if_late(stored)
        done = partial(_respond, deferred)
        in_flight = half_messages.verdict_in_flight(position)
        if in_flight is verdict:
            half_messages.join(position, done)
        elif in_flight is not None:
            raise Refused(
                "a different verdict is already in progress for this transaction: "
                f"{in_flight.name.lower()}"
            )
        else:
            message = None
            if request.commit_or_rollback == COMMIT:
                message = self._committed_message(stored, half, position)
            half_messages.end(position, verdict, message, done, stored.topic, stored.body_bytes)

    def _reject_if_late(self, stored: StoredHalf) -> None:
        """Reject a verdict if the producer's requested check immunity time has elapsed.

        As in RocketMQ, the producer must end the transaction within that time or wait for a
        transaction check.

        **Raises** `Refused` if the verdict is too late.
        """
        properties = props.decode(stored.properties)
        if props.CHECK_IMMUNITY_TIME_S not in properties:
            return
        age_ms = self.broker.now_ms() - records.store_timestamp_ms(stored.data)
        if age_ms > immunity_ms(properties, self.broker.config.transaction_timeout_ms):
            raise Refused(
                f"the transaction's age ({age_ms} ms) exceeds its "
                f"{props.CHECK_IMMUNITY_TIME_S}; wait for the broker to check the transaction",
                code=ResponseCode.ILLEGAL_OPERATION,
            )

    def _committed_message(
        self, stored: StoredHalf, half: PendingHalfMessage, position: int
    ) -> Message:
        """Return the committed message, addressed to its topic or to a delay queue.

        **Raises** `Refused` if the topic was deleted or has no queues.
        """
        broker = self.broker
        name, queue_id, text = stored.topic, stored.queue_id, stored.properties
        topic = broker.state.topics.by_name.get(name)
        if topic is None or broker.state.deletions.deleted_after(name, position):
            raise TopicNotFound(name)
        if command := read_queue_for(broker, topic):
            broker.proposer.submit(encode_command(command))
            queue_id = 0
        elif not topic.queues:
            raise NotPermitted(f"topic {name!r} has no writable queues")
        elif queue_id >= topic.queues:  # The topic's queue count has been reduced.
            queue_id %= topic.write_queues or topic.read_queues
        sys_flag = stored.sys_flag & _KEPT_SYS_FLAGS | records.TRANSACTION_COMMIT
        if topic.filter_type == "MULTI_TAG":
            sys_flag |= records.MULTI_TAGS
        now_ms = broker.now_ms()
        if stored.is_timed and (delayed := self._delayed(name, queue_id, text, now_ms)):
            name, queue_id, code, text = delayed
        else:
            code = records.tags_code(stored.tag)
        properties = with_check_count(text, half).encode()
        record = committed_record(
            stored.data, name, queue_id, properties, sys_flag, now_ms, broker.store_host, position
        )
        return Message(name, queue_id, code, record)

    def _delayed(
        self, topic: str, queue_id: int, text: str, now_ms: int
    ) -> tuple[str, int, int, str] | None:
        """Return the delay topic, queue id, due time and properties, or None if there is no delay.

        The delay starts at the commit.
        """
        properties = props.decode(text)
        levels_ms, lane = self.broker.config.delay_levels_ms, timer_lane(self.broker.state, topic)
        delay = parse_delay_for_topic(topic, properties, now_ms, levels_ms, lane)
        if delay is None:
            return None
        destination = {props.REAL_TOPIC: topic, props.REAL_QUEUE_ID: str(queue_id)}
        others = {k: v for k, v in properties.items() if k not in DESTINATION_PROPERTIES}
        encoded = fit_properties(
            {**others, **destination, **delay.added}, required=DESTINATION_PROPERTIES
        )
        assert encoded is not None  # The half message's broker properties were even larger.
        return delay.waiting.topic, delay.waiting.queue_id, delay.waiting.due_ms, encoded.decode()


def _respond(deferred: DeferredResponse[Any], error: Exception | None) -> None:
    if error is None:
        deferred.respond(_SUCCESS)
    else:
        deferred.refuse(error)
