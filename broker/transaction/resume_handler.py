"""Handles an operator's request to resume an expired half message (RESUME_CHECK_HALF_MESSAGE).

The broker keeps a copy of each expired half message in a separate topic. This handler stores that
copy as a new half message, so that the broker asks the producer for the outcome again. The copy is
not removed, so resuming it twice creates two half messages.

Source: docs/reference/requests.md; AdminBrokerProcessor.java.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

from attrs import define

from dledger_py.access.permissions import UPDATE, on_topic
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter, NoLeader
from dledger_py.broker.produce.half_records import EXPIRED_TOPIC, HALF_TOPIC, is_marked_as_half
from dledger_py.broker.produce.topic_checks import rejected_put_error
from dledger_py.broker.record_copies import copy_record
from dledger_py.broker.request_checks import destination_of
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.replies import MessageReply, Reason
from dledger_py.broker.store.message_lookup import find_record
from dledger_py.remoting.commands.transactions import ResumeCheck
from dledger_py.remoting.router import DeferredResponse, Refused, RequestContext, Response, handles
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import (
    MalformedRecord,
    decode_record,
    parse_offset_message_id,
    tags_code,
)


@define(eq=False)
class ResumeHandler:
    """Handles requests to resume an expired half message (code 323)."""

    broker: BrokerContext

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
        message = self._as_half(context, position, encoded_record)
        broker.quotas.charge_write(context, len(message.record))

        def completed(replies: Sequence[MessageReply]) -> None:
            if isinstance(replies[0], Reason):
                deferred.refuse(rejected_put_error(replies[0], HALF_TOPIC, 0))
            else:
                deferred.respond(Response())

        broker.put_batch.add(
            (message,), *broker.half_messages.count_until_stored(completed, deferred.refuse)
        )

    def _as_half(
        self, context: RequestContext, position: int, encoded_record: bytes | None
    ) -> Message:
        if encoded_record is None:
            raise Refused(f"no message at log position {position}")
        record = decode_record(encoded_record)
        self.broker.guard.require(context, on_topic(destination_of(record), UPDATE))
        properties = props.decode(record.properties)
        if record.topic != EXPIRED_TOPIC.name or not is_marked_as_half(properties):
            raise InvalidParameter(
                f"the message at log position {position} is in topic '{record.topic}'; only "
                f"expired half messages in {EXPIRED_TOPIC.name} can be resumed"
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
