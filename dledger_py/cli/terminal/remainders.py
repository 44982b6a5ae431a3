"""Prints what a broker group still holds, for a migration or a retirement."""

from collections.abc import Sequence
from datetime import datetime
from typing import Final

from dledger_py.admin.broker_groups.backlog import Remainder
from dledger_py.cli.terminal.output import print_table

TIME_S_MAX: Final = 250_000_000_000  # `datetime` ends with the year 9999, but a rule need not.


def print_remainders(remainders: Sequence[Remainder]) -> None:
    header = ["Left", "Topic", "Consumer group", ">Count", "Notes"]
    print_table(header, [_row(remainder) for remainder in remainders])


def _row(remainder: Remainder) -> tuple[object, ...]:
    notes = [remainder.detail]
    for verb, time_ms in (("is due", remainder.last_due_ms), ("expires", remainder.last_expiry_ms)):
        if time_ms is not None:
            time = datetime.fromtimestamp(min(time_ms / 1000, TIME_S_MAX)).astimezone()
            notes.append(f"the last one {verb} at {time:%Y-%m-%d %H:%M:%S %Z}")
    count = "unknown" if remainder.count is None else remainder.count
    return remainder.kind, remainder.topic, remainder.group, count, "; ".join(filter(None, notes))
