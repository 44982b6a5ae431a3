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
from dledger_py.broker.pop.operation import PopOperation
from dledger_py.broker.pop.owners import PopOwners
from dledger_py.broker.pop.queues import PopQueues
from dledger_py.remoting.commands.pop import PopMessage, PopReply
from dledger_py.remoting.router import DeferredResponse, RequestContext, Response, handles


@define(eq=False)
class PopHandler:
    """Handles pop requests (code 200050)."""

    broker: BrokerContext
    pop_queues: PopQueues
    owners: PopOwners

    @handles(PopMessage)
    def pop(
        self, request: PopMessage, context: RequestContext
    ) -> Response[PopReply] | DeferredResponse[PopReply]:
        """Respond with messages, or suspend the request until messages are available."""
        broker = self.broker
        wait_ms = broker.held_pops.wait_ms(request.poll_time)
        is_leader = broker.leadership.leads
        if not is_leader and not self.pop_queues.knows(request):
            return broker.leadership.relay(context)  # The leader's state may be more recent.
        operation = PopOperation(
            broker=broker,
            queues=self.pop_queues,
            owners=self.owners,
            request=request,
            context=context,
            deferred=context.deferred(),
            message_filter=filter_for_pop(broker, context, request, self.pop_queues.admit(request)),
            until_ms=broker.monotonic_ms() + wait_ms,
            may_wait=wait_ms > 0 and FORWARDED_BY not in context.frame.fields,
            departures=broker.held_pops.departures,
        )
        if is_leader:
            operation.search()
        elif operation.may_wait and not self.pop_queues.available(request):
            operation.wait()
        else:
            return broker.leadership.relay(context)
        return operation.deferred
