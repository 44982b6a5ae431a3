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

from attrs import define, evolve, field

from dledger_py.access.permissions import SUB, on_consumed_topic
from dledger_py.broker.consume.retry_messages import RetryEncoder, failed_properties
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.requested_delays import custom_level_delay_ms
from dledger_py.broker.errors import GroupNotFound, NoLeader, NotPermitted, OutcomeUnknown
from dledger_py.broker.leadership.uncertain_writer import UncertainWriter
from dledger_py.broker.message_access import require_original_topics
from dledger_py.broker.produce.topic_checks import (
    TopicChecks,
    rejected_put_error,
    stated_attempts_max,
)
from dledger_py.broker.state import names
from dledger_py.broker.state.commands.topics_and_groups import EnsureGroups, EnsureTopics
from dledger_py.broker.state.failures import is_retried, policy_delay_ms
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.replies import MessageReply, Reason
from dledger_py.broker.state.topics import TopicConfig, dead_letter_topic, retry_topic
from dledger_py.broker.store.message_lookup import find_record
from dledger_py.broker.table_places import table_place
from dledger_py.remoting.commands.remarks import MESSAGE_NOT_FOUND
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.consumed_topics import failed_pops
from dledger_py.remoting.retry_policies import retry_level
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
        deferred = context.deferred()
        find_record(
            broker.log_reader,
            broker.queues,
            broker.cold_reads,
            request.offset,
            partial(self._store, request, context, group, deferred=deferred),
            deferred.refuse,
            broker.owner_of(context, group=request.group),
        )
        return deferred

    def _store(
        self,
        request: SendBack,
        context: RequestContext,
        group: GroupConfig,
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
        attempts_max = stated_attempts_max(request.max_reconsume_times, context)
        is_last = request.delay_level < 0 or group.retry_queues == 0
        encoder = RetryEncoder(broker.state, broker.now_ms(), broker.store_host)
        if not is_last and is_retried(group, record.reconsume_times + 1, attempts_max):
            topic = self._retry_topic(group)
            queue_id = random.randrange(min(group.retry_queues, topic.write_queues))
            message = self._retry(encoder, record, group, (topic.name, queue_id), request)
        else:
            topic, queue_id = self._dead_letter_topic(group), 0
            message = self._dead_letter(encoder, record, group, request)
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
                broker.registrar.when_registered(finish)  # The copy may have created its topic.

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

    def _dead_letter(
        self, encoder: RetryEncoder, record: Record, group: GroupConfig, request: SendBack
    ) -> Message:
        property_map = failed_properties(record)
        property_map.setdefault(props.REAL_TOPIC, names.retry_topic_name(group.name))
        property_map.setdefault(props.REAL_QUEUE_ID, "0")
        if self.broker.state.pops.get((group.name, record.topic, record.queue_id)) is not None:
            # `resent_dead_letters` uses this property to tell popped messages from pulled ones.
            property_map.setdefault(props.FIRST_POP_TIME, str(encoder.now_ms))
        record, reason = self._with_popped_attempts(record, group), request.reason or ""
        return encoder.dead_letter(
            record, property_map, group.name, reason, request.traceback or ""
        )

    def _retry(
        self,
        encoder: RetryEncoder,
        record: Record,
        group: GroupConfig,
        queue: tuple[str, int],
        request: SendBack,
    ) -> Message:
        """Return the retry.

        The delay level that the consumer requested takes precedence. If the consumer lets the
        broker choose, the consumer group's retry policy applies. Without a policy, the level grows
        with the number of retries.
        """
        property_map, reason = failed_properties(record), request.reason or ""
        if request.is_release:  # The encoder increments the count again.
            record = evolve(record, reconsume_times=max(0, record.reconsume_times) - 1)
        else:
            property_map[props.LAST_ERROR] = props.clean_reason(reason, props.LAST_ERROR_BYTES_MAX)
        level, levels_ms = request.delay_level, self.broker.config.delay_levels_ms
        delay_ms = None if level else policy_delay_ms(group, record.reconsume_times + 1)
        if delay_ms is None:
            level = min(level or retry_level(record.reconsume_times), len(levels_ms))
            delay_ms = custom_level_delay_ms(level, levels_ms)
        return encoder.delayed_retry(record, property_map, queue, delay_ms, level=level)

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
