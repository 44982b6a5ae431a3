"""Tests of the text form of sizes and retention rules, and of the comparison of rules."""

import pytest

from dledger_py.admin.definitions.definitions import may_keep_less
from dledger_py.admin.definitions.units import (
    format_retention,
    parse_retention,
    plain_attribute_changes,
)
from dledger_py.remoting.commands.retention_rules import RetentionRule


@pytest.mark.parametrize(
    ("text", "rule", "shown"),
    [
        ("7d", RetentionRule(age_hours=168), "7d"),
        ("1.5 days", RetentionRule(age_hours=36), "36h"),
        ("20gib 2w", RetentionRule(age_hours=336, size_bytes=20 << 30), "14d, 20GiB"),
        ("1.5 GB", RetentionRule(size_bytes=1_500_000_000), "1.5GB"),
        ("1,5GiB", RetentionRule(size_bytes=3 << 29), "1.5GiB"),
        ("90m", RetentionRule(age_hours=2), "2h"),
        ("1h 30m", RetentionRule(age_hours=2), "2h"),
        ("1H30M", RetentionRule(age_hours=2), "2h"),
        ("1y", RetentionRule(age_hours=8760), "365d"),
        ("1d12h,10 GB", RetentionRule(age_hours=36, size_bytes=10**10), "36h, 10GB"),
        ("30D", RetentionRule(age_hours=720), "30d"),
        ("1 week 2 days", RetentionRule(age_hours=216), "9d"),
        ("1025B", RetentionRule(size_bytes=1025), "1025B"),
        ("consumed,1h", RetentionRule(age_hours=1, until_consumed=True), "until consumed, 1h"),
        (" Forever", RetentionRule(forever=True), "forever"),
        ("default", None, "default"),
    ],
)
def test_a_rule_is_parsed_and_shown_exactly(text, rule, shown):
    assert rule == parse_retention(text) == parse_retention(shown)
    assert shown == format_retention(rule)


@pytest.mark.parametrize(
    "text",
    [
        *("", "7", "30m", "0d", "-1d", "0.5h", "0GiB", "1d 2d", "5.000MB", "forever, 7d"),
        *("until consumed", "99999999999TiB", "6 months", "100M", "10G"),
    ],
)
def test_an_ambiguous_or_invalid_rule_is_rejected(text):
    with pytest.raises(ValueError, match="is not a valid"):
        parse_retention(text)


@pytest.mark.parametrize("text", ["500M", "7d, 20M", "7d,500m", "12H, 500M"])
def test_megabytes_without_their_b_are_not_taken_for_minutes(text):
    with pytest.raises(ValueError, match=r"can mean megabytes.*write (500|20)MB"):
        parse_retention(text)


def test_attribute_changes_lose_their_units():
    typed = "+reserve.time=30 days,+reserve.bytes=1,5 GB,-reserve.mode,+message.type=FIFO"

    assert plain_attribute_changes(typed) == (
        "+reserve.time=720,+reserve.bytes=1500000000,-reserve.mode,+message.type=FIFO"
    )


@pytest.mark.parametrize(
    ("old", "new", "is_shorter"),
    [
        ("7d", "1d", True),
        ("7d", "30d, 1GiB", True),
        ("7d", "until consumed, 30d", True),
        ("7d", "default", True),
        ("default", "7d", True),
        ("forever", "1TiB", True),
        ("until consumed, 7d, 1GiB", "8d", False),
        ("default", "forever", False),
        ("7d", "7d", False),
    ],
)
def test_a_rule_that_may_keep_less_is_recognised(old, new, is_shorter):
    assert is_shorter == may_keep_less(parse_retention(old), parse_retention(new))
