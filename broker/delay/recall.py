"""The recall handler, which lets a producer cancel a timed message before it is delivered.

The broker responds once the recall is in the log, so no later leader will deliver the message. Like
RocketMQ, the broker does not check that the message exists. It checks only that messages with the
same delivery time have not been delivered yet. Recalls are enabled here, whereas RocketMQ disables
them by default.

Source: docs/internals/protocol/transactions-delays-pop.md; RecallMessageProcessor.java.
"""

from collections import Counter
from typing import Any

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.requested_delays import decode_handle
from dledger_py.broker.errors import IllegalOperation, TopicNotFound
from dledger_py.broker.state import names, recalls
from dledger_py.broker.state.commands import delays as commands
from dledger_py.broker.state.replies import Reply
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.timer_wheel import DELAY_MAX_MS
from dledger_py.limits import Usage
from dledger_py.remoting.commands.recall_handles import RecallHandle
from dledger_py.remoting.commands.send import RecallMessage, RecallReply
from dledger_py.remoting.router import DeferredResponse, RequestContext, Response, handles


@define(eq=False)
class RecallShares:
    """Shares the reserve of the recall table between topics, on the leader.

    It tracks the recalls that were accepted beyond the limits, and that are still in the table.

    The table stores only hashes, so the leader counts what each topic has added since the table
    reached one of its limits. A new leader starts counting again. Applying a recall checks only the
    capacity.
    """

    _by_minute: dict[int, Counter[str]] = field(factory=dict, init=False)
    _recalls: Usage[str] = field(factory=Usage, init=False)
    _minutes: Usage[str] = field(factory=Usage, init=False)
    _cutoff: int = field(default=0, init=False)

    def take(self, state: Tables, topic: str, deliver_ms: int, now_ms: int) -> bool:
        """Count a recall, or return False if the topic has used up its share."""
        self._expire((now_ms - recalls.RETENTION_MS) // recalls.MINUTE_MS)
        table = state.moves.recall_hashes_by_minute
        minute = deliver_ms // recalls.MINUTE_MS
        new_minutes = int(not table.has_minute(minute))
        minutes_fit = not new_minutes or table.minute_count < recalls.MINUTES_MAX
        if minutes_fit and table.count < recalls.RECALLS_MAX:
            return True
        if not state.topic_has_room(recalls.RECALLS_MAX, table.count, topic, self._recalls):
            return False
        if not minutes_fit and not state.topic_has_room(
            recalls.MINUTES_MAX, table.minute_count, topic, self._minutes
        ):
            return False
        counts = self._by_minute.setdefault(minute, Counter())
        self._minutes.add(topic, topic not in counts)
        self._recalls.add(topic)
        counts[topic] += 1
        return True

    def _expire(self, cutoff: int) -> None:
        if cutoff != self._cutoff:
            self._cutoff = cutoff
            for minute in [minute for minute in self._by_minute if minute < cutoff]:
                for topic, count in self._by_minute.pop(minute).items():
                    self._recalls.add(topic, -count)
                    self._minutes.add(topic, -1)


@define(eq=False)
class RecallHandler:
    """Handles requests to recall a timed message (code 370)."""

    broker: BrokerContext
    _shares: RecallShares = field(factory=RecallShares, init=False)

    @handles(RecallMessage)
    def recall(self, request: RecallMessage, context: RequestContext) -> DeferredResponse[Any]:
        """Prevent a timed message from being delivered."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context)
        if request.topic not in broker.state.topics:
            raise TopicNotFound(request.topic)
        handle = decode_handle(request.recall_handle)
        self._validate(handle, request.topic)
        broker.quotas.charge_write(context, len(request.recall_handle))
        if not self._shares.take(broker.state, handle.topic, handle.deliver_ms, broker.now_ms()):
            broker.limits.record("recalls", f"topic {handle.topic}")
            raise IllegalOperation(
                f"too many recalls: topic {handle.topic!r} has used up its share of the table"
            )
        deferred = context.deferred()

        def on_applied(_reply: Reply) -> None:
            deferred.respond(Response(RecallReply(msg_id=handle.unique_id)))

        command = commands.RecallMessage(
            stamped_ms=broker.now_ms(),
            topic=handle.topic,
            unique_id=handle.unique_id,
            deliver_ms=handle.deliver_ms,
        )
        broker.proposer.propose(command, on_applied, deferred.refuse)
        return deferred

    def _validate(self, handle: RecallHandle, topic: str) -> None:
        broker = self.broker
        if names.is_retry_topic(topic):  # A delayed retry must still reach its consumer group.
            raise IllegalOperation("cannot recall a message in a retry topic")
        if handle.topic != topic:
            raise IllegalOperation(
                f"the recall handle belongs to a different topic ({handle.topic[:127]!r})"
            )
        if handle.broker_name != broker.config.broker_name:
            raise IllegalOperation(
                f"the recall handle belongs to a different broker ({handle.broker_name[:127]!r})"
            )
        if handle.deliver_ms <= broker.now_ms():
            raise IllegalOperation("too late to recall the message: its delivery time has passed")
        if handle.deliver_ms - broker.now_ms() > DELAY_MAX_MS:  # The recall would never expire.
            raise IllegalOperation(
                f"the recall handle's delivery time {handle.deliver_ms} is too far in the future"
            )
