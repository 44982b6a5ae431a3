"""Reads the messages that producers sent to a superseded site after the fork.

Invariants: The result depends on the log, and not on how much of it was applied, because a
restarted member cannot learn that its last entries were acknowledged. A message is exported from
the entry that accepted it, which is its send or its commit, and never from a copy that a timer or a
retry made.

See also: `dledger_py.admin.site_export` joins the pages.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from attrs import frozen
from msgspec import msgpack

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.sites.sent_messages import as_sent, is_application_topic, timer_key
from dledger_py.broker.state.codec import decode_command
from dledger_py.broker.state.commands import Command
from dledger_py.broker.state.commands.delays import RecallMessage
from dledger_py.broker.state.commands.transaction_batches import EndTransactions
from dledger_py.broker.state.commands.transactions import Verdict
from dledger_py.broker.state.put_messages import MESSAGE, PutMessages
from dledger_py.ledger.machine import is_loss_command
from dledger_py.remoting.commands.site_exports import ExportedMessage, ExportMessages, ExportPage
from dledger_py.remoting.router import Refused, RequestContext, Response, handles
from dledger_py.remoting.wire.message import (
    decode_record,
)
from dledger_py.storage import Corrupt
from dledger_py.storage.formats import KIND_COMMAND

PAGE_BYTES: Final = 1 << 20
"""How much of the log one request reads. A larger entry is a page by itself, and fits a frame."""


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
            page.withdrawn.append(timer_key(command.topic, command.unique_id, command.deliver_ms))

    def _messages(self, put: PutMessages, position: int) -> Iterator[tuple[str, ExportedMessage]]:
        config, offset = self.broker.config, put.records_at
        for _queue, size, code in MESSAGE.iter_unpack(put.table):
            record = decode_record(put.payload, offset)
            key, message = as_sent(config.broker_name, record, code, position + offset)
            if is_application_topic(message.topic, config.cluster_name):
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
