"""Parses and formats points in time, such as `2026-01-31 13:45` or seconds since 1970."""

import re
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from fractions import Fraction
from typing import Final

from dledger_py.values.durations import parse_duration_s
from dledger_py.values.numbers import NUMBER_MAX, cleaned

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)
_YEAR_MS: Final = 365 * 86_400_000

MARKER_MAX: Final = 1000
"""Scripts use small numbers for the oldest message, and -1 for the end of a queue."""
_SECONDS: Final = range(10**9, 10**10)  # from 2001 to 2286
_MILLISECONDS: Final = range(10**11, NUMBER_MAX + 1)  # from 1973

_NUMBER: Final = re.compile(r"@?(-?[0-9]+)(\.[0-9]+)?")
_COMPACT: Final = re.compile(
    r"((?:19|20|21)[0-9]{2})([0-9]{2})([0-9]{2})(?:T?([0-9]{2})([0-9]{2})?([0-9]{2})?)?"
    r"(?:\.([0-9]+))? ?(Z|UTC|GMT|[+-][0-9:]+)?"
)
_DATE_AND_TIME: Final = re.compile(
    r"([0-9]{4})[-/.]([0-9]{1,2})[-/.]([0-9]{1,2})"
    # mqadmin writes `2026-01-31#13:45:00:000`, and this program's tables have a comma.
    r"(?:[ T#]([0-9]{1,2}):([0-9]{1,2})(?::([0-9]{1,2})(?:[.,:]([0-9]+))?)?)?"
    r" ?(Z|UTC|GMT|(?:UTC|GMT)?[+-][0-9:]+)?"
)
_OFFSET: Final = re.compile(r"(?:UTC|GMT)?([+-])([01]?[0-9]|2[0-3])(?::?([0-5][0-9]))?")
_YEAR_LAST: Final = re.compile(r"[0-9]{1,2}[-/.][0-9]{1,2}[-/.][0-9]{2,4}\b")
_EXAMPLES: Final = (
    "use a time such as '2026-01-31 13:45:00', '2026-01-31T13:45:00Z', '2h ago' or 'now', or "
    "seconds or milliseconds since 1970"
)


def parse_time_ms(value: str | int, *, now_ms: int, zone: tzinfo | None = None) -> int:
    """Return a time in milliseconds since 1970. Numbers from -1 to `MARKER_MAX` are unchanged.

    `zone` applies to a time without an offset. None means the local time zone.

    **Raises** ValueError if the text is ambiguous or is not a time.
    """
    text = cleaned(value)
    if text.lower() == "now":
        return now_ms
    if text.lower().endswith(" ago"):
        ago_s = parse_duration_s(text[:-4], unit=None)
        return round(max(0, now_ms - abs(ago_s) * 1000))
    if number := _NUMBER.fullmatch(text):
        return _from_number(text, number, now_ms, zone)
    if fields := _DATE_AND_TIME.fullmatch(text.upper()) or _COMPACT.fullmatch(text.upper()):
        return _from_fields(text, fields, zone)
    if _YEAR_LAST.match(text):
        raise ValueError(
            f"{text!r} is ambiguous, because countries order the day and the month differently; "
            "write the year first, as in 2026-01-31"
        )
    raise ValueError(f"{text!r} is not a valid time; {_EXAMPLES}")


def format_time(time_ms: int, *, zone: tzinfo | None = None) -> str:
    """Format a time with its offset, such as `2026-01-31 13:45:00+01:00`, for `parse_time_ms`.

    A time beyond the calendar's range is returned as a number.
    """
    try:
        moment = (_EPOCH + time_ms * _MILLISECOND).astimezone(zone)
    except OverflowError, ValueError, OSError:
        return str(time_ms)
    return moment.isoformat(" ", "milliseconds" if time_ms % 1000 else "seconds")


def _from_number(text: str, number: re.Match[str], now_ms: int, zone: tzinfo | None) -> int:
    whole = int(number[1])
    if whole < -1:
        raise ValueError(
            f"{text!r} is ambiguous, because it is negative; write a time such as '2h ago', 0 for "
            "the oldest message, or -1 to reset offsets to the end"
        )
    if whole <= MARKER_MAX and not number[2]:
        return whole
    date = _COMPACT.fullmatch(text)
    is_date = date is not None and _calendar_time(date) is not None
    if whole in _SECONDS:
        if is_date and whole * 1000 > now_ms + _YEAR_MS:
            raise ValueError(
                f"{text!r} is ambiguous, because it can be a date with an hour or seconds since "
                f"1970; write {text[:4]}-{text[4:6]}-{text[6:8]} {text[8:10]}:00 or @{text}"
            )
        return round(Fraction(text.removeprefix("@")) * 1000)
    if date and (is_date or whole < _MILLISECONDS.start):
        return _from_fields(text, date, zone)
    for per_ms in (10**3, 10**6):  # Microseconds and nanoseconds, as from `date +%s%N`
        if now_ms - 10 * _YEAR_MS < whole // per_ms < now_ms + _YEAR_MS:
            return whole // per_ms
    if whole in _MILLISECONDS:
        return whole
    cause = (
        "is too large for a time"
        if whole > NUMBER_MAX
        else ("is not a date, and as a timestamp it would be decades ago")
    )
    raise ValueError(f"{text!r} {cause}; {_EXAMPLES}")


def _calendar_time(fields: re.Match[str]) -> datetime | None:
    """Return the time as if it were in UTC, or None if the calendar has no such time."""
    year, month, day, hour, minute, second = (int(field or 0) for field in fields.groups()[:6])
    try:
        return datetime(year, month, day, hour, minute, second, tzinfo=UTC)
    except ValueError:
        return None


def _from_fields(text: str, fields: re.Match[str], zone: tzinfo | None) -> int:
    moment = _calendar_time(fields)
    if moment is None:
        raise ValueError(
            f"{text!r} is not a valid time, because the calendar has no such day or hour; the "
            "order is year, month, day"
        )
    if fields[8]:
        zone = _zone(text, fields[8])
    try:
        first, second = (moment.replace(tzinfo=zone, fold=fold).timestamp() for fold in (0, 1))
    except OverflowError, ValueError, OSError:
        raise ValueError(f"{text!r} is outside the range of times; {_EXAMPLES}") from None
    if first != second:
        earlier, later = (format_time(int(at) * 1000, zone=zone) for at in sorted((first, second)))
        raise ValueError(
            f"{text!r} is ambiguous, because the clocks change at that time; write {earlier!r} "
            f"or {later!r}"
        )
    # A negative result would mean the end of a queue.
    return max(0, int(first) * 1000 + round(Fraction(f"0.{fields[7] or 0}") * 1000))


def _zone(text: str, name: str) -> tzinfo:
    if name in ("Z", "UTC", "GMT"):
        return UTC
    if not (match := _OFFSET.fullmatch(name)):
        raise ValueError(f"{text!r} has an invalid offset; use Z or an offset such as +01:00")
    offset = timedelta(hours=int(match[2]), minutes=int(match[3] or 0))
    return timezone(-offset if match[1] == "-" else offset)
