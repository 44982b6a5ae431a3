"""Recalling: a producer takes a timed message back before it is delivered.

The answer comes when the recall is in the log: whichever member leads then does not deliver the
message. As in RocketMQ, the broker does not check that the message exists; it checks that no
message of its delivery time has been delivered. RocketMQ switches recalls off by default; here they
are on.

Source: docs/development/protocol/transactions-delays-pop.md; RecallMessageProcessor.java.
"""

from typing import Any

from attrs import define

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.requested_delays import RecallHandle, decode_handle
from dledger_py.broker.errors import IllegalOperation, TopicNotFound
from dledger_py.broker.state import names
from dledger_py.broker.state.commands import delays as commands
from dledger_py.broker.state.replies import Reply
from dledger_py.broker.state.timer_wheel import FURTHEST_MS
from dledger_py.remoting.commands.send import RecallMessage, RecallReply
from dledger_py.remoting.router import Answer, DeferredResponse, RequestContext, handles


@define(eq=False)
class RecallHandler:
    """Code 370."""

    broker: BrokerContext

    @handles(RecallMessage)
    def recall(self, request: RecallMessage, context: RequestContext) -> DeferredResponse[Any]:
        """Keep a timed message from being delivered."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        if request.topic not in broker.state.topics:
            raise TopicNotFound(request.topic)
        handle = decode_handle(request.recall_handle)
        self._admit(handle, request.topic)
        deferred = context.deferred()

        def replied(_reply: Reply) -> None:
            deferred.answer(Answer(RecallReply(msg_id=handle.unique_id)))

        command = commands.RecallMessage(
            stamped_ms=broker.now_ms(),
            topic=handle.topic,
            unique_id=handle.unique_id,
            deliver_ms=handle.deliver_ms,
        )
        broker.proposer.propose(command, replied, deferred.refuse)
        return deferred

    def _admit(self, handle: RecallHandle, topic: str) -> None:
        broker = self.broker
        if names.is_retry_topic(topic):  # delayed by a retry policy, and owed to its group
            raise IllegalOperation("the retry of a consumer group cannot be recalled")
        if handle.topic != topic:
            raise IllegalOperation(f"the recall handle is of topic {handle.topic[:127]!r}")
        if handle.broker_name != broker.config.broker_name:
            raise IllegalOperation(f"the recall handle is of broker {handle.broker_name[:127]!r}")
        if handle.deliver_ms <= broker.now_ms():
            raise IllegalOperation("too late: its time has come")
        if handle.deliver_ms - broker.now_ms() > FURTHEST_MS:  # the recall would be stored for ever
            raise IllegalOperation(f"no message can be for as late as {handle.deliver_ms}")
