"""Trims whole segments from the start of the log, in a crash-safe way.

The *start mark* records where the log starts. It is stored twice, in separate sectors, in the
header block of the first retained segment. Everything before the mark was trimmed deliberately, and
without a mark the log starts at position 0. Since the segment's creation, the same header has also
contained the index, term, position and CRC of the preceding entry.

Invariants:
1. *The mark is durable before the first file is removed.* `Appender.trim` writes and syncs the
   mark, and only then removes the earlier files. If the first file has no mark and does not start
   at position 0, an earlier file has been lost, and the directory is rejected as damaged.
2. *Only the newest mark applies.* Files before it are not part of the log. They are neither read
   nor checked, and the next startup removes them. It therefore does not matter in which order the
   removals reach the disk, or which files reappear after a crash.
3. *A mark is written once and never changed.* A torn mark is ignored, and all files still exist in
   that case. Rewriting a mark writes identical bytes. A mark disappears only when its file is
   removed.
4. *The active segment is never trimmed.* The newest durable watermark (`formats.Watermark`) and the
   end of the log therefore stay where they are, and trimming does not affect what recovery may
   remove from the end.

A crash during a trim has one of these outcomes. If it happens before the mark is durable, either
the mark is readable and the next startup finishes the trim, or it is not and all files still exist.
If it happens before the directory is synced, any of the removed files may reappear, and the next
startup removes them. A readable mark may exist only in the page cache, because the process was
killed or its sync failed, so the next startup rewrites and syncs the mark before it removes
anything.

An older version that does not know about the mark rejects a trimmed directory, because the first
file is missing.

Storing the mark in a separate file was rejected. That file would need either a rename or slots that
survive being torn twice, and it could be lost independently of the segment that it describes.

See also: the ledger decides which entries may be trimmed (those that are applied and that no
consumer or peer needs), `log` handles readers and positions, and `recovery` finishes an interrupted
trim.
"""

from __future__ import annotations

from collections.abc import Sequence

from dledger_py.storage.files import FileSystem
from dledger_py.storage.formats import START_OFFSETS, End, encode_start


def mark_start(files: FileSystem, path: str, before: End) -> None:
    """Durably mark this segment as the start of the log. This function is idempotent."""
    file = files.open(path, write=True)
    try:
        for offset in START_OFFSETS:
            file.pwrite(encode_start(before), offset)
        file.fdatasync()
    finally:
        file.close()


def remove_trimmed(files: FileSystem, directory: str, paths: Sequence[str]) -> None:
    """Durably remove the files that precede a durable start mark."""
    for path in paths:
        files.remove(path)
    files.fsync_directory(directory)
