"""The folder in which a member keeps its chunks, and the indexes of the chunks in the bucket.

Invariants:
- A file gets its final name only after its content is durable, and a copy only after it has also
  been verified. The name is durable after the next `sync`.
- A name always refers to the same bytes, so replacing a file is harmless.

All methods except `read_cached_piece` block. They may be called from several threads, and **raise**
OSError if I/O fails.

See also: `chunk_format` defines the files and their names, and `backup` copies the folder.
"""

import errno
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from typing import Final

from attrs import frozen

from dledger_py.archive.chunk_format import INDEX_SUFFIX, CorruptChunk, parse_name
from dledger_py.archive.chunks import ChunkIndex, ChunkReader, FileSource
from dledger_py.archive.file_writer import SYNC_BYTES, TEMPORARY_SUFFIX, write_file
from dledger_py.storage.files import FileSystem, replace_file

ARCHIVE_NAME: Final = "archive"
MISSING_NAME: Final = "missing"
"""Lists the files that the member lacks, one per line, so that a backup can report them."""


@frozen
class Piece:
    """A part of a file that is being copied."""

    name: str
    file_bytes: int
    """The size of the whole file, or 0 if the source cannot read it."""
    offset: int
    content: bytes

    @property
    def end(self) -> int:
        return self.offset + len(self.content)

    @property
    def is_last(self) -> bool:
        return self.end >= self.file_bytes


@frozen
class ArchiveFolder:
    """The archive folder of one data directory or backup. The first write creates it."""

    files: FileSystem
    directory: str

    @classmethod
    def of(cls, files: FileSystem, data_directory: str) -> ArchiveFolder:
        return cls(files, f"{data_directory}/{ARCHIVE_NAME}")

    def path(self, name: str) -> str:
        return f"{self.directory}/{name}"

    def names(self) -> list[str]:
        """Return the sorted names of the chunks and indexes."""
        return [name for name in self._list() if parse_name(name)]

    def size_bytes(self, names: Iterable[str]) -> int:
        """Return the total size of those files that exist."""
        total = 0
        for name in names:
            with suppress(FileNotFoundError), closing(self.files.open(self.path(name))) as file:
                total += file.size()
        return total

    def recover(self) -> list[str]:
        """Remove unfinished files, and return `names` after making them durable."""
        if not (names := self._list()):
            return []
        self.remove(name for name in names if name.endswith(TEMPORARY_SUFFIX))
        self.sync()  # A killed process may have left a rename in the page cache.
        return self.names()

    def create(self, size_bytes: int, reserved_bytes: int) -> None:
        """Create the folder, and check that `size_bytes` fit in addition to the reserve."""
        self.files.make_directory(self.directory)
        free_bytes = self.files.free_bytes(self.directory)
        if free_bytes - size_bytes < reserved_bytes:
            raise OSError(
                errno.ENOSPC,
                f"no room for {size_bytes} bytes in the archive: {free_bytes} bytes are free, and "
                f"{reserved_bytes} are reserved for the log",
            )

    def write(self, name: str, parts: Iterable[bytes]) -> None:
        """Write a whole file. **Durability**: the file is on disk on return."""
        write_file(self.files, self.directory, name, parts)

    def read_pieces(self, names: Sequence[str], offset: int, bytes_max: int) -> list[Piece]:
        """Read up to `bytes_max` from the files in order, starting at `offset` in the first."""
        pieces = []
        for name in names:
            try:
                with closing(self.files.open(self.path(name))) as file:
                    content = file.pread(bytes_max, offset)
                    piece = Piece(name, file.size() if content else 0, offset, content)
            except OSError:
                piece = Piece(name, 0, offset, b"")
            pieces.append(piece)
            offset, bytes_max = 0, bytes_max - len(piece.content)
            if not bytes_max or not piece.is_last:
                break
        return pieces

    def read_cached_piece(self, name: str, offset: int, size_bytes: int) -> Piece:
        """Read from a file that was opened a moment ago, without waiting for the disk.

        **Raises** BlockingIOError unless all these bytes are in the page cache.
        """
        with closing(self.files.open(self.path(name))) as file:
            content = bytes(FileSource(file).read(offset, size_bytes, nowait=True))
            return Piece(name, file.size() if content else 0, offset, content)

    def write_pieces(self, pieces: Sequence[Piece], copy_id: int) -> list[str]:
        """Append pieces to temporary files, and return the files that are complete and intact.

        `copy_id` distinguishes concurrent copies of one file. `sync` makes the names durable.
        """
        files = self.files
        for piece in pieces:
            if not piece.file_bytes:
                continue
            path = self.path(_temporary_name(piece.name, copy_id))
            file = files.open(path, write=True) if piece.offset else files.create(path)
            with closing(file):
                file.pwrite(piece.content, piece.offset)
                if piece.offset // SYNC_BYTES != piece.end // SYNC_BYTES:
                    file.fdatasync()
        # Syncing after all the writes lets the file system commit small files together.
        return [piece.name for piece in pieces if piece.is_last and self._finish(piece, copy_id)]

    def abandon(self, copy_id: int) -> None:
        """Remove the temporary files of an interrupted copy."""
        suffix = _temporary_name("", copy_id)
        self.remove(name for name in self._list() if name.endswith(suffix))

    def verify(self, name: str, checksum: int | None = None) -> None:
        """Read a whole file. **Raises** CorruptChunk if it is damaged or has another checksum."""
        self._verify(self.path(name), name, checksum)

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            with suppress(FileNotFoundError):
                self.files.remove(self.path(name))

    def sync(self) -> None:
        self.files.fsync_directory(self.directory)

    def read_lines(self, name: str) -> list[str]:
        """Return the lines of a small text file, or none if it does not exist."""
        with suppress(FileNotFoundError), closing(self.files.open(self.path(name))) as file:
            return file.pread(file.size(), 0).decode("ascii", "replace").splitlines()
        return []

    def write_lines(self, name: str, lines: Sequence[str]) -> None:
        """Replace a small text file atomically, or remove it if there are no lines."""
        if not lines:
            self.remove([name])
            return
        self.files.make_directory(self.directory)
        content = "".join(f"{line}\n" for line in lines).encode()
        replace_file(self.files, self.directory, name, content)

    def _finish(self, piece: Piece, copy_id: int) -> bool:
        temporary_name = _temporary_name(piece.name, copy_id)
        path = self.path(temporary_name)
        with suppress(CorruptChunk):
            if piece.file_bytes:
                self._verify(path, piece.name, None)
                with closing(self.files.open(path, write=True)) as file:
                    file.fsync()
                    if not piece.name.endswith(INDEX_SUFFIX):
                        file.drop_cache()  # Consumers rarely read a follower's chunks.
                self.files.rename(path, self.path(piece.name))
                return True
        self.remove([temporary_name])
        return False

    def _verify(self, path: str, name: str, checksum: int | None) -> None:
        with closing(self.files.open(path)) as file:
            source = FileSource(file)
            index = ChunkIndex.open(source)
            summary = index.summary
            if summary.chunk_id != parse_name(name) or checksum not in (None, summary.checksum):
                raise CorruptChunk(path, "it contains a different chunk")
            if name.endswith(INDEX_SUFFIX):
                index.verify()
            else:
                ChunkReader(index, source).verify()

    def _list(self) -> list[str]:
        with suppress(FileNotFoundError):
            return self.files.list(self.directory)
        return []


def _temporary_name(name: str, copy_id: int) -> str:
    return f"{name}.{copy_id:x}{TEMPORARY_SUFFIX}"
