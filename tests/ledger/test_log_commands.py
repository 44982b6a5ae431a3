"""Tests for reading commands from the log files."""

import pytest

from chaos.doubles.fault_injection import FaultyFiles
from dledger_py.ledger.persistence import log_commands
from dledger_py.ledger.persistence.log_commands import commands_between, payloads_between
from dledger_py.storage import Log
from dledger_py.storage.formats import KIND_COMMAND, KIND_NOOP
from tests.storage.log_harness import Entry, open_log

SEGMENT_BYTES = 1000


@pytest.fixture
def log(monkeypatch) -> Log:
    """Create a log of forty entries that spans several files and takes several reads.

    Every tenth entry is not a command.
    """
    monkeypatch.setattr(log_commands, "READ_BYTES", 300)
    log = open_log(FaultyFiles(), segment_size_bytes=SEGMENT_BYTES).log
    for index in range(1, 41):
        kind = KIND_NOOP if index % 10 == 0 else KIND_COMMAND
        log.write([log.encode([Entry(index, 1, kind, b"command %d" % index * (index % 4))])])
    return log


def expected(first: int, last: int) -> list[bytes]:
    return [b"command %d" % n * (n % 4) for n in range(first, last + 1) if n % 10]


@pytest.mark.parametrize(("first", "last"), [(1, 40), (7, 23), (10, 10), (40, 40), (9, 8)])
def test_commands_in_an_index_range_are_returned(log, first, last) -> None:
    commands = list(commands_between(log, first, last))
    payloads = list(payloads_between(log, first, last))

    assert expected(first, last) == [bytes(command.payload) for command in commands]
    assert expected(first, last) == [bytes(data[at:end]) for data, at, end, _place in payloads]
    assert [command.position for command in commands] == [
        place for _data, _at, _end, place in payloads
    ]
    for command in commands:
        assert command.payload == log.read_bytes(command.position, len(command.payload))


@pytest.mark.parametrize("read", [commands_between, payloads_between])
def test_missing_entries_are_an_error(log, read) -> None:
    with pytest.raises(LookupError):
        list(read(log, 39, 41))
    log.encode([Entry(41, 1, KIND_COMMAND, b"record")])
    with pytest.raises(LookupError, match="entry 41 has not been written yet"):
        list(read(log, 39, 41))
