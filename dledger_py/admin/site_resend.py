"""Sends the messages of an export file to their original broker groups and queues.

Invariants: Nothing is sent unless the whole file is valid. A message is sent only after the
previous one was acknowledged, so the order is kept and one line number describes the progress.
"""

from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from typing import Final

import anyio
from attrs import define, field

from dledger_py.admin.export_files import ExportEnd, InvalidExport, read_export
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requester import Requester, preferred_address
from dledger_py.client.errors import ResponseError
from dledger_py.client.transport.connection import Connection, HeaderT
from dledger_py.client.transport.route_tables import DEFAULT_TOPIC, DEFAULT_TOPIC_QUEUES
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.site_exports import ExportedMessage
from dledger_py.remoting.commands.transactions import COMMIT, EndTransaction
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import parse_offset_message_id
from dledger_py.remoting.wire.schema import Request
from dledger_py.runtime.progress import SILENT, ProgressReporter

PRODUCER_GROUP: Final = "dledger-site-resend"

SEND_TIMEOUT_S: Final = 30.0
RETRIES_MAX: Final = 40
RETRY_PAUSE_S: Final = 0.25
"""The retries outlast an election, and the wait for a quota."""

_TEMPORARY_CODES: Final = (
    ResponseCode.SYSTEM_BUSY,
    ResponseCode.SERVICE_NOT_AVAILABLE,
    ResponseCode.FLOW_CONTROL,
)


@define(eq=False, kw_only=True)
class Resender:
    """Sends one file. Its fields show how far it got, even after an error."""

    path: Path
    from_line: int = 1
    with_undecided: bool = False
    sent: int = field(default=0, init=False)
    skipped_undecided: int = field(default=0, init=False)
    missing: list[str] = field(factory=list, init=False)
    """Describes what the export lacks."""
    next_line: int | None = field(default=None, init=False)
    """The line at which to continue, or None before the first send and after the last one."""
    _queue_counts: dict[tuple[str, str], int] = field(factory=dict, init=False)

    async def run(self, admin: Requester, progress: ProgressReporter = SILENT) -> None:
        """Check the file, and send its messages. **Raises** ClientError at the first failure."""
        total = self._check()
        groups = (await admin.cluster_routes()).broker_addr_table
        for name, _topic in self._queue_counts:
            if name not in groups:
                raise UnknownName(f"broker group {name!r} is not registered; nothing was sent")
        progress.begin("sending", total, "messages")
        for name, messages in groupby(self._selected(), lambda message: message.broker_name):
            async with admin.connect_to(preferred_address(groups[name])) as connection:
                for message in messages:
                    await _send(connection, message, self._queue_counts[name, message.topic])
                    self.sent += 1
                    progress.advance(1)
        self.next_line = None

    def _check(self) -> int:
        """Read the whole file, and return the number of messages to send."""
        total = number = 0
        for number, value in read_export(self.path):
            if isinstance(value, ExportEnd):
                self.missing += value.missing
            elif self._selects(number, value):
                total += 1
                topic = value.broker_name, value.topic
                count = self._queue_counts.get(topic, DEFAULT_TOPIC_QUEUES)
                self._queue_counts[topic] = max(count, value.queue_id + 1)
            elif number >= self.from_line:
                self.skipped_undecided += 1
        if self.from_line > number:
            raise InvalidExport(f"{self.path} has no line {self.from_line} (it has {number})")
        return total

    def _selects(self, number: int, message: ExportedMessage) -> bool:
        is_wanted = self.with_undecided or message.transaction != "undecided"
        return is_wanted and number >= self.from_line

    def _selected(self) -> Iterator[ExportedMessage]:
        for number, value in read_export(self.path):
            if isinstance(value, ExportedMessage) and self._selects(number, value):
                self.next_line = number
                yield value


async def _send(connection: Connection, message: ExportedMessage, queue_count: int) -> None:
    """Send a message. A transaction stays one, because its topic may accept nothing else."""
    group = message.properties.get(props.PRODUCER_GROUP, PRODUCER_GROUP)
    request = SendMessage(
        producer_group=group,
        topic=message.topic,
        queue_id=message.queue_id,
        default_topic=DEFAULT_TOPIC,
        default_topic_queue_nums=queue_count,
        sys_flag=message.sys_flag,
        born_timestamp=message.born_timestamp,
        flag=message.flag,
        properties=props.encode(message.properties),
        broker_name=message.broker_name,
    )
    stored = await _call(connection, request, message.body)
    if message.transaction == "committed":
        commit = EndTransaction(
            producer_group=group,
            tran_state_table_offset=stored.queue_offset,
            commit_log_offset=parse_offset_message_id(stored.msg_id)[2],
            commit_or_rollback=COMMIT,
            from_transaction_check=True,  # The broker may have matched an old half message.
            topic=message.topic,
            broker_name=message.broker_name,
        )
        await _call(connection, commit, b"")


async def _call(connection: Connection, request: Request[HeaderT], body: bytes) -> HeaderT:
    for _ in range(RETRIES_MAX):
        try:
            return (await connection.call(request, body, timeout_s=SEND_TIMEOUT_S)).header
        except ResponseError as error:
            if error.code not in _TEMPORARY_CODES:
                raise
        await anyio.sleep(RETRY_PAUSE_S)
    return (await connection.call(request, body, timeout_s=SEND_TIMEOUT_S)).header
