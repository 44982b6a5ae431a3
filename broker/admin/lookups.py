"""Looks up individual messages by key, unique id or log position.

Any member can serve these requests from its local state, except the one for delivery times.

Source: docs/internals/protocol/consuming.md; QueryMessageProcessor.java.
"""

from collections.abc import Callable
from typing import Any, Final

from attrs import define

from dledger_py.access.permissions import LOOK_UP, on_topic
from dledger_py.broker.admin.whole_group import SEARCH_TIMEOUT_S, relay_to_leader
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter, MessageNotFound, NotSupported, SearchAborted
from dledger_py.broker.message_access import MessageAccess, require_original_topics
from dledger_py.broker.request_checks import destination_of
from dledger_py.broker.state import names
from dledger_py.broker.store.key_ranges import is_key
from dledger_py.broker.store.key_search import MESSAGES_MAX, KeySearch
from dledger_py.broker.store.message_lookup import record_at
from dledger_py.broker.store.stored_records import LOG_POSITION_MAX, KeyQuery
from dledger_py.remoting.commands.pop import NUMBER_MAX
from dledger_py.remoting.commands.queries import (
    ANY_TOPIC,
    BY_TAG,
    BY_UNIQUE_KEY,
    QueryMessage,
    QueryReply,
    ViewMessage,
)
from dledger_py.remoting.commands.send import DeliveryTimesReply, GetDeliveryTimes
from dledger_py.remoting.router import Refused, RequestContext, Response, handles
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import decode_record

UNIQUE_ID_RESULTS_MAX: Final = 32  # Results per unique id; RocketMQ's defaultQueryMaxNum.
PREFIXES_MAX: Final = 16  # Each prefix is compared with the name of every archived topic.


@define(eq=False)
class LookupHandler:
    """Handles message lookups (codes 12, 33 and 59191)."""

    broker: BrokerContext
    search: KeySearch

    @handles(QueryMessage)
    async def query(self, request: QueryMessage, context: RequestContext) -> Response[QueryReply]:
        """Return the messages with a given key, in one topic or in all, newest first."""
        if request.max_num < 1:
            raise InvalidParameter(f"maxNum must be at least 1, got {request.max_num}")
        if not is_key(request.key):
            raise InvalidParameter(
                "the key must not be empty or contain the bytes 0x00, 0x01 or 0x02"
            )
        if request.index_type == BY_TAG:
            raise NotSupported("querying messages by tag (QUERY_MESSAGE with indexType T)")
        prefixes = tuple((request.archive_prefixes or "").split())
        if len(prefixes) > PREFIXES_MAX:
            raise InvalidParameter(
                f"too many archivePrefixes: {len(prefixes)} (the limit is {PREFIXES_MAX})"
            )
        accepts = self._visibility_check(request.topic, context)
        unique = request.by_unique_key or request.index_type == BY_UNIQUE_KEY
        # The Java admin tools derive an open-ended time range from the timestamp embedded in the
        # unique id. That timestamp comes from the producer's clock, which may be wrong, so ignore
        # the start of the range.
        has_derived_range = unique and request.end_timestamp == NUMBER_MAX
        query = KeyQuery(
            topic=request.topic,
            key=request.key,
            begin_ms=0 if has_derived_range else request.begin_timestamp,
            end_ms=request.end_timestamp,
            unique=unique,
            before=LOG_POSITION_MAX if request.before_offset is None else request.before_offset,
            archive_prefixes=prefixes,
        )
        result = await self.search.find(
            query,
            min(request.max_num, UNIQUE_ID_RESULTS_MAX) if unique else request.max_num,
            accepts=accepts,
            owner=self.broker.owner_of(context, topic=request.topic),
        )
        if not result.records:
            raise MessageNotFound(request.topic) if result.complete else SearchAborted()
        body = b"".join(result.records)
        await self.broker.quotas.wait_for_user(context, "receive", len(result.records), len(body))
        index = self.search.index.current
        return Response(
            QueryReply(
                index_last_update_timestamp=index.last_ms,
                index_last_update_phyoffset=index.next_position,
            ),
            body=body,
        )

    def _visibility_check(
        self, topic: str, context: RequestContext
    ) -> Callable[[bytes], bool] | None:
        """Return the check for each record of a search, or None if the user may see them all."""
        broker = self.broker
        if topic == ANY_TOPIC:
            requester = broker.guard.restricted_requester(context)
            if requester is None:
                return None
            return MessageAccess(broker, context, requester, LOOK_UP).may_show_from_any_topic
        broker.guard.require(context, on_topic(topic, LOOK_UP))
        access = MessageAccess.of(broker, context, topic, LOOK_UP)
        return access.may_show if access else None

    @handles(ViewMessage)
    async def view(self, request: ViewMessage, context: RequestContext) -> Response[None]:
        """Return the message at a log position. Offset message ids contain such a position."""
        broker = self.broker
        record = await record_at(
            broker.log_reader,
            broker.queues,
            broker.cold_reads,
            request.offset,
            broker.owner_of(context),
        )
        if record is None:
            raise Refused(f"can not find message by the offset, {request.offset}")
        decoded = decode_record(record)
        broker.guard.require(context, on_topic(destination_of(decoded), LOOK_UP))
        require_original_topics(broker, context, decoded, LOOK_UP)
        await broker.quotas.wait_for_user(context, "receive", 1, len(record))
        return Response(body=record)

    @handles(GetDeliveryTimes)
    async def delivery_times(
        self, request: GetDeliveryTimes, context: RequestContext
    ) -> Response[Any]:
        """Return the delivery times of the copies that have not been recalled.

        This serves a producer that never received the recall handles of a timed message. A recall
        names the delivery time. If the delay is a duration, only the broker group that stored a
        copy knows that time. The search needs no read barrier, because the client first commits a
        recall.
        """
        broker, topic, unique_id = self.broker, request.topic, request.unique_id
        if not is_key(unique_id):
            raise InvalidParameter(f"{unique_id!r:.80} is not the unique id of a message")
        if not broker.leadership.leads:
            return await relay_to_leader(broker, context, SEARCH_TIMEOUT_S)
        times_ms: set[int] = set()

        def collect(data: bytes) -> bool:
            record = decode_record(data)
            if record.property(props.REAL_TOPIC) == topic:
                times_ms.add(int(record.property(props.TIMER_OUT_MS) or 0))
            return False  # The wheel rewrites each copy, so the records could fill a result.

        query = KeyQuery(
            topic=names.TIMER_TOPIC, key=unique_id, begin_ms=0, end_ms=NUMBER_MAX, unique=True
        )
        owner = broker.owner_of(context, topic=topic)
        result = await self.search.find(query, MESSAGES_MAX, accepts=collect, owner=owner)
        if not result.complete and not times_ms:
            raise SearchAborted
        recalled = broker.state.moves.recalled
        remaining = sorted(ms for ms in times_ms if not recalled(topic, unique_id, ms))
        return Response(DeliveryTimesReply(times_ms=" ".join(map(str, remaining))))
