"""Handles an operator's request to resume an expired half message (RESUME_CHECK_HALF_MESSAGE).

The broker keeps a copy of each expired half message in a separate topic. This handler stores that
copy as a new half message, so that the broker asks the producer for the outcome again. It then
marks the copy, which releases it to retention.

Invariant: The mark follows the new half message. If the leader fails between them, the copy can be
resumed a second time, but it is never lost.

Source: docs/reference/requests.md; AdminBrokerProcessor.java.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

from attrs import define, field

from dledger_py.access.permissions import UPDATE, on_topic
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter, NoLeader
from dledger_py.broker.produce.half_records import EXPIRED_TOPIC, HALF_TOPIC, is_marked_as_half
from dledger_py.broker.produce.topic_checks import rejected_put_error
from dledger_py.broker.record_copies import copy_record
from dledger_py.broker.request_checks import destination_of
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.jobs import MarkDeadLetters
from dledger_py.broker.state.feature_level import EXPIRED_MARKS
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.replies import MessageReply, Reason
from dledger_py.broker.store.message_lookup import find_record
from dledger_py.remoting.commands.offset_ranges import contains
from dledger_py.remoting.commands.transactions import ResumeCheck
from dledger_py.remoting.router import DeferredResponse, Refused, RequestContext, Response, handles
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import (
    MalformedRecord,
    Record,
    decode_record,
    parse_offset_message_id,
    tags_code,
)


@define(eq=False)
class ResumeHandler:
    """Handles requests to resume an expired half message (code 323)."""

    broker: BrokerContext
    _in_flight: set[int] = field(factory=set, init=False)
    """The offsets of the copies that are being resumed."""

    @handles(ResumeCheck)
    def resume(
        self, request: ResumeCheck, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        """Store the message as a half message again, and respond once the entry is applied."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        try:
            _host, _port, position = parse_offset_message_id(request.msg_id)
        except MalformedRecord as error:
            raise InvalidParameter(str(error)) from error
        deferred = context.deferred()
        find_record(
            broker.log_reader,
            broker.queues,
            broker.cold_reads,
            position,
            partial(self._store_half, context, position, deferred=deferred),
            deferred.refuse,
            broker.owner_of(context),
        )
        return deferred

    def _store_half(
        self,
        context: RequestContext,
        position: int,
        encoded_record: bytes | None,
        deferred: DeferredResponse[Any],
    ) -> None:
        """Add the new half message to the put batch.

        **Raises** `Refused` if the message cannot be resumed, or `NoLeader` if this member is no
        longer the leader.
        """
        broker = self.broker
        if not broker.leadership.leads:
            raise NoLeader  # The leader may have changed during the disk read.
        broker.disk.admit()
        if encoded_record is None:
            raise Refused(f"no message at log position {position}")
        record = decode_record(encoded_record)
        message, offset = self._as_half(context, position, record), record.queue_offset
        broker.quotas.charge_write(context, len(message.record))

        def succeed(_reply: object) -> None:
            self._in_flight.remove(offset)
            deferred.respond(Response())

        def fail(error: Exception) -> None:
            self._in_flight.remove(offset)
            deferred.refuse(error)

        def completed(replies: Sequence[MessageReply]) -> None:
            if isinstance(replies[0], Reason):
                fail(rejected_put_error(replies[0], HALF_TOPIC, 0))
            elif broker.state.feature_level.has(EXPIRED_MARKS):
                # The transaction has been resumed even if the mark fails.
                broker.proposer.submit(encode_command(self._mark(offset)), succeed, succeed)
            else:
                succeed(None)

        self._in_flight.add(offset)
        broker.put_batch.add((message,), *broker.half_messages.count_until_stored(completed, fail))

    def _mark(self, offset: int) -> MarkDeadLetters:
        return MarkDeadLetters(
            stamped_ms=self.broker.now_ms(),
            topic=EXPIRED_TOPIC.name,
            queue_id=0,
            ranges=((offset, offset + 1),),
            discard=False,
        )

    def _as_half(self, context: RequestContext, position: int, record: Record) -> Message:
        self.broker.guard.require(context, on_topic(destination_of(record), UPDATE))
        properties = props.decode(record.properties)
        if record.topic != EXPIRED_TOPIC.name or not is_marked_as_half(properties):
            raise InvalidParameter(
                f"the message at log position {position} is in topic '{record.topic}'; only "
                f"expired half messages in {EXPIRED_TOPIC.name} can be resumed"
            )
        handled = self.broker.state.dead_letter_marks.get(EXPIRED_TOPIC.name, 0).handled
        if record.queue_offset in self._in_flight or contains(handled, record.queue_offset):
            raise InvalidParameter(
                f"the transaction at log position {position} has already been resumed or discarded"
            )
        self.broker.half_messages.admit(self.broker.state, destination_of(record))
        tag = properties.get(props.TAGS)
        properties.pop(props.TRANSACTION_CHECK_TIMES, None)  # Reset the check count.
        half = copy_record(
            record,
            HALF_TOPIC.name,
            0,
            props.encode(properties).encode(),
            now_ms=self.broker.now_ms(),
            store_host=self.broker.store_host,
        )
        return Message(HALF_TOPIC.name, 0, tags_code(tag) if tag else 0, half)
