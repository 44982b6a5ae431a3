"""The send-back handler, which stores a copy of a message that a push consumer failed to process.

The message is read from the log and copied to the consumer group's retry topic. The delay grows
with each retry, according to either the delay levels or the group's retry policy. If the message
has been retried too many times or the consumer has given up, the copy goes to the group's
dead-letter topic instead.

The broker responds once the copy is in the log, and only then does the consumer commit an offset
past the message. The consumer group therefore receives either the original or the copy, even if the
leader changes.

The C++ client commits even if the request fails. Its request is therefore repeated if a leader
change interrupts it, which at worst stores a second copy.

Source: docs/internals/protocol/consuming.md; AbstractSendMessageProcessor.java
(consumerSendMsgBack).
"""

import random
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, cast

from attrs import define, evolve, field, frozen
from msgspec.json import decode as json_decode

from dledger_py.access.permissions import SUB, on_consumed_topic
from dledger_py.broker.consume.retry_messages import dead_letter_properties, retry_message
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.lanes import timer_lane
from dledger_py.broker.delay.requested_delays import custom_level_delay_ms
from dledger_py.broker.errors import GroupNotFound, NoLeader, NotPermitted, OutcomeUnknown
from dledger_py.broker.leadership.uncertain_writer import UncertainWriter
from dledger_py.broker.message_access import require_original_topics
from dledger_py.broker.original_topics import retried_topic
from dledger_py.broker.produce.topic_checks import TopicChecks, max_retries, rejected_put_error
from dledger_py.broker.record_copies import DELAY_PROPERTIES
from dledger_py.broker.state import names
from dledger_py.broker.state.commands.topics_and_groups import EnsureGroups, EnsureTopics
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.replies import MessageReply, Reason
from dledger_py.broker.state.timer_wheel import DelayQueue, queue_for_level, queue_for_time
from dledger_py.broker.state.topics import TopicConfig, dead_letter_topic, retry_topic
from dledger_py.broker.store.message_lookup import find_record
from dledger_py.broker.table_places import table_place
from dledger_py.remoting.commands.send_back import MESSAGE_NOT_FOUND, SendBack
from dledger_py.remoting.consumed_topics import failed_pops
from dledger_py.remoting.retry_policies import retry_level, stored_policy
from dledger_py.remoting.router import (
    DeferredResponse,
    Refused,
    RequestContext,
    Response,
    ResponseWriter,
    handles,
)
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import (
    Record,
    decode_record,
)

REMEMBERED_SEND_BACKS_MAX: Final = 10_000
"""How many completed requests are remembered. A consumer repeats one within seconds."""

_SendBackKey = tuple[str, int, int | None]


@frozen(kw_only=True)
class _RetryDelay:
    """The delay of a retry.

    `custom_ms` takes precedence over `level`. If both are 0, there is no delay.
    """

    level: int = 0
    custom_ms: int = 0

    def queue(self, now_ms: int, lane: int) -> DelayQueue | None:
        """Return the queue in which the retry waits, or None if it is not delayed."""
        if self.custom_ms:
            return queue_for_time(now_ms + self.custom_ms, now_ms, lane)
        return queue_for_level(self.level, now_ms) if self.level else None


NO_DELAY: Final = _RetryDelay()


@define(eq=False)
class RepeatedSendBacks:
    """The recent send-backs that this member has handled as the leader.

    Only one copy is stored if a consumer repeats a send-back because the response was late.

    Only requests with a `request_id` are compared. The same message can also fail twice, for
    example after an offset reset, and then needs two copies. A new leader does not know the earlier
    requests.
    """

    _pending: dict[_SendBackKey, list[DeferredResponse[Any]]] = field(factory=dict, init=False)
    """The repetitions of each request whose copy is being replicated."""
    _stored: dict[_SendBackKey, None] = field(factory=dict, init=False)

    def is_repeated(self, request: SendBack, deferred: DeferredResponse[Any]) -> bool:
        """Check for a repetition, which receives the outcome of the first request."""
        key = _send_back_key(request)
        if key in self._stored:
            deferred.respond(Response())
        elif key in self._pending:
            self._pending[key].append(deferred)
        else:
            return False
        return True

    def start(self, request: SendBack) -> None:
        """Record that a copy is being replicated. `finish` must follow."""
        if request.request_id is not None:
            self._pending[_send_back_key(request)] = []

    def finish(
        self, request: SendBack, deferred: DeferredResponse[Any], error: Exception | None = None
    ) -> None:
        """Respond to a request and its repetitions."""
        key = _send_back_key(request)
        if error is None and request.request_id is not None:
            self._stored[key] = None
            if len(self._stored) > REMEMBERED_SEND_BACKS_MAX:
                del self._stored[next(iter(self._stored))]
        for waiting in (deferred, *self._pending.pop(key, ())):
            waiting.refuse(error) if error else waiting.respond(Response())


def _is_sent_once(request: SendBack, context: RequestContext) -> bool:
    """Check whether the client would drop the message instead of trying again."""
    return context.language == "CPP" and request.request_id is None


def _send_back_key(request: SendBack) -> _SendBackKey:
    return request.group, request.offset, request.request_id


@define(eq=False)
class SendBackHandler:
    """Handles requests to send back a failed message (code 36)."""

    broker: BrokerContext
    topic_checks: TopicChecks
    _repeated: RepeatedSendBacks = field(factory=RepeatedSendBacks, init=False)

    @handles(SendBack)
    def send_back(
        self, request: SendBack, context: RequestContext
    ) -> Response[None] | DeferredResponse[Any]:
        """Store a copy of the message as a retry or a dead letter."""
        broker = self.broker
        if not broker.leadership.leads:
            return broker.leadership.relay(context, repeatable=_is_sent_once(request, context))
        broker.disk.admit(is_retry=True)
        group = broker.state.groups.get(request.group)
        if group is None:
            raise GroupNotFound(request.group, names.group_name_error(request.group) or "")
        # A proxy uses these values to dead-letter a message before acknowledging it.
        is_forwarded = request.delay_level < 0 and request.max_reconsume_times == 0
        if group.retry_queues == 0 and not is_forwarded:
            return Response()  # The consumer group has disabled retries.
        retries_max = max_retries(group, request.max_reconsume_times, context)
        deferred = context.deferred()
        find_record(
            broker.log_reader,
            broker.queues,
            broker.cold_reads,
            request.offset,
            partial(self._store, request, context, group, retries_max, deferred=deferred),
            deferred.refuse,
            broker.owner_of(context, group=request.group),
        )
        return deferred

    def _store(
        self,
        request: SendBack,
        context: RequestContext,
        group: GroupConfig,
        retries_max: int,
        encoded_record: bytes | None,
        deferred: DeferredResponse[Any],
    ) -> None:
        """Copy the message that was read, and respond once the copy is stored.

        **Raises** `Refused` if the user may not consume the message, the retry topic is not
        writable, or the copy is not exempt from a quota that is used up.
        """
        broker = self.broker
        if encoded_record is None:
            # Consumers act on this rejection, and a deposed leader may merely lack the message.
            missing = Refused(f"{MESSAGE_NOT_FOUND}, {request.offset}")
            broker.ledger.read_barrier_nowait(
                lambda error: deferred.refuse(missing if error is None else NoLeader())
            )
            return
        record = decode_record(encoded_record)
        broker.guard.require(context, on_consumed_topic(record.topic, group.name))
        require_original_topics(broker, context, record, SUB)
        if self._repeated.is_repeated(request, deferred):
            return
        if record.reconsume_times >= retries_max or request.delay_level < 0:
            topic, queue_id = self._dead_letter_topic(group), 0
            marked_record = self._mark_if_popped(self._with_popped_attempts(record, group), group)
            message = self._copy(marked_record, topic, queue_id, NO_DELAY, request)
        else:
            topic = self._retry_topic(group)
            queue_id = random.randrange(min(group.retry_queues, topic.write_queues))
            delay = self._retry_delay(group, request.delay_level, record.reconsume_times)
            message = self._copy(record, topic, queue_id, delay, request)
        user = broker.quotas.user_of(context)
        if not broker.quotas.returns.exempt(user, group.name, [record.topic], len(encoded_record)):
            broker.quotas.charge_write(context, len(message.record))

        finish = partial(self._repeated.finish, request, deferred)

        def on_stored(replies: Sequence[MessageReply]) -> None:
            if isinstance(replies[0], Reason):
                finish(rejected_put_error(replies[0], topic, queue_id))
            else:
                original_topic = props.find(record.properties, props.RETRY_TOPIC) or record.topic
                broker.rates.sent_back_by_group.of((original_topic, group.name)).total += 1
                if names.is_dead_letter_topic(topic.name):
                    broker.rates.dead_letters_by_group.of((original_topic, group.name)).total += 1
                finish()

        def on_failed(error: Exception) -> None:
            is_deposed = isinstance(error, NoLeader | OutcomeUnknown)
            if not (is_deposed and _is_sent_once(request, context) and self._try_forward(context)):
                finish(error)

        self._repeated.start(request)
        broker.put_batch.add((message,), on_stored, on_failed)

    def _try_forward(self, context: RequestContext) -> bool:
        """Pass an interrupted request to the next leader. If so, the forwarder responds to it."""
        if isinstance(context.connection, UncertainWriter):  # This was already a repetition.
            return False
        writer = cast(ResponseWriter, UncertainWriter(context.connection))
        try:
            self.broker.leadership.relay(RequestContext(writer, context.frame), repeatable=True)
        except Refused:
            return False
        return True

    def _with_popped_attempts(self, record: Record, group: GroupConfig) -> Record:
        """Count a pop group's own attempts. Only the table of pops has those of an ordered pop."""
        if (place := table_place(self.broker, group.name, record)) is None:
            return record
        group_queue, offset = place
        if (queue := self.broker.state.pops.get(group_queue)) is None:
            return record
        held = queue.order.held.get(offset)
        return evolve(record, reconsume_times=failed_pops(record) + (held.count if held else 0))

    def _mark_if_popped(self, record: Record, group: GroupConfig) -> Record:
        """Set `FIRST_POP_TIME` on a dead letter if the consumer group uses pop mode.

        `resent_dead_letters` uses this property to tell popped messages from pulled ones.
        """
        broker = self.broker
        is_popped = broker.state.pops.get((group.name, record.topic, record.queue_id)) is not None
        if not is_popped or record.property(props.FIRST_POP_TIME):
            return record
        properties = props.append(record.properties, props.FIRST_POP_TIME, str(broker.now_ms()))
        return evolve(record, properties=properties)

    def _retry_delay(self, group: GroupConfig, level: int, retries: int) -> _RetryDelay:
        """Return the delay for a retry.

        The delay level that the consumer requested takes precedence. If the consumer lets the
        broker choose, the consumer group's retry policy applies. Without a policy, the level grows
        with the number of retries.
        """
        policy = stored_policy(json_decode(group.retry_policy)) if level == 0 else None
        if policy is not None:
            return _RetryDelay(custom_ms=policy.delay_ms(retries))
        levels_ms = self.broker.config.delay_levels_ms
        level = min(level or retry_level(retries), len(levels_ms))
        return _RetryDelay(level=level, custom_ms=custom_level_delay_ms(level, levels_ms))

    def _retry_topic(self, group: GroupConfig) -> TopicConfig:
        broker = self.broker
        topic = broker.state.topics.get(names.retry_topic_name(group.name))
        if topic is None:
            topic = retry_topic(group.name, group.retry_queues)
            self.topic_checks.create(EnsureGroups(stamped_ms=broker.now_ms(), groups=(group,)))
        if not topic.writable or not topic.write_queues:
            raise NotPermitted(f"the topic[{topic.name}] sending message is forbidden")
        return topic

    def _dead_letter_topic(self, group: GroupConfig) -> TopicConfig:
        broker = self.broker
        topic = broker.state.topics.get(names.dead_letter_topic_name(group.name))
        if topic is None:
            topic = dead_letter_topic(group.name)
            self.topic_checks.create(EnsureTopics(stamped_ms=broker.now_ms(), topics=(topic,)))
        return topic

    def _copy(
        self,
        record: Record,
        topic: TopicConfig,
        queue_id: int,
        delay: _RetryDelay,
        request: SendBack,
    ) -> Message:
        """Return the copy of the message to store in `topic`."""
        now_ms, reason = self.broker.now_ms(), request.reason or ""
        property_map = props.decode(record.properties)
        for key in DELAY_PROPERTIES:
            property_map.pop(key, None)
        if names.is_dead_letter_topic(topic.name):  # Record the message's retry topic.
            group = topic.name.removeprefix(names.DEAD_LETTER_PREFIX)
            property_map.setdefault(props.REAL_TOPIC, names.retry_topic_name(group))
            property_map.setdefault(props.REAL_QUEUE_ID, "0")
            property_map |= dead_letter_properties(reason, request.traceback or "")
        else:
            property_map[props.LAST_ERROR] = props.clean_reason(reason, props.LAST_ERROR_BYTES_MAX)
        property_map[props.RETRY_TOPIC] = retried_topic(record)
        property_map.setdefault(props.ORIGIN_MESSAGE_ID, record.offset_message_id)
        property_map[props.DELAY] = str(delay.level)
        property_map.pop(props.CONSUMER_DEATHS, None)
        if delay.custom_ms:
            property_map[props.TIMER_OUT_MS] = str(now_ms + delay.custom_ms)
        delay_queue = delay.queue(now_ms, timer_lane(self.broker.state, topic.name))
        return retry_message(self.broker, record, (topic.name, queue_id), property_map, delay_queue)
