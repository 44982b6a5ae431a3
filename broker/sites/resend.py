"""Handles the requests of `dledger site resend`. Only the leader knows all decisions.

Invariants: A conditional send is checked against the applied messages and those in flight, and is
batched without yielding, so no other write of its key can come between the check and the message.

The check adds no command to the log. A command that required an unchanged end of the queue would
never succeed on a busy queue, and holding all writes during the check would delay other producers.
A key that is written in another broker group is not noticed, but compaction is per queue, so that
value is not replaced.

See also: `resend_rules` and `fingerprints` compute the responses.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec
from attrs import evolve, frozen

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.access.permissions import PUB, on_topic
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter, NoLeader
from dledger_py.broker.produce import message_types
from dledger_py.broker.produce.message_encoding import MessageEncoder
from dledger_py.broker.produce.send_handler import success_response
from dledger_py.broker.produce.topic_checks import TopicChecks, rejected_put_error
from dledger_py.broker.request_checks import client_host, msgpack_body
from dledger_py.broker.sites.fingerprints import FingerprintReader
from dledger_py.broker.sites.resend_rules import ResendRules
from dledger_py.broker.state.codec import messages_in
from dledger_py.broker.state.put_messages import MESSAGE
from dledger_py.broker.state.replies import MessageReply, Reason
from dledger_py.broker.store.queue_scans import first_offset_from
from dledger_py.remoting.commands.site_exports import ExportedMessage
from dledger_py.remoting.commands.site_resends import (
    CheckLostMessages,
    CheckResult,
    FingerprintQuery,
    ListFingerprints,
    SendIfUnchanged,
)
from dledger_py.remoting.router import DeferredResponse, Refused, RequestContext, Response, handles
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import decode_record

UNSEEN_MAX: Final = 1024
"""How many messages a conditional send examines on the event loop. If there are more, the tool
must list them first.
"""

PAGE_S: Final = 20.0  # A page may wait for the bucket. The tool waits longer than this.

_ANY_TYPE: Final = ((message_types.ATTRIBUTE, message_types.MIXED),)


@frozen(eq=False)
class ResendHandler:
    """Handles the checks and the conditional sends of a resend (codes 59160 to 59162)."""

    broker: BrokerContext
    topic_checks: TopicChecks
    encoder: MessageEncoder

    @handles(CheckLostMessages)
    def check(
        self, request: CheckLostMessages, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        """Decide what to do with each message."""
        if not self.broker.leadership.leads:
            return self.broker.leadership.relay(context, repeatable=True)
        position = request.fork_position
        rules = ResendRules(self.broker, self._latest_fork() if position is None else position)
        decisions = [
            rules.decide(message) for message in msgpack_body(context, list[ExportedMessage])
        ]
        result = CheckResult(fork_position=rules.fork_position, decisions=decisions)
        return Response(body=msgspec.msgpack.encode(result))

    def _latest_fork(self) -> int:
        """Return the position of the latest promotion, or 0 if there was none."""
        ledger, losses = self.broker.ledger, self.broker.state.log_losses
        fork = ledger.members.fork
        if fork is not None and fork.index + 1 >= ledger.log.first_index:
            return losses.position_of(self.broker.log_reader.position_of(fork.index + 1))
        return losses.positions.ranges[-1][0] if losses.shift else 0

    @handles(ListFingerprints)
    async def list_fingerprints(
        self, request: ListFingerprints, context: RequestContext
    ) -> Response[None]:
        """Return one page of fingerprints."""
        broker, leader = self.broker, self.broker.ledger.view.leader
        if broker.leadership.leads:
            page = await FingerprintReader(
                broker, msgpack_body(context, FingerprintQuery)
            ).read_page()
            return Response(body=msgspec.msgpack.encode(page))
        if leader is None or leader == broker.config.node or FORWARDED_BY in context.frame.fields:
            raise NoLeader
        if (frame := await broker.leadership.relay_to_member(leader, context, PAGE_S)) is None:
            raise NoLeader
        return Response(code=frame.code, remark=frame.remark, body=frame.body)

    @handles(SendIfUnchanged)
    def send(self, request: SendIfUnchanged, context: RequestContext) -> DeferredResponse[Any]:
        """Store a value of a compacted topic, unless its key has been written in the meantime."""
        broker = self.broker
        broker.guard.require(context, on_topic(request.topic, PUB))
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        broker.disk.admit()
        target = self.topic_checks.find_target(evolve(request, default_topic=""), context)
        if request.batch or not message_types.is_compacted(target.topic):
            raise InvalidParameter("a conditional send must be one message for a compacted topic")
        broker.quotas.charge_write(context, len(context.frame.body))
        key = props.find(request.properties, props.KEYS) or ""
        broker.proposer.propose_batches_now()
        if self._may_be_stored(request, key) or key in self._keys_in_flight(request.topic, key):
            raise Refused(f"the key {key!r:.200} may have changed", code=ResponseCode.SYSTEM_BUSY)
        # A committed transaction is stored as an ordinary message, because a commit is unguarded.
        any_type = evolve(target, topic=evolve(target.topic, attributes=_ANY_TYPE))
        encoded = self.encoder.encode(request, any_type, context.frame.body, client_host(context))
        deferred = context.deferred()

        def stored(replies: Sequence[MessageReply]) -> None:
            if isinstance(replies[0], Reason):
                deferred.refuse(rejected_put_error(replies[0], target.topic, target.queue_id))
            else:
                queue_id, unique_id = target.queue_id, encoded.unique_id
                deferred.respond(
                    success_response(replies, broker.store_host, queue_id, unique_id, None)
                )

        broker.put_batch.add(encoded.messages, stored, deferred.refuse)
        broker.proposer.propose_batches_now()
        return deferred

    def _may_be_stored(self, request: SendIfUnchanged, key: str) -> bool:
        broker, queue = self.broker, (request.topic, request.queue_id)
        first = first_offset_from(broker, *queue, request.since_position)
        if first < broker.state.queues.min_offset(*queue):
            return True
        units = broker.queues.range(*queue, first, UNSEEN_MAX)
        if units.next_offset < broker.queues.next_offset(*queue):
            return True
        keys = [properties.get(props.KEYS) for properties in broker.reader.read_properties(units)]
        return key in keys or len(keys) < len(units.offsets)

    def _keys_in_flight(self, topic: str, key: str) -> Iterator[str | None]:
        """Yield the topic's keys in the proposed entries that could contain this key."""
        for payload in self.broker.ledger.pending_payloads:
            if key.encode() in payload and (embedded := messages_in(payload)) is not None:
                put = embedded[1]
                offset = put.records_at
                for number, size, _code in MESSAGE.iter_unpack(put.table):
                    if put.queues[number][0] == topic:
                        yield decode_record(put.payload, offset).property(props.KEYS)
                    offset += size
