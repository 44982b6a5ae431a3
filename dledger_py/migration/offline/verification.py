"""Reads the new data directories back, and compares them with the survey of the source.

The first member's log is replayed, which gives the offsets and the checksum of each queue. Every
entry's CRC covers all earlier entries, so the other logs are identical if they are intact and end
with the same CRC.
"""

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event

from attrs import frozen
from zlib_ng.zlib_ng import crc32

from dledger_py.backup.backup import intact_segments
from dledger_py.broker.formats import UNIT_LOCATION
from dledger_py.broker.state.effects import IndexMessages
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.queue_tables import Queue
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.broker.store.queue_files import DIRECTORY_NAME, QueueFiles
from dledger_py.broker.store.state_machine import BrokerStateMachine
from dledger_py.ledger.machine import Committed
from dledger_py.migration.errors import MigrationRefused
from dledger_py.migration.offline.plan import Plan
from dledger_py.runtime.progress import SILENT, ProgressReporter
from dledger_py.storage import Identity, RealFiles, open_snapshots
from dledger_py.storage.formats import ENTRY_HEADER_BYTES, End
from dledger_py.storage.log_replacement import SNAPSHOTS_NAME
from dledger_py.storage.scan import SCAN_BYTES, check_continues, find_segments, walk_segment


class VerificationFailed(MigrationRefused):
    """The import was refused because the written data differs from the source."""

    def __init__(self, reason: str) -> None:
        super().__init__(
            f"verification failed: {reason}; make sure that nothing writes to the store, check "
            "the disks, and run the import again"
        )


@frozen(kw_only=True)
class WrittenLogs:
    """The staged directories, and the range of entries that each must contain."""

    staging: Path
    identities: Sequence[Identity]
    start: End
    end: End


def verify(plan: Plan, messages_end: End, logs: WrittenLogs, progress: ProgressReporter) -> None:
    """Check the logs, snapshots and consume queues of all members.

    **Raises** VerificationFailed or Corrupt if anything differs.
    """
    progress.begin("verifying", logs.end.position - logs.start.position)
    first, *others = logs.identities
    abandoned = Event()
    with ThreadPoolExecutor(1) as thread:
        checks = [thread.submit(_check_intact, logs, identity, abandoned) for identity in others]
        try:
            _check_queues(plan, messages_end, _commands(logs, first, progress))
            for check in checks:
                check.result()
        finally:
            abandoned.set()
    for identity in logs.identities:
        _check_snapshot(logs, identity)
    progress.finish()


def _check_queues(plan: Plan, messages_end: End, commands: Iterator[Committed]) -> None:
    state = plan.initial_state()
    checksums: dict[Queue, int] = {}
    for command in commands:
        if command.index <= messages_end.index:
            _replay(state, command, checksums)
    for queue, offsets in plan.selection.ranges.items():
        found = (state.queues.next_offset(*queue) - offsets.start, checksums.get(queue, 0))
        expected = (len(offsets), plan.selection.checksum(queue))
        if found != expected:
            raise VerificationFailed(
                f"topic {queue[0]!r}, queue {queue[1]}, has {found[0]} messages with checksum "
                f"{found[1]:08x}, but the source had {expected[0]} with checksum {expected[1]:08x}"
            )


def _replay(state: ReplicatedState, command: Committed, checksums: dict[Queue, int]) -> None:
    payload, payload_position = command.payload, command.position
    for effect in state.apply(command).effects:
        if type(effect) is IndexMessages:
            queue = (effect.topic, effect.queue_id)
            checksum = checksums.get(queue, 0)
            for position, size in UNIT_LOCATION.iter_unpack(effect.units):
                at = position - payload_position
                checksum = crc32(payload[at : at + size], checksum)
            checksums[queue] = checksum


def _check_intact(logs: WrittenLogs, identity: Identity, abandoned: Event) -> None:
    for _command in _commands(logs, identity, SILENT):
        if abandoned.is_set():
            return


def _commands(
    logs: WrittenLogs, identity: Identity, progress: ProgressReporter
) -> Iterator[Committed]:
    """Yield a member's commands after checking their CRCs. The next one reuses the buffer."""
    files, directory, end = RealFiles(), str(logs.staging / identity.member), logs.start
    buffer = memoryview(bytearray(SCAN_BYTES))
    for segment in intact_segments(find_segments(files, directory, files.list(directory))):
        check_continues(segment, end)
        with closing(files.open(segment.path)) as file:
            for walked, view, _offset, bad in walk_segment(file, segment.start, end, buffer):
                if bad is not None:
                    raise VerificationFailed(f"{segment.path}, byte {bad.at}: {bad.reason}")
                for index, term, _kind, start, stop in walked.entries:
                    at = start + ENTRY_HEADER_BYTES
                    yield Committed(index, term, end.position + at, view[at:stop])
                end = walked.end
                progress.advance(walked.at)
    if end != logs.end:
        raise VerificationFailed(f"the log in {directory} ends at {end} instead of {logs.end}")


def _check_snapshot(logs: WrittenLogs, identity: Identity) -> None:
    """Restore the snapshot and the consume queues in the same way as a starting member."""
    directory = logs.staging / identity.member
    snapshots = open_snapshots(RealFiles(), str(directory / SNAPSHOTS_NAME), identity)
    with closing(ConsumeQueues(QueueFiles(directory / DIRECTORY_NAME))) as queues:
        machine = BrokerStateMachine(ReplicatedState(), queues)
        if not machine.restore(snapshots.read(logs.end.index).body):
            raise VerificationFailed(f"the consume queues in {directory} do not match the log")
