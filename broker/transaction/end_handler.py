"""Handles a producer's request to commit or roll back a half message.

The producer's decision (its *verdict*) takes effect once it is in the log. For a commit, the same
entry stores the message in its topic. Producers do not wait for the response. If a verdict is lost,
the broker queries the producer (see `check_back`).

Source: docs/development/protocol/transactions-delays-pop.md; EndTransactionProcessor.java.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from attrs import define

from dledger_py.access.permissions import PUB, on_topic
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.delayed_records import DESTINATION_PROPERTIES
from dledger_py.broker.delay.requested_delays import parse_delay_for_topic
from dledger_py.broker.errors import InvalidParameter, NoLeader, NotPermitted, TopicNotFound
from dledger_py.broker.produce.half_records import (
    destination_queue,
    immunity_ms,
    read_half,
    with_check_count,
)
from dledger_py.broker.record_copies import copy_record, fit_properties
from dledger_py.broker.request_checks import destination_of
from dledger_py.broker.state.commands.transactions import Verdict
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.transactions import PendingHalfMessage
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
from dledger_py.remoting.wire.message import Record

VERDICTS: Final[Mapping[int, Verdict]] = {
    COMMIT: Verdict.COMMITTED,
    ROLLBACK: Verdict.ROLLED_BACK,
}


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
        if verdict is Verdict.COMMITTED:
            broker.disk.admit()
        half = self._pending_half(request)
        if half is None:
            return self._response_if_ended(request.commit_log_offset, verdict)
        deferred = context.deferred()

        def on_read(record: Record) -> None:
            broker.guard.require(context, on_topic(destination_of(record), PUB))
            self._end(request, verdict, record, deferred)

        read = partial(read_half, broker.indexed_reader, request.commit_log_offset, half)
        broker.cold_reads.read(read, on_read, deferred.refuse)
        return deferred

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
        detail = (
            ""
            if previous_verdict is None
            else f": it is {previous_verdict.name.lower().replace('_', ' ')}"
        )
        raise Refused(f"{NOT_PENDING} {position}{detail}")

    def _end(
        self,
        request: EndTransaction,
        verdict: Verdict,
        record: Record,
        deferred: DeferredResponse[Any],
    ) -> None:
        """Propose the verdict.

        **Raises** `Refused` if the verdict cannot be accepted, or `NoLeader` if this member is no
        longer the leader.
        """
        broker = self.broker
        position = request.commit_log_offset
        # The state may have changed while the record was read from disk, so check again.
        if not broker.leadership.leads:
            raise NoLeader
        half = self._pending_half(request)
        if half is None:
            deferred.respond(self._response_if_ended(position, verdict))
            return
        properties = props.decode(record.properties)
        group = properties.get(props.PRODUCER_GROUP, "")
        if group != request.producer_group:
            raise Refused(
                f"wrong producer group: the half message belongs to {group!r}, not "
                f"{request.producer_group!r}"
            )
        self._reject_if_late(request, record, properties)

        def done(error: Exception | None) -> None:
            if error is None:
                deferred.respond(Response())
            else:
                deferred.refuse(error)

        in_flight = broker.half_messages.verdict_in_flight(position)
        if in_flight is verdict:
            broker.half_messages.join(position, done)
        elif in_flight is not None:
            raise Refused(
                "a different verdict is already in progress for this transaction: "
                f"{in_flight.name.lower()}"
            )
        else:
            message = None
            if verdict is Verdict.COMMITTED:
                message = self._committed_message(record, half, position, properties)
            broker.half_messages.end(position, verdict, message, done, destination_of(record))

    def _reject_if_late(
        self, request: EndTransaction, record: Record, properties: Mapping[str, str]
    ) -> None:
        """Reject a verdict if the producer's requested check immunity time has elapsed.

        As in RocketMQ, the producer must end the transaction within that time or wait for a
        transaction check.

        **Raises** `Refused` if the verdict is too late.
        """
        if request.from_transaction_check or props.CHECK_IMMUNITY_TIME_S not in properties:
            return
        age_ms = self.broker.now_ms() - record.store_timestamp_ms
        if age_ms > immunity_ms(properties, self.broker.config.transaction_timeout_ms):
            raise Refused(
                f"the transaction's age ({age_ms} ms) exceeds its "
                f"{props.CHECK_IMMUNITY_TIME_S}; wait for the broker to check the transaction",
                code=ResponseCode.ILLEGAL_OPERATION,
            )

    def _committed_message(
        self, record: Record, half: PendingHalfMessage, position: int, properties: Mapping[str, str]
    ) -> Message:
        """Return the committed message, addressed to its topic or to a delay queue.

        **Raises** `Refused` if the topic was deleted or has no writable queues.
        """
        broker = self.broker
        name, queue_id = destination_queue(properties)
        topic = broker.state.topics.get(name)
        if topic is None or broker.state.deletions.deleted_after(name, position):
            raise TopicNotFound(name)
        if queue_id >= topic.queues:  # The topic's queue count has been reduced.
            if not topic.write_queues:
                raise NotPermitted(f"topic {name!r} has no writable queues")
            queue_id %= topic.write_queues
        sys_flag = record.sys_flag & ~(records.TRANSACTION_MASK | records.MULTI_TAGS)
        sys_flag |= records.TRANSACTION_COMMIT
        if topic.filter_type == "MULTI_TAG":
            sys_flag |= records.MULTI_TAGS
        now_ms = broker.now_ms()
        tag = properties.get(props.TAGS)
        queue, code, text = (
            (name, queue_id),
            records.tags_code(tag) if tag else 0,
            record.properties,
        )
        # The delay starts at the commit.
        delay = parse_delay_for_topic(name, properties, now_ms, broker.config.delay_levels_ms)
        if delay is not None:
            queue, code = (delay.waiting.topic, delay.waiting.queue_id), delay.waiting.due_ms
            destination = {props.REAL_TOPIC: name, props.REAL_QUEUE_ID: str(queue_id)}
            other_properties = {
                k: v for k, v in properties.items() if k not in DESTINATION_PROPERTIES
            }
            encoded_properties = fit_properties(
                {**other_properties, **destination, **delay.added}, required=DESTINATION_PROPERTIES
            )
            assert (
                encoded_properties is not None
            )  # The half message's broker properties were even larger.
            text = encoded_properties.decode()
        committed_record = copy_record(
            record,
            *queue,
            with_check_count(text, half).encode(),
            now_ms=now_ms,
            store_host=broker.store_host,
            sys_flag=sys_flag,
            prepared_offset=position,
        )
        return *queue, code, committed_record
