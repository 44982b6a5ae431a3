"""Tests of the parsers and formatters of times, durations, sizes and counts."""

from datetime import UTC, timedelta, timezone
from functools import partial
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dledger_py.values import quantities
from dledger_py.values.counts import format_count, parse_count
from dledger_py.values.durations import format_duration, parse_duration, parse_duration_s
from dledger_py.values.sizes import format_size, parse_size
from dledger_py.values.times import format_time, parse_time_ms

HOUR_MS = 3_600_000
MIDNIGHT_MS = 1_798_329_600_000  # 2026-12-27 in UTC
TEN_MS = MIDNIGHT_MS + 10 * HOUR_MS
DAY_S = 86_400

time_ms = partial(parse_time_ms, now_ms=TEN_MS, zone=UTC)
berlin_ms = partial(parse_time_ms, now_ms=TEN_MS, zone=ZoneInfo("Europe/Berlin"))
hours = quantities.HOURS.parse


@pytest.mark.parametrize(
    ("parse", "value", "texts"),
    [
        (time_ms, MIDNIGHT_MS, ["20261227", "2026-12-27", "2026/12/27", "10h ago"]),
        (time_ms, TEN_MS, ["1798365600", "@1798365600", "1798365600000", "1798365600000000000"]),
        (time_ms, TEN_MS, ["2026-12-27T10:00:00Z", "2026-12-27 11:00+01:00", "20261227T050000-05"]),
        (time_ms, TEN_MS, ["20261227100000", "202612271000", "2026-12-27 10:00 UTC", " Now "]),
        (time_ms, TEN_MS + 250, ["2026-12-27#10:00:00:250", "2026-12-27 10:00:00,250"]),
        (time_ms, TEN_MS + 250, ["1798365600.25", "2026-12-27T10:00:00.250000001Z"]),
        (time_ms, 0, ["0", "1969-12-31"]),
        (time_ms, -1, ["-1"]),
        (time_ms, 2**63 - 1, ["9223372036854775807"]),
        (berlin_ms, TEN_MS, ["2026-12-27 11:00", "2026-12-27T10:00Z"]),
        (parse_duration_s, 5400, ["90m", "1h30m", "1H30M", "1,5 h", "1 hour and 30 min", "5400"]),
        (parse_duration_s, 30 * DAY_S, ["30D", "30 days", "30\u00a0days", "4w2d"]),
        (parse_duration_s, 365 * DAY_S, ["1y"]),
        (parse_duration_s, 1.5, ["1.500", "1.500s", "1s500ms"]),
        (hours, 2, ["90m", "2", "1.5h"]),
        (hours, -1, ["-1"]),
        (parse_size, 10**10, ["10 GB", "10gb", "10,000,000,000", "1e10", "10 000 MB"]),
        (parse_size, 3 << 29, ["1.5GiB", "1,5 GiB", "1536Mi"]),
        (parse_size, 9 << 27, ["1.125GiB"]),
        (parse_count, 5000, ["5000", "5 000", "5\u202f000", "5_000", "5'000", "5k", "5,000.00"]),
        (quantities.SIZE_RATE.parse, 10**7, ["10MB", "10 MB/s"]),
    ],
)
def test_each_spelling_gives_the_intended_value(parse, value, texts):
    assert dict.fromkeys(texts, value) == {text: parse(text) for text in texts}


@pytest.mark.parametrize(
    ("parse", "cause", "texts"),
    [
        (time_ms, "decades ago", ["2026", "261227", "86400000"]),
        (time_ms, "no such day", ["20262712", "2026-02-30", "2026-12-27 25:00"]),
        (time_ms, "order the day and the month", ["01/02/2026", "27.12.2026 10:00"]),
        (time_ms, "a date with an hour or seconds", ["2026122710"]),
        (time_ms, "is negative", ["-2", "-3600"]),
        (time_ms, "invalid offset", ["2026-12-27T10:00+99"]),
        (time_ms, "not a valid time", ["", "2h", "yesterday"]),
        (berlin_ms, "clocks change", ["2026-10-25 02:30", "2026-03-29 02:30"]),
        (parse_duration_s, "minutes or months", ["6M"]),
        (parse_duration_s, "months differ", ["6 months"]),
        (parse_duration_s, "thousands or decimals", ["5,000", "5.000ms", "1.000 days"]),
        (parse_duration_s, "not a valid duration", ["", "nan", "1h30", "1:30"]),
        (partial(parse_duration, unit="s"), "whole number of seconds", ["1500ms"]),
        (hours, "write months as days", ["6m"]),
        (parse_size, "thousands or decimals; write 5000", ["5.000", "5,000", "5.000 MB"]),
        (parse_size, "write 10GB or 10GiB", ["10G"]),
        (parse_size, "whole number of bytes", ["1.5"]),
        (parse_size, "too small", ["0", "-1"]),
        (parse_count, "thousands or decimals; write 5000 or 5$", ["5.000", "5,000"]),
        (parse_count, "misplaced separator", ["5,00,0"]),
        (parse_count, "not a whole number", ["2.5", "", "five"]),
        (parse_count, "too long", ["1" * 5000]),
    ],
)
def test_an_ambiguous_or_invalid_value_gets_a_message_that_names_the_cause(parse, cause, texts):
    for text in texts:
        with pytest.raises(ValueError, match=cause):
            parse(text)


def test_a_round_size_is_shown_in_the_unit_in_which_it_was_typed():
    for text in ("10 MB", "9.5 MiB", "512 KiB", "1.5 GB", "7 B"):
        assert text == format_size(parse_size(text)) == format_size(parse_size(text), exact=True)
    assert "1.2 MiB" == format_size(1_234_567)


@given(st.integers(1, 10**13), st.integers(0, 30))
def test_a_formatted_value_is_read_back_exactly(number, shift):
    size = min(number << shift, 2**63 - 1)
    zone = timezone(timedelta(minutes=-210))

    assert size == parse_size(format_size(size, exact=True))
    assert number == parse_count(format_count(number))
    assert number == parse_duration(format_duration(number, "ms"), "ms")
    assert number == time_ms(format_time(number, zone=zone))


@given(st.text("0123456789.,_' -+:eTZdhmMsyB@") | st.from_regex(r"[0-9]{1,20}( ?[a-z])?( ago)?"))
def test_any_text_gives_a_value_or_a_value_error(text):
    for parse in (time_ms, parse_duration_s, hours, parse_size, parse_count):
        try:
            parse(text)
        except ValueError as error:
            message = str(error)
            assert message.startswith(("'", '"')), message
