"""The kinds of files in a data directory, and the ways to damage them."""

import os
import re
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from random import Random
from typing import Final

DAMAGES: Final = ("flipped", "truncated", "emptied", "removed")
UNKNOWN: Final = "unknown"

_PATTERNS: Final = {
    "temporary file": r".*\.(new|damaged)|repair|incoming/.*",
    "segment": r"\d{20}\.log",
    "summary": r"\d{20}\.summary",
    "hard state": r"hard-state",
    "directory id": r"birth",
    "start configuration": r"configuration-\d{20}",
    "install marker": r"install",
    "snapshot": r"snapshots/\d{20}\.snapshot",
    "queue checksums": r"consumequeue/\.checksums/\d+-\d+",
    "lite index": r"consumequeue/\$lite/0/\d{20}",
    "timer queue": r"consumequeue/(SCHEDULE_TOPIC_XXXX|rmq_sys_wheel_timer)/\d+/\d{20}",
    "consume queue": r"consumequeue/.*/\d+/\d{20}",
    "key index": r"keyindex/\d{20}",
    "chunk": r"archive/[\d-]+\.chunk",
    "chunk index": r"archive/[\d-]+\.index",
    "archive note": r"archive/(missing|writers|bucket\.json)",
    "saved time": r"clock\.json",
    "initial members": r"founders\.json",
    "founding mark": r".*\.founded",
    "saved settings": r"settings\.json",
    "flush state": r"flush-state",
    "proof mark": r"proof-required",
    "lock": r"LOCK",
}


def files_by_kind(directory: Path) -> Mapping[str, list[Path]]:
    """Return the files of a data directory. Those of a new kind are listed under `UNKNOWN`.

    Segments are divided into the first, the last and the middle ones, whose repairs differ.
    """
    files = defaultdict(list)
    for path in sorted(path for path in directory.rglob("*") if path.is_file()):
        name = path.relative_to(directory).as_posix()
        kinds = (kind for kind, pattern in _PATTERNS.items() if re.fullmatch(pattern, name))
        files[next(kinds, UNKNOWN)].append(path)
    segments = files.pop("segment", [])
    files["last segment"], files["middle segment"] = segments[-1:], segments[1:-1]
    files["first segment"] = segments[:-1][:1]
    return {kind: paths for kind, paths in files.items() if paths}


def damage(path: Path, how: str, random: Random) -> None:
    """Damage a file in one of the `DAMAGES`. An empty file has no bit to flip, so it gets one."""
    size = path.stat().st_size
    match how:
        case "flipped":
            content = bytearray(path.read_bytes() or b"\0")
            # Zeros are mostly padding, in which a flipped bit would prove little.
            start = random.randrange(len(content.rstrip(b"\0")) or 1)
            at = next((at for at in range(start, len(content)) if content[at]), start)
            content[at] ^= 1 << random.randrange(8)
            path.write_bytes(content)
        case "truncated":
            os.truncate(path, random.randrange(size or 1))
        case "emptied":
            os.truncate(path, 0)
        case "removed":
            path.unlink()
        case _:
            raise ValueError(f"unknown damage {how!r} (expected one of {', '.join(DAMAGES)})")
