"""Reads the progress that Apache's broker has saved for its delay levels and timers.

A missing checkpoint means that nothing is known to have been delivered, and the log decides.

**Source**: RocketMQ's `ScheduleMessageService.java`, `TimerCheckpoint.java` and
`MessageRocksDBStorage.java`.
"""

import struct
from pathlib import Path
from typing import Final

from attrs import evolve, frozen

from dledger_py.migration.errors import UnreadableStore
from dledger_py.migration.metadata.apache_json import read_config
from dledger_py.migration.metadata.rocksdb import open_database

_TIMER_CHECKPOINT: Final = struct.Struct(">q8xq")

_ROCKSDB_TIME_KEY: Final = b"timeline_checkpoint"
_ROCKSDB_OFFSET_KEY: Final = b"sys_topic_scan_offset_checkpoint"


@frozen(kw_only=True)
class TimerProgress:
    """A timer was delivered if both its due time and its queue offset are below these values."""

    due_ms: int = 0
    offset: int = 0
    running_ms: int = 0
    """A time at which the broker was running. The wheel keeps time even if the log is idle."""


def read_level_offsets(store: Path) -> dict[int, int]:
    """Return the first undelivered offset in each queue of the schedule topic.

    **Raises** `UnreadableStore`.
    """
    path = store / "config" / "delayOffset.json"
    table = (read_config(path) or {}).get("offsetTable") or {}
    try:
        return {int(level) - 1: int(offset) for level, offset in table.items()}
    except (AttributeError, TypeError, ValueError) as error:
        raise UnreadableStore(path, "offsetTable does not map delay levels to offsets") from error


def read_timer_progress(store: Path) -> TimerProgress:
    """Return the combined progress of the timer wheel and of the RocksDB timers of Apache 5.4.

    Both index the same queue, and a broker can be switched between them while it runs.

    **Raises** `UnreadableStore`.
    """
    wheel, timeline = _read_wheel(store / "config" / "timercheck"), _read_timeline(store)
    if timeline is None:
        return wheel
    return evolve(
        wheel, due_ms=min(wheel.due_ms, timeline.due_ms), offset=max(wheel.offset, timeline.offset)
    )


def _read_wheel(path: Path) -> TimerProgress:
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return TimerProgress()
    except OSError as error:
        raise UnreadableStore(path, f"cannot read the file: {error.strerror}") from error
    if len(data) < _TIMER_CHECKPOINT.size:
        return TimerProgress()
    due_ms, offset = _TIMER_CHECKPOINT.unpack_from(data)
    return TimerProgress(due_ms=due_ms, offset=offset, running_ms=due_ms)


def _read_timeline(store: Path) -> TimerProgress | None:
    """Return the progress of the RocksDB timers, or None if they were never used."""
    # Apache creates this database even if no setting uses it.
    folder = store / "rocksdbstore"
    if not any(path.stat().st_size for path in (*folder.glob("*.sst"), *folder.glob("*.log"))):
        return None
    with open_database(folder) as database:
        values = {
            key: int.from_bytes(value, "big")
            for name in (_ROCKSDB_TIME_KEY, _ROCKSDB_OFFSET_KEY)
            for key, value in database.items("timer", prefix=name)
        }
    if not values:
        return None
    return TimerProgress(
        due_ms=values.get(_ROCKSDB_TIME_KEY, 0), offset=values.get(_ROCKSDB_OFFSET_KEY, 0)
    )
