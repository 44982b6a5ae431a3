"""Reads committed commands from the log files."""

from collections.abc import Iterator

from dledger_py.ledger.machine import Committed, is_loss_command
from dledger_py.storage import Log
from dledger_py.storage.formats import ENTRY_HEADER_BYTES, KIND_COMMAND

READ_BYTES = 1 << 20

Payload = tuple[bytearray, int, int, int]
"""A command's payload, as (buffer, start offset, end offset, log position of the payload)."""


def commands_between(log: Log, first_index: int, last_index: int) -> Iterator[Committed]:
    """Yield the proposed commands from `first_index` to `last_index` inclusive.

    The entries must be committed and written to the log files. This function blocks, and may be
    called from any thread.

    **Raises** LookupError if the log does not contain an entry, and Corrupt or OSError if an entry
    cannot be read.
    """
    index = first_index
    while index <= last_index:
        entries = log.read(index, READ_BYTES)
        if not entries:
            raise LookupError(f"entry {index} has not been written yet")
        for entry in entries:
            index = entry.index + 1
            if (
                index <= last_index + 1
                and entry.kind == KIND_COMMAND
                and not is_loss_command(entry.payload)
            ):
                yield Committed(
                    index=entry.index,
                    term=entry.term,
                    position=entry.payload_position,
                    payload=entry.payload,
                )


def payloads_between(log: Log, first_index: int, last_index: int) -> Iterator[Payload]:
    """Yield only the payloads of the commands from `first_index` to `last_index` inclusive.

    This is faster than `commands_between` for many small commands, because it does not create a
    `Committed` record for each.
    """
    index = first_index
    while index <= last_index:
        run = log.read_run(index, READ_BYTES)
        if not run.entries:
            raise LookupError(f"entry {index} has not been written yet")
        data = run.data
        payload_base = run.position + ENTRY_HEADER_BYTES
        for index, _term, kind, start, stop in run.entries:
            if index > last_index:
                return
            if kind == KIND_COMMAND:
                yield data, start + ENTRY_HEADER_BYTES, stop, payload_base + start
        index += 1
