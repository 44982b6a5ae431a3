"""Handles the requests for the states of a consumer group's messages."""

from typing import Final

from attrs import define, evolve

from dledger_py.access.permissions import LOOK_UP
from dledger_py.broker.admin.selected_messages import group_terms
from dledger_py.broker.consume.reserved_messages import filter_of_terms
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import (
    ArchiveUnavailable,
    GroupNotFound,
    InvalidParameter,
    MessagesTrimmed,
)
from dledger_py.broker.message_access import require_original_topics
from dledger_py.broker.message_states.counter import MessageCounter
from dledger_py.broker.message_states.records import last_error, record_state
from dledger_py.broker.original_topics import is_retry_topic_of
from dledger_py.broker.state import names
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.broker.store.queue_scans import read_record
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.message_states import (
    RECORDS_MAX,
    GetMessageCounts,
    GetRecordStates,
    RecordPlace,
    RecordPlaces,
    RecordState,
    RecordStates,
)
from dledger_py.remoting.router import RequestContext, Response, handles
from dledger_py.remoting.wire import properties as props

READING_S: Final = 1.0
"""How long a count may read messages. Admin tools wait several seconds for a response."""


@define(eq=False)
class MessageStateHandler:
    """Reports message states from this member's state (codes 59011 and 59012)."""

    broker: BrokerContext
    counter: MessageCounter

    @handles(GetMessageCounts)
    async def counts(self, request: GetMessageCounts, context: RequestContext) -> Response[None]:
        """Return the counts of a consumer group, or the scheduled messages of a topic."""
        group, topic = request.consumer_group or "", request.topic or ""
        if not (group or topic):
            raise InvalidParameter("specify a consumerGroup, a topic or both")
        count = await self.counter.start(READING_S)
        counts = await count.of_group(group) if group else count.of_topic(topic)
        rows = tuple(row for row in counts.topics if topic in ("", row.topic))
        return Response(body=encode_body(evolve(counts, topics=rows)))

    @handles(GetRecordStates)
    async def states(self, request: GetRecordStates, context: RequestContext) -> Response[None]:
        """Return a consumer group's state of each record."""
        places = decode_body(RecordPlaces, context.frame.body).records
        if len(places) > RECORDS_MAX:
            raise InvalidParameter(f"too many records: {len(places)} (the limit is {RECORDS_MAX})")
        group, state = request.consumer_group, self.broker.state
        if group not in state.groups and not state.subscribed_topics(group):
            raise GroupNotFound(group)
        states = [await self._state(request, place, context) for place in places]
        return Response(body=encode_body(RecordStates(states=tuple(states))))

    async def _state(
        self, request: GetRecordStates, place: RecordPlace, context: RequestContext
    ) -> RecordState:
        broker, group = self.broker, request.consumer_group
        shared = (request.topic, names.dead_letter_topic_name(group), names.HALF_TOPIC)
        if place.topic not in (*shared, *DELAY_TOPICS) and not is_retry_topic_of(
            place.topic, group
        ):
            raise InvalidParameter(
                f"topic {place.topic!r:.130} holds no messages of topic {request.topic!r:.130} for "
                f"consumer group {group!r:.130}"
            )
        try:
            unit = broker.queues.range(place.topic, place.queue_id, place.offset, 1)
            if place.offset not in unit.offsets:
                return RecordState()
            record = await read_record(broker, unit, broker.owner_of(context))
        except ArchiveUnavailable, MessagesTrimmed:
            return RecordState()
        require_original_topics(broker, context, record, LOOK_UP)
        state = record_state(broker, group, record, unit)
        if terms := group_terms(broker, group, request.topic):
            is_selected = filter_of_terms(terms).matches(props.decode(record.properties))
            state = evolve(state, is_selected=is_selected)
        return evolve(state, last_error=await last_error(broker, group, record))
