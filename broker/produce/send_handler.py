"""The send handler, which stores messages or batches and responds with their offsets.

The handler applies the quotas (`quotas.sends`), checks the topic (`topic_checks`), encodes the
messages (`message_encoding`), checks for a duplicate (`duplicate_lookup` or `idempotent_sends`),
and adds the messages to the put batch for this event-loop iteration (`put_batch`). It responds once
the entry is durable on a quorum and applied, because offsets are not assigned until then.

See also: `fast_sends` contains the fast path, which handles most sends.

Source: docs/internals/protocol/messages.md and topics-and-groups.md;
AbstractSendMessageProcessor.java.
"""

from collections.abc import Sequence
from typing import Any, Final, cast

from attrs import define, evolve

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import IllegalMessage
from dledger_py.broker.produce.duplicate_lookup import DuplicateLookup, Original
from dledger_py.broker.produce.half_records import without_inherited_transaction
from dledger_py.broker.produce.idempotent_sends import IdempotentSends
from dledger_py.broker.produce.message_encoding import REGION, EncodedMessages, MessageEncoder
from dledger_py.broker.produce.put_batch import Completed, Failed
from dledger_py.broker.produce.topic_checks import SendTarget, TopicChecks, rejected_put_error
from dledger_py.broker.request_checks import client_host
from dledger_py.broker.settings.rules import MESSAGE_BYTES_LIMIT
from dledger_py.broker.state import names
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.replies import MessageReply, Reason
from dledger_py.remoting.commands.send import (
    SendMessage,
    render_send_reply,
    send_reply_template,
)
from dledger_py.remoting.router import DeferredResponse, RequestContext, Response, handles
from dledger_py.remoting.wire import message as records
from dledger_py.remoting.wire.codes import RequestCode

_REPLY_TEMPLATE: Final = send_reply_template(REGION, trace_on=True)

RESENT_BODY_BYTES_MAX: Final = MESSAGE_BYTES_LIMIT + 64 * 1024
"""The body size limit for a message that a consumer sends back to its retry topic. The configured
limit does not apply, because it may have been higher when the message was first stored. Java
consumers also compress the body again, which makes an incompressible body slightly larger.
"""


@define(eq=False)
class SendHandler:
    """Handles single, one-way, batch and idempotent sends (codes 10, 310, 320 and 59190)."""

    broker: BrokerContext
    topic_checks: TopicChecks
    duplicates: DuplicateLookup | None
    """The duplicate lookup, or None if deduplication is disabled."""
    encoder: MessageEncoder
    idempotent_sends: IdempotentSends

    @handles(SendMessage)
    def send(
        self, request: SendMessage, context: RequestContext
    ) -> Response[Any] | DeferredResponse[Any]:
        """Store a message or a batch of messages, and respond with their ids and queue offset."""
        broker, quotas = self.broker, self.broker.quotas
        if self.duplicates is not None and _may_reuse_id(context):
            # A connection's first send always comes here, so the fast path need not do this.
            self.duplicates.lost_responses.watch(context.connection)
        if not broker.leadership.leads:
            return self._store(request, context)
        return quotas.sends.admit(request, context, quotas.user_of(context), self._store)

    def _store(
        self, request: SendMessage, context: RequestContext
    ) -> Response[Any] | DeferredResponse[Any]:
        """Store a send that its quotas allow, or forward it if this member is not the leader."""
        broker, body = self.broker, context.frame.body
        has_key = context.frame.code == RequestCode.SEND_ONCE
        if not broker.leadership.leads:
            repeatable = has_key or (
                self.duplicates is not None and self.duplicates.covers(request)
            )
            return broker.leadership.relay(context, repeatable=repeatable)
        is_retry = names.is_retry_topic(request.topic)
        broker.disk.admit(is_retry=is_retry)
        request = without_inherited_transaction(request)
        key = self.idempotent_sends.key_of(request) if has_key else None
        target = self.topic_checks.find_target(request, context)
        body_bytes_max = broker.config.max_message_bytes
        if is_retry:
            body_bytes_max = RESENT_BODY_BYTES_MAX
        if len(body) > body_bytes_max:
            raise IllegalMessage(
                f"the message body is {len(body)} bytes, but the limit is {body_bytes_max}"
            )
        if not body and not request.batch:
            raise IllegalMessage("the message body is empty")
        encoded = self.encoder.encode(request, target, body, client_host(context))
        if encoded.queue_id is not None and encoded.queue_id != target.queue_id:
            target = evolve(target, queue_id=encoded.queue_id)
        send = _Send(
            handler=self,
            target=target,
            encoded=encoded,
            is_batch=request.batch,
            topic_is_new=bool(target.creations) or self.topic_checks.is_new(request.topic),
            body_bytes=len(body),
            deferred=context.deferred(),
            may_reuse_id=_may_reuse_id(context),
            is_one_way=context.frame.is_one_way,
        )
        if key is not None:
            self.idempotent_sends.store_once(target.topic.name, key, send)
        elif self.duplicates and (
            identity := self.duplicates.identity_of(request, send.messages[0])
        ):
            self.duplicates.look_up(identity, send)
        else:
            send.store(0)
        return send.deferred


@define(eq=False, kw_only=True)
class _Send:
    """The state of one send, from validation to response."""

    handler: SendHandler
    target: SendTarget
    encoded: EncodedMessages
    is_batch: bool
    topic_is_new: bool
    body_bytes: int
    deferred: DeferredResponse[Any]
    may_reuse_id: bool
    is_one_way: bool

    @property
    def messages(self) -> Sequence[Message]:
        return self.encoded.messages

    def create_missing(self) -> None:
        """Create any missing topic or consumer group."""
        for creation in self.target.creations:
            self.handler.topic_checks.create(creation)

    def store(self, identity: int) -> None:
        """Add the messages to the put batch."""
        handler, broker, messages = self.handler, self.handler.broker, self.messages
        self.create_missing()
        completed: Completed = self.stored
        failed: Failed = self.failed
        if messages[0].topic == names.HALF_TOPIC:
            completed, failed = broker.half_messages.count_until_stored(completed, failed)
        others: Sequence[int] = ()
        if identity and self.is_batch and handler.duplicates is not None:
            others = handler.duplicates.remaining_identities(messages)
        broker.put_batch.add(
            messages,
            completed,
            failed,
            identity=identity,
            others=others,
            is_lite=self.encoded.is_lite,
        )

    def stored(self, replies: Sequence[MessageReply]) -> None:
        """Respond with the ids and queue offset of the stored messages.

        If the topic is new, first wait for all its broker groups to register it with the name
        servers, because consumers will request its route next, and cache it.
        """
        broker, target, encoded_messages = self.handler.broker, self.target, self.encoded
        if isinstance(replies[0], Reason):
            self.failed(rejected_put_error(replies[0], target.topic, target.queue_id))
            return
        rates = broker.rates
        rates.put.total += len(replies)
        rates.put_bytes.total += self.body_bytes
        rates.stored(encoded_messages.messages[0].topic, len(replies), self.body_bytes)
        if names.is_dead_letter_topic(target.topic.name):
            group = target.topic.name.removeprefix(names.DEAD_LETTER_PREFIX)
            rates.dead_letters_by_group.of((names.retry_topic_name(group), group)).total += 1
        response = success_response(
            replies,
            broker.store_host,
            target.queue_id,
            encoded_messages.unique_id,
            encoded_messages.recall_handle,
        )
        if self.topic_is_new:
            broker.proposer.when_published(lambda: self.deferred.respond(response))
        else:
            self.deferred.respond(response)

    def respond_as_duplicate(self, replies: Sequence[MessageReply], original: Original) -> None:
        """Send the same response as for the original message."""
        target, unique_id = self.target, original.unique_id or self.encoded.unique_id
        if isinstance(replies[0], Reason):
            self.failed(rejected_put_error(replies[0], target.topic, target.queue_id))
            return
        handle = None
        if original.deliver_ms is not None:
            handle = self.handler.encoder.recall_handle(
                target.topic.name, original.deliver_ms, unique_id
            )
        self.deferred.respond(
            success_response(replies, original.store_host, original.queue_id, unique_id, handle)
        )

    def failed(self, error: Exception) -> None:
        """Tell the client that the messages were not stored, or that the outcome is unknown."""
        self.handler.broker.rates.put_refused.total += len(self.messages)
        self.deferred.refuse(error)


def _may_reuse_id(context: RequestContext) -> bool:
    return context.language != "PYTHON"  # Our client and the gRPC proxy send this language.


def success_response(
    replies: Sequence[MessageReply],
    store_host: bytes,
    queue_id: int,
    unique_id: str,
    recall_handle: str | None,
) -> Response[Any]:
    """Build the response to a successful send. This is a hot path, so it uses a template.

    `transactionId` is set to the unique id, because Java clients read the unique id from that
    field.
    """
    locations = cast("Sequence[tuple[int, int]]", replies)  # All were stored in the same queue.
    ids = records.offset_message_ids(store_host, [position for _offset, position in locations])
    offset = locations[0][0]
    return Response(
        rendered=render_send_reply(
            _REPLY_TEMPLATE, ids.encode(), queue_id, offset, unique_id, recall_handle
        )
    )
