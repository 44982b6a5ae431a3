"""Lists the messages that some topics have stored recently, in the log and in the archive.

Invariants: Queues are read in the order in which a message passes through them, so a message that
moves on during the listing is still found.
"""

from typing import Final

from attrs import frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.produce.message_identity import STAGING_TOPICS
from dledger_py.broker.produce.message_types import is_compacted
from dledger_py.broker.state import names
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.broker.store.consume_queues import Boundary
from dledger_py.broker.store.queue_scans import first_offset_from, read_records
from dledger_py.remoting.commands.site_resends import (
    Fingerprint,
    FingerprintPage,
    FingerprintQuery,
    Presence,
    idempotency_digest,
    key_digest,
    message_digest,
)
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record

READS_PER_PAGE: Final = 8
"""A read returns up to 256 messages, so a page takes a few milliseconds."""

_EARLIER_TOPICS: Final = (names.HALF_TOPIC, names.CHECKS_EXHAUSTED_TOPIC, *sorted(DELAY_TOPICS))


@frozen(eq=False)
class FingerprintReader:
    """Reads one page of a query."""

    broker: BrokerContext
    query: FingerprintQuery

    async def read_page(self) -> FingerprintPage:
        """Return the page. **Raises** `Refused` if a message cannot be read at present."""
        broker, query, state = self.broker, self.query, self.broker.state
        end_position = state.log_losses.position_of(broker.ledger.committed_position)
        page, reads, wanted = FingerprintPage(end_position=end_position), 0, set(query.topics)
        topics = [*(() if query.since_ms is None else _EARLIER_TOPICS), *query.topics]
        if query.cursor is not None and query.cursor[0] in topics:
            del topics[: topics.index(query.cursor[0])]
        for topic in topics:
            for queue_id in state.queues.queue_ids(topic):
                offset = await self._first_offset(topic, queue_id)
                while offset is not None and offset < broker.queues.next_offset(topic, queue_id):
                    if reads == READS_PER_PAGE:
                        page.cursor = topic, queue_id, offset
                        return page
                    records, offset = await read_records(broker, topic, queue_id, offset)
                    reads += 1
                    found = (self._fingerprint(record, wanted) for record in records)
                    page.fingerprints += filter(None, found)
                    if not records or records[-1].physical_offset >= end_position:
                        break  # A busy queue would otherwise never end.
        return page

    async def _first_offset(self, topic: str, queue_id: int) -> int | None:
        broker, query = self.broker, self.query
        if query.cursor is not None and query.cursor[0] == topic and queue_id <= query.cursor[1]:
            return query.cursor[2] if queue_id == query.cursor[1] else None
        offsets = []
        if query.since_position is not None:
            offsets.append(first_offset_from(broker, topic, queue_id, query.since_position))
        last_stored_ms = broker.state.queues.last_stored_ms(topic, queue_id)
        if query.since_ms is not None and query.since_ms <= last_stored_ms:
            search = broker.stored_times.search
            offsets.append(await search(topic, queue_id, query.since_ms, Boundary.LOWER))
        return min(offsets, default=None)

    def _fingerprint(self, record: Record, wanted: set[str]) -> Fingerprint | None:
        state, properties = self.broker.state, props.decode(record.properties)
        topic, key, presence = record.topic, None, Presence.STORED
        if topic in STAGING_TOPICS or topic == names.CHECKS_EXHAUSTED_TOPIC:
            topic = properties.get(props.REAL_TOPIC, "")
        elif (config := state.topics.get(topic)) is not None and is_compacted(config):
            key = key_digest(topic, properties)
        if topic not in wanted:
            return None
        if record.topic == names.CHECKS_EXHAUSTED_TOPIC:
            presence = Presence.EXPIRED_HALF
        elif record.topic == names.HALF_TOPIC:
            is_pending = state.transactions.get(record.physical_offset) is not None
            presence = Presence.PENDING_HALF if is_pending else Presence.ENDED_HALF
        digest = message_digest(topic, properties, record.body)
        place = record.physical_offset, record.queue_offset
        sent_under = idempotency_digest(topic, properties)
        return Fingerprint(digest, key, presence, record.born_timestamp_ms, *place, sent_under)
