"""Reads the messages that producers sent to a superseded site after the fork.

Invariants: The result depends on the log, and not on how much of it was applied, because a
restarted member cannot learn that its last entries were acknowledged. A message is exported from
the entry that accepted it, which is its send or its commit, and never from a copy that a timer or a
retry made.

See also: `dledger_py.admin.site_export` joins the pages.
"""

from collections.abc import Iterator, Sequence
from typing import Final, Literal

from attrs import frozen
from msgspec import msgpack

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.produce import half_records
from dledger_py.broker.produce.message_encoding import STRIPPED_PROPERTIES
from dledger_py.broker.produce.message_identity import STAGING_TOPICS
from dledger_py.broker.record_copies import DELAY_PROPERTIES
from dledger_py.broker.state import names
from dledger_py.broker.state.codec import decode_command
from dledger_py.broker.state.commands import Command
from dledger_py.broker.state.commands.delays import RecallMessage
from dledger_py.broker.state.commands.transaction_batches import EndTransactions
from dledger_py.broker.state.commands.transactions import Verdict
from dledger_py.broker.state.put_messages import MESSAGE, PutMessages
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.ledger.machine import is_loss_command
from dledger_py.remoting.commands.site_exports import ExportedMessage, ExportMessages, ExportPage
from dledger_py.remoting.router import Refused, RequestContext, Response, handles
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import (
    COMPRESSED,
    COMPRESSION_TYPE_MASK,
    Record,
    decode_record,
)
from dledger_py.storage import Corrupt
from dledger_py.storage.formats import KIND_COMMAND

PAGE_BYTES: Final = 1 << 20
"""How much of the log one request reads. A larger entry is a page by itself, and fits a frame."""

_BROKER_PROPERTIES: Final = (
    STRIPPED_PROPERTIES | half_records.BROKER_PROPERTIES | {props.TRANSACTION_CHECK_TIMES}
)


@frozen(eq=False)
class ExportHandler:
    """Handles requests for the messages after the fork (code 59037)."""

    broker: BrokerContext

    @handles(ExportMessages)
    async def export(self, request: ExportMessages, context: RequestContext) -> Response[None]:
        """Return one page of messages."""
        ledger, node = self.broker.ledger, self.broker.config.node
        if not ledger.sites.is_superseded:
            raise Refused(f"member {node} is not superseded")
        log = ledger.log
        terms = ((log.start.index, log.start.term), *log.terms)
        index = max(request.from_index, last_shared_index(terms, log.last_index, request) + 1)
        page = ExportPage()
        if index < log.first_index:
            page.trimmed, index = (index, log.first_index - 1), log.first_index
        elif not request.from_index:
            position = await self.broker.run_in_thread(self.broker.log_reader.position_of, index)
            page.fork_position = self.broker.state.log_losses.position_of(position)
        if index <= log.last_index:
            try:
                await self.broker.run_in_thread(self._read, page, index)
            except (Corrupt, LookupError, OSError) as error:
                raise Refused(f"member {node} cannot read entry {index}: {error}") from error
        return Response(body=msgpack.encode(page))

    def _read(self, page: ExportPage, index: int) -> None:
        page.next_index = index
        positions = self.broker.state.log_losses.positions
        for entry in self.broker.ledger.log.read(index, PAGE_BYTES):
            page.next_index = entry.index + 1
            if entry.kind == KIND_COMMAND and not is_loss_command(entry.payload):
                command = decode_command(entry.payload)
                page.first_stamped_ms = page.first_stamped_ms or command.stamped_ms
                self._add(page, command, positions.at_rank(entry.payload_position))

    def _add(self, page: ExportPage, command: Command | PutMessages, position: int) -> None:
        if isinstance(command, PutMessages):
            page.messages += self._messages(command, position)
        elif isinstance(command, EndTransactions):  # Groups with sites always batch verdicts.
            page.messages += self._messages(command.messages, position + command.messages_at)
            verdicts = zip(command.half_positions, command.verdicts, strict=True)
            page.withdrawn += (str(at) for at, verdict in verdicts if verdict != Verdict.EXPIRED)
        elif isinstance(command, RecallMessage):
            page.withdrawn.append(_timer_key(command.topic, command.unique_id, command.deliver_ms))

    def _messages(self, put: PutMessages, position: int) -> Iterator[tuple[str, ExportedMessage]]:
        config, offset = self.broker.config, put.records_at
        for _queue, size, code in MESSAGE.iter_unpack(put.table):
            record = decode_record(put.payload, offset)
            key, message = _as_sent(config.broker_name, record, code, position + offset)
            if _is_application_topic(message.topic, config.cluster_name):
                yield key, message
            offset += size


def last_shared_index(
    terms: Sequence[tuple[int, int]], last_index: int, request: ExportMessages
) -> int:
    """Return the last local entry that the promoted site is known to have.

    `terms` has the first index and the number of each local term. One leader created all entries of
    the fork's term, so both logs are the same as far as both have that term.
    """
    for first_index, term in reversed(terms):
        if term == request.fork_term:
            return min(last_index, request.fork_index)
        last_index = first_index - 1
    return request.fork_commit_index


def _as_sent(
    broker_name: str, record: Record, code: int, position: int
) -> tuple[str, ExportedMessage]:
    """Undo the broker's changes to a message, and return it with the key that withdraws it."""
    stored = props.decode(record.properties)
    properties = {name: value for name, value in stored.items() if name not in _BROKER_PROPERTIES}
    topic, queue_id, key = record.topic, record.queue_id, ""
    if topic in STAGING_TOPICS:
        topic, queue_id = half_records.destination_queue(stored)
    if record.topic in DELAY_TOPICS:
        due_ms = int(stored.get(props.TIMER_OUT_MS, code))  # A delay level's code is its due time.
        for name in (props.DELAY, *DELAY_PROPERTIES):
            properties.pop(name, None)
        properties[props.TIMER_DELIVER_MS] = str(due_ms)
        key = _timer_key(topic, stored.get(props.UNIQ_KEY, ""), due_ms)
    transaction: Literal["committed", "undecided"] | None = None
    if record.topic == names.HALF_TOPIC:
        transaction, key = "undecided", str(position)
    elif half_records.is_marked_as_half(stored):
        transaction = "committed"
    return key, ExportedMessage(
        broker_name=broker_name,
        topic=topic,
        queue_id=queue_id,
        born_timestamp=record.born_timestamp_ms,
        flag=record.flag,
        sys_flag=record.sys_flag & (COMPRESSED | COMPRESSION_TYPE_MASK),
        transaction=transaction,
        properties=properties,
        body=record.body,
    )


def _timer_key(topic: str, unique_id: str, due_ms: int) -> str:
    return f"{topic} {unique_id} {due_ms}"


def _is_application_topic(topic: str, cluster: str) -> bool:
    return names.producers_may_send(topic) and not (
        names.is_retry_topic(topic)
        or names.is_dead_letter_topic(topic)
        or topic in (names.TRACE_TOPIC, names.reply_topic_name(cluster))
    )
