"""The pop handler, which leases messages from any queue of a topic to one consumer in a group.

The lease lasts for the invisible time that the consumer requests (see `invisible_time`). Only the
leader hands out messages. It selects the messages (see `selection`) and responds once the claim is
committed to the log. No later leader can therefore give the same messages to another consumer. If
the response is lost, the messages are redelivered when their invisible time expires.

A pop that finds no messages is suspended until a message arrives or the client's timeout expires.
Followers also suspend pops. A follower forwards a pop to the leader once a message seems to be
available. The leader does not suspend a forwarded pop.

See also: `operation` contains the steps of a pop, and `acknowledgements` handles acknowledgements.

Source: docs/development/protocol/transactions-delays-pop.md; PopMessageProcessor.java,
PopLongPollingService.java.
"""

from attrs import define

from dledger_py.access.forwarding import FORWARDED_BY
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.message_access import filter_for_pop
from dledger_py.broker.pop.lite_queues import LiteQueues
from dledger_py.broker.pop.lite_requests import as_lite_pop
from dledger_py.broker.pop.operation import PopOperation
from dledger_py.broker.pop.owners import PopOwners
from dledger_py.broker.pop.queues import PopQueues
from dledger_py.broker.pop.suspects import gate_of
from dledger_py.remoting.commands.lite import PopLiteMessage
from dledger_py.remoting.commands.pop import PopMessage, PopReply
from dledger_py.remoting.router import DeferredResponse, RequestContext, Response, handles


@define(eq=False)
class PopHandler:
    """Handles pop requests (codes 200050 and 200070)."""

    broker: BrokerContext
    pop_queues: PopQueues
    lite_queues: LiteQueues
    owners: PopOwners

    @handles(PopMessage)
    def pop(
        self, request: PopMessage, context: RequestContext
    ) -> Response[PopReply] | DeferredResponse[PopReply]:
        """Respond with messages, or suspend the request until messages are available."""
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
        if not is_leader and not queues.knows(request):
            return broker.leadership.relay(context)  # The leader's state may be more recent.
        operation = PopOperation(
            broker=broker,
            queues=queues,
            owners=self.owners,
            gate=gate_of(self.owners, context.connection),
            request=request,
            context=context,
            deferred=context.deferred(),
            message_filter=filter_for_pop(broker, context, request, queues.validate(request)),
            until_ms=broker.monotonic_ms() + wait_ms,
            may_wait=wait_ms > 0 and FORWARDED_BY not in context.frame.fields,
            departures=broker.held_pops.departures,
        )
        if is_leader:
            if request.hold_time:
                self.owners.heard_from(context.connection, request)
            operation.search()
        elif operation.may_wait and not queues.available(request):
            operation.wait()
        else:
            return broker.leadership.relay(context)
        return operation.deferred
