"""Writes the log of a new member in bulk, without opening it as a `Log`.

The result looks like a log that has been trimmed up to `start`. The caller must therefore also
store a snapshot.

Invariant: *the term and vote are written last*, as in `restore`. Recovery rejects a log that has no
hard state, so a directory cannot be opened before `activate` has returned.
"""

from dledger_py.storage.appender import Appender, create_segment
from dledger_py.storage.batch import Batch
from dledger_py.storage.directory_id import DirectoryId, create_directory_id
from dledger_py.storage.files import FileSystem
from dledger_py.storage.formats import End, HardState, Identity, Watermark
from dledger_py.storage.hard_state import create_hard_state
from dledger_py.storage.recovery import SEGMENT_SIZE_BYTES
from dledger_py.storage.retention import mark_start
from dledger_py.storage.segment import Segments
from dledger_py.storage.sparse_index import SparseIndex
from dledger_py.storage.start_configuration import write_start_configuration
from dledger_py.storage.summaries import summarise, write_summary


class NewLog:
    """A log whose entries are all commands of one term. Only one thread at a time may use it.

    All methods block, and raise OSError if I/O fails.
    """

    def __init__(
        self,
        files: FileSystem,
        directory: str,
        identity: Identity,
        start: End,
        configuration: bytes,
        segment_size_bytes: int = SEGMENT_SIZE_BYTES,
    ) -> None:
        """Create the directory with an empty log. `configuration` lists the group's members."""
        assert start.index > 0
        assert start.position > 0
        self._files, self._directory, self._identity = files, directory, identity
        self._terms = ((start.index + 1, start.term),)
        self._sparse_index = SparseIndex()
        files.make_directory(directory)
        file = create_segment(
            files, directory, identity, start, Watermark(0, start.position, start.index, start.term)
        )
        self._appender = Appender(
            files=files,
            segments=Segments(files, directory, [start]),
            identity=identity,
            segment_size_bytes=segment_size_bytes,
            file=file,
            end=start,
            durable=start,
            watermark=Watermark(1, start.position, start.index, start.term),
        )
        mark_start(files, file.path, start)
        write_start_configuration(files, directory, start.index, configuration)

    def append(self, batch: Batch) -> None:
        """Append entries, and write the summary of each segment that becomes full."""
        assert not batch.configurations
        self._sparse_index.add_entries(batch.first_index, batch.start_position, batch.starts)
        with self._appender:
            for before, end in self._appender.append([batch]):
                summary = summarise(before, end, self._sparse_index, self._terms, ())
                write_summary(self._files, self._directory, summary)
                self._sparse_index.trim(end.index + 1, end.position)

    def sync(self) -> None:
        """Make all entries durable, and record that in the watermark."""
        with self._appender:
            self._appender.sync()
            self._appender.persist_watermark()

    def activate(self, directory_id: int) -> None:
        """Allow a member to start from the directory. All entries count as committed."""
        end = self._appender.durable
        assert end == self._appender.end, "the log has not been synced"
        files, directory = self._files, self._directory
        create_directory_id(files, directory, DirectoryId(directory_id, predates_id=False))
        create_hard_state(files, directory, self._identity, HardState(end.term, None, end.index))

    def close(self) -> None:
        self._appender.close()
