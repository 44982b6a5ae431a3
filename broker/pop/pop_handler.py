"""The pop handler, which leases messages from any queue of a topic to one consumer in a group.

The lease lasts for the invisible time that the consumer requests (see `invisible_time`). Only the
leader hands out messages. It selects the messages (see `selection`) and responds once the lease
request is committed to the log. No later leader can therefore give the same messages to another
consumer. If the response is lost, the messages are redelivered when their invisible time expires,
or as soon as the consumer reports the loss (see `sequences`).

A pop that finds no messages is suspended until a message arrives or the client's timeout expires.
Followers also suspend pops. A follower forwards a pop to the leader once a message seems to be
available. The leader suspends a forwarded pop only briefly, for a suspect or another tag.

See also: `operation` contains the steps of a pop, and `acknowledgements` handles acknowledgements.

Source: docs/internals/protocol/transactions-delays-pop.md; PopMessageProcessor.java,
PopLongPollingService.java.
"""

from math import inf
from typing import Final

from attrs import define, evolve, field

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import NoRoomForPops
from dledger_py.broker.message_access import filter_for_pop
from dledger_py.broker.pop.lite_queues import LiteQueues
from dledger_py.broker.pop.lite_requests import as_lite_pop
from dledger_py.broker.pop.operation import PopOperation
from dledger_py.broker.pop.owners import PopOwners
from dledger_py.broker.pop.queues import PopQueues
from dledger_py.broker.pop.relayed_connections import RelayedConnections
from dledger_py.broker.pop.sequences import PopSequences, attempt_id_of
from dledger_py.broker.pop.suspects import gate_of
from dledger_py.broker.produce.message_types import is_fifo
from dledger_py.broker.store.disk_monitor import POPS_SHARE
from dledger_py.remoting.commands.lite import PopLiteMessage
from dledger_py.remoting.commands.pop import PopMessage, PopReply
from dledger_py.remoting.router import DeferredResponse, RequestContext, Response, handles

FORWARDED_WAIT_MS: Final = 250
"""How long a forwarded pop waits while its consumer may receive nothing because of a suspect.

The follower sees available messages, so without a wait the consumer would pop in a busy loop.
"""


@define(eq=False)
class PopHandler:
    """Handles pop requests (codes 200050 and 200070)."""

    broker: BrokerContext
    pop_queues: PopQueues
    lite_queues: LiteQueues
    owners: PopOwners
    relayed: RelayedConnections
    _sequences: PopSequences = field(factory=PopSequences, init=False)

    @handles(PopMessage)
    def pop(
        self, request: PopMessage, context: RequestContext
    ) -> Response[PopReply] | DeferredResponse[PopReply]:
        """Respond with messages, or suspend the request until messages are available."""
        if request.order_if_fifo and is_fifo(self.broker.state.topics.get(request.topic)):
            attempt_id = attempt_id_of(request)
            request = evolve(request, order=True, by_message_group=True, attempt_id=attempt_id)
        return self._start(self.pop_queues, request, context)

    @handles(PopLiteMessage)
    def pop_lite(
        self, request: PopLiteMessage, context: RequestContext
    ) -> Response[PopReply] | DeferredResponse[PopReply]:
        """Pop messages in order from the lite topics that a client subscribes to."""
        self.lite_queues.clients.record_connection(
            request.consumer_group, request.client_id, context
        )
        return self._start(self.lite_queues, as_lite_pop(request), context)

    def _start(
        self, queues: PopQueues, request: PopMessage, context: RequestContext
    ) -> Response[PopReply] | DeferredResponse[PopReply]:
        broker = self.broker
        wait_ms = broker.held_pops.wait_ms(request.poll_time)
        is_leader = broker.leadership.leads
        if not is_leader:
            self.relayed.offer(context, request)
            if request.unanswered or not queues.knows(request):
                return broker.leadership.relay(context)  # The leader may know more.
        elif broker.disk.is_below(POPS_SHARE):
            raise NoRoomForPops
        consumer = self.relayed.of(context)
        if is_forwarded := FORWARDED_BY in context.frame.fields:
            wait_ms = min(wait_ms, FORWARDED_WAIT_MS)
        operation = PopOperation(
            broker=broker,
            queues=queues,
            owners=self.owners,
            sequences=self._sequences,
            consumer=consumer,
            gate=gate_of(self.owners, consumer),
            request=request,
            context=context,
            deferred=context.deferred(),
            message_filter=filter_for_pop(broker, context, request, queues.validate(request)),
            until_ms=broker.monotonic_ms() + wait_ms,
            may_wait=wait_ms > 0 and not is_forwarded,
            departures=broker.held_pops.departures,
        )
        if request.group_tags:
            tags = queues.group_tags(request)
            broker.tags_in_force.keep(request.consumer_group, request.topic, tags)
        if is_leader:
            if lost := self._sequences.begin(request):
                self.owners.release_undelivered(lost)
            if request.hold_time:
                self.owners.heard_from(consumer, request)
            operation.search()
        elif operation.may_wait and (available_at_ms := queues.available_at_ms(request)):
            if request.hold_time:
                self.relayed.polled(consumer, request.consumer_group)
            operation.wait(None if available_at_ms == inf else int(available_at_ms))
        else:
            return broker.leadership.relay(context)
        return operation.deferred
