"""Trims whole segments from the start of the log, in a crash-safe way.

The *start mark* records where the log starts. The header block of the first retained segment stores
two copies of the mark, in separate sectors. Everything before the mark was trimmed deliberately.
Without a mark, the log starts at position 0. The segment's header already contains the index, term,
position and CRC of the preceding entry.

Invariants:
1. *The mark is durable before the first file is removed.* `Appender.trim` writes and syncs the
   mark, and only then removes the earlier files. If the first file has no mark and does not start
   at position 0, an earlier file has been lost, and the directory is rejected as damaged.
2. *Only the newest mark applies.* Files before it are not part of the log. They are neither read
   nor checked, and the next startup removes them. It therefore does not matter in which order the
   removals reach the disk, or which files reappear after a crash.
3. *A mark is written once and never changed.* A torn mark can safely be ignored, because no file
   has been removed yet. Rewriting a mark writes identical bytes. A mark disappears only when its
   file is removed.
4. *The active segment is never trimmed.* The newest durable watermark (`formats.Watermark`) and the
   end of the log are therefore unchanged, and trimming does not affect what recovery may remove
   from the end.

The outcome of a crash during a trim depends on when it occurs. A mark that was not yet durable may
or may not survive. If it survives, the next startup finishes the trim; otherwise all files still
exist. If the directory was not yet synced, any of the removed files may reappear, and the next
startup removes them. A readable mark may exist only in the page cache, because the process was
killed or its sync failed. The next startup therefore rewrites and syncs the mark before it removes
anything.

An older release that does not support the mark rejects a trimmed directory, because the first file
is missing.

The mark is not stored in a separate file, because such a file could be lost independently of the
segment that it describes. Updating a separate file would also require either a rename or a slot
scheme that survives two consecutive torn writes.

See also: `log` handles readers and positions, and `recovery` finishes an interrupted trim. The
ledger allows entries to be trimmed once they are applied and no consumer or peer needs them.
"""

from collections.abc import Sequence
from contextlib import closing

from dledger_py.storage.files import FileSystem
from dledger_py.storage.formats import START_OFFSETS, End, encode_start


def mark_start(files: FileSystem, path: str, before: End) -> None:
    """Durably mark this segment as the start of the log. This function is idempotent."""
    with closing(files.open(path, write=True)) as file:
        for offset in START_OFFSETS:
            file.pwrite(encode_start(before), offset)
        file.fdatasync()


def remove_trimmed(files: FileSystem, directory: str, paths: Sequence[str]) -> None:
    """Durably remove the files that precede a durable start mark."""
    for path in paths:
        files.remove(path)
    files.fsync_directory(directory)
