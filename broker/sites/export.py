"""Reads the messages that producers sent to a superseded site after the fork.

Invariants: No message is omitted because its entry was not applied, since a restarted member cannot
learn that its last entries were acknowledged. A message is exported from
the entry that accepted it, which is its send or its commit, and never from a copy that a timer or a
retry made. Only if the log was trimmed does a timer's copy stand for an original that may be gone.

See also: `archive_export` reads what has left the log, and `dledger_py.admin.sites.site_export`
joins the pages.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from attrs import frozen
from msgspec import msgpack

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.request_checks import msgpack_body
from dledger_py.broker.sites.archive_export import ArchiveExporter, report_fork
from dledger_py.broker.sites.sent_messages import (
    as_sent,
    is_application_topic,
    is_recalled,
    timer_key,
)
from dledger_py.broker.state.codec import decode_command
from dledger_py.broker.state.commands import Command
from dledger_py.broker.state.commands.delays import MoveMessages, RecallMessage
from dledger_py.broker.state.commands.transaction_batches import EndTransactions
from dledger_py.broker.state.commands.transactions import Verdict
from dledger_py.broker.state.put_messages import MESSAGE, PutMessages
from dledger_py.ledger.machine import is_loss_command
from dledger_py.remoting.commands.site_exports import (
    ArchiveQuery,
    DescribeFork,
    ExportArchive,
    ExportedMessage,
    ExportMessages,
    ExportPage,
)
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
    """Handles requests for the messages after the fork (codes 59037, 59163 and 59164)."""

    broker: BrokerContext

    @handles(ExportMessages)
    async def export(self, request: ExportMessages, context: RequestContext) -> Response[None]:
        """Return one page of messages."""
        ledger, node = self.broker.ledger, self.broker.config.node
        self._require_superseded()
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
                await self.broker.run_in_thread(self._read, page, index, request.with_copies)
            except (Corrupt, LookupError, OSError) as error:
                raise Refused(f"member {node} cannot read entry {index}: {error}") from error
        return Response(body=msgpack.encode(page))

    @handles(ExportArchive)
    async def export_archive(
        self, request: ExportArchive, context: RequestContext
    ) -> Response[None]:
        """Return one page of archived messages."""
        self._require_superseded()
        page = await ArchiveExporter(self.broker, msgpack_body(context, ArchiveQuery)).read_page()
        return Response(body=msgpack.encode(page))

    @handles(DescribeFork)
    async def describe_fork(self, request: DescribeFork, context: RequestContext) -> Response[None]:
        """Tell the old site where this site's queues continued after the promotion."""
        fork = self.broker.ledger.members.fork
        if fork is None or not self.broker.has_caught_up():
            raise Refused(f"member {self.broker.config.node} has not applied a promotion")
        return Response(body=msgpack.encode(await report_fork(self.broker, request.index)))

    def _require_superseded(self) -> None:
        if not self.broker.ledger.sites.is_superseded:
            raise Refused(f"member {self.broker.config.node} is not superseded")

    def _read(self, page: ExportPage, index: int, with_copies: bool) -> None:
        page.next_index = index
        positions = self.broker.state.log_losses.positions
        for entry in self.broker.ledger.log.read(index, PAGE_BYTES):
            page.next_index = entry.index + 1
            if entry.kind == KIND_COMMAND and not is_loss_command(entry.payload):
                command = decode_command(entry.payload)
                position = positions.at_rank(entry.payload_position)
                if with_copies and isinstance(command, MoveMessages):
                    self._add_copies(page, command, position)
                self._add(page, command, position)

    def _add_copies(self, page: ExportPage, command: MoveMessages, position: int) -> None:
        state = self.broker.state
        if position not in state.declined_puts:
            copies = [*self._messages(command.messages, position, may_be_copy=True)]
            page.messages += copies
            page.withdrawn += (key for key, message in copies if is_recalled(state, message))

    def _add(self, page: ExportPage, command: Command | PutMessages, position: int) -> None:
        if isinstance(command, PutMessages):
            page.messages += self._messages(command, position)
        elif isinstance(command, EndTransactions):  # Groups with sites always batch verdicts.
            page.messages += self._messages(command.messages, position + command.messages_at)
            verdicts = zip(command.half_positions, command.verdicts, strict=True)
            page.withdrawn += (str(at) for at, verdict in verdicts if verdict != Verdict.EXPIRED)
        elif isinstance(command, RecallMessage):
            page.withdrawn.append(timer_key(command.topic, command.unique_id, command.deliver_ms))

    def _messages(
        self, put: PutMessages, position: int, *, may_be_copy: bool = False
    ) -> Iterator[tuple[str, ExportedMessage]]:
        config, deletions = self.broker.config, self.broker.state.deletions
        offset = put.records_at
        for _queue, size, code in MESSAGE.iter_unpack(put.table):
            record = decode_record(put.payload, offset)
            key, message = as_sent(
                config.broker_name, record, code, position + offset, may_be_copy=may_be_copy
            )
            is_deleted = deletions.deleted_after(message.topic, position)
            if is_application_topic(message.topic, config.cluster_name) and not is_deleted:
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
