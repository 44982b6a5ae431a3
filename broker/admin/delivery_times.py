"""Finds the copies of a timed message for a producer that never received their recall handles.

A recall names the delivery time. If the delay is a duration, only the broker group that stored a
copy knows that time. The search needs no read barrier, because the client first commits a recall.
"""

from typing import Any

from attrs import define

from dledger_py.broker.admin.whole_group import SEARCH_TIMEOUT_S, relay_to_leader
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import InvalidParameter, SearchAborted
from dledger_py.broker.state import names
from dledger_py.broker.store.key_ranges import is_key
from dledger_py.broker.store.key_search import MESSAGES_MAX, KeySearch
from dledger_py.broker.store.stored_records import KeyQuery
from dledger_py.remoting.commands.pop import NUMBER_MAX
from dledger_py.remoting.commands.send import DeliveryTimesReply, GetDeliveryTimes
from dledger_py.remoting.router import RequestContext, Response, handles
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import decode_record


@define(eq=False)
class DeliveryTimeHandler:
    """Handles code 59191."""

    broker: BrokerContext
    search: KeySearch

    @handles(GetDeliveryTimes)
    async def find(self, request: GetDeliveryTimes, context: RequestContext) -> Response[Any]:
        """Return the delivery times of the copies that have not been recalled."""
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
