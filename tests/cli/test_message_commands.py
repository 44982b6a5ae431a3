"""Tests of `dledger admin queryMsg…` and `queryTrace` against a fake broker."""

import json
from typing import Any

import click
import pytest

from dledger_py.cli.options.timestamps import TIMESTAMP
from tests.admin.fake_cluster import FakeCluster
from tests.cli.output import lines

UNIQUE_ID = "0A000009162E18B4AAC2000000000000"


def parsed(text: str) -> Any:
    return json.loads("\n".join(line for line in text.splitlines() if "[info" not in line))


def test_a_message_is_sent(dledger: Any, fake: FakeCluster) -> None:
    what = ("-t", "Orders", "-p", "h\u00e9llo", "-k", "k1 k2", "-c", "TagA", "-i", "3")
    ended = dledger("admin", "sendMessage", "-n", fake.name_server, *what)
    again = dledger("admin", "sendMessage", "--json", "-n", fake.name_server, *what)

    assert 0 == ended.code
    assert lines(ended.out)[1].startswith("broker-a 3 17 ")
    assert [("Orders", 3, "h\u00e9llo".encode())] * 2 == fake.broker.changes
    assert ("broker-a", 17) == (parsed(again.out)["brokerName"], parsed(again.out)["offset"])


@pytest.mark.parametrize(
    "what, code, message",
    [
        (("-t", "a.b", "-p", "x"), 2, "letters, digits"),
        (("-t", "Orders", "-p", "x", "-c", "a || b"), 2, "a tag cannot be empty or"),
        (("-t", "Orders", "-p", "caf\udce9"), 2, "body 'caf\\udce9' contains the lone surrogate"),
        (("-t", "Orders", "-p", "x", "-i", "99"), 1, "99"),
    ],
)
def test_an_invalid_message_is_rejected_with_the_reason(
    dledger: Any, fake: FakeCluster, what: tuple[str, ...], code: int, message: str
) -> None:
    ended = dledger("admin", "sendMessage", "-n", fake.name_server, *what)

    assert (code, "") == (ended.code, ended.out)
    assert message in ended.err
    assert [] == fake.broker.changes


def test_messages_are_found_by_key(dledger: Any, fake: FakeCluster) -> None:
    properties = {"TAGS": "TagA", "KEYS": "k1 k2", "UNIQ_KEY": UNIQUE_ID}
    fake.broker.put("Orders", "k1", b"hello\n", properties=properties)
    ended = dledger("admin", "queryMsgByKey", "-n", fake.name_server, "-t", "Orders", "-k", "k1")
    again = dledger(
        "admin", "queryMsgByKey", "--json", "-n", fake.name_server, "-t", "Orders", "-k", "k1"
    )

    assert 0 == ended.code
    assert "broker-a 0 5" in lines(ended.out)[1]
    assert f"TagA k1 k2 {UNIQUE_ID} hello\ufffd" in lines(ended.out)[1]
    assert properties == parsed(again.out)[0]["properties"]


@pytest.mark.parametrize("more", [(), ("--json",)])
def test_a_truncated_message_list_is_marked_as_truncated(
    dledger: Any, fake: FakeCluster, more: Any
) -> None:
    fake.broker.page_max = 2
    for number in range(1, 6):
        fake.broker.put("Orders", "k1", b"%d" % number, position=number)
    arguments = (
        "admin",
        "queryMsgByKey",
        "-n",
        fake.name_server,
        "-t",
        "Orders",
        "-k",
        "k1",
        *more,
    )
    unlimited = dledger(*arguments)
    limited = dledger(*arguments, "-c", "3")

    assert (0, "") == (unlimited.code, unlimited.err)
    assert 0 == limited.code
    assert "more than 3 messages match; use -c 30 to show more, or -e '2023-11-1" in limited.err


def test_a_long_body_is_not_truncated_in_json(dledger: Any, fake: FakeCluster) -> None:
    fake.broker.put("Orders", UNIQUE_ID, b"x" * 1001, properties={"UNIQ_KEY": UNIQUE_ID})
    arguments = ("admin", "queryMsgById", "-n", fake.name_server, "-t", "Orders", "-i", UNIQUE_ID)

    assert (
        "only 1000 of the body's 1001 characters are shown; use --json" in dledger(*arguments).err
    )
    assert "x" * 1001 == parsed(dledger(*arguments, "--json").out)[0]["body"]


def test_an_unknown_key_exits_with_1(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "queryMsgByKey", "-n", fake.name_server, "-t", "Orders", "-k", "k1")

    assert (1, "") == (ended.code, ended.out)
    assert "no message in topic Orders has key k1" in ended.err


@pytest.mark.parametrize("command", ["queryMsgById", "queryMsgByUniqueKey"])
def test_a_message_is_shown_with_the_groups_that_consumed_it(
    dledger: Any, fake: FakeCluster, command: str
) -> None:
    fake.broker.put("Orders", UNIQUE_ID, b"x", properties={"UNIQ_KEY": UNIQUE_ID, "colour": "red"})
    options = ("-n", fake.name_server, "-t", "Orders", "-i", UNIQUE_ID)
    ended = dledger("admin", command, *options)
    again = dledger("admin", command, "--json", *options)

    assert 0 == ended.code
    assert {f"Message Id {UNIQUE_ID}", "Property colour red"} < set(lines(ended.out))
    assert "billing CONSUMED offset 7 in its queue" in lines(ended.out)
    assert [{"group": "billing", "status": "CONSUMED", "detail": "offset 7 in its queue"}] == (
        parsed(again.out)[0]["tracks"]
    )


@pytest.mark.parametrize("command", ["queryTrace", "queryMsgTraceById"])
def test_a_trace_is_shown(dledger: Any, fake: FakeCluster, command: str) -> None:
    records = (
        f"Pub|1700000000000|R|pg|Orders|{UNIQUE_ID}|t|k|10.0.0.1:10911|5|3|0|o|true|10.0.0.9",
        f"SubBefore|1700000000005|R|cg|r1|{UNIQUE_ID}|1|null",
        f"SubAfter|r1|{UNIQUE_ID}|4|false|null|2|1700000000009|cg",
        f"SubBefore|1700000000006|R|other|r2|{UNIQUE_ID}|0|null",
        f"EndTransaction|1700000000004|R|pg|Orders|{UNIQUE_ID}|t|k|h:1|2|tx|COMMIT_MESSAGE|true",
        "nonsense",
    )
    body = "".join(record.replace("|", "\x01") + "\x02" for record in records).encode()
    fake.broker.put("RMQ_SYS_TRACE_TOPIC", UNIQUE_ID, body)
    ended = dledger("admin", command, "-n", fake.name_server, "-i", UNIQUE_ID)
    document = parsed(
        dledger("admin", command, "--json", "-n", fake.name_server, "-i", UNIQUE_ID).out
    )
    output = "\n".join(lines(ended.out))

    assert 0 == ended.code
    assert " pg 10.0.0.9 Orders 10.0.0.1:10911 3 ms normal success" in output
    assert "transaction ended by pg after a check-back: COMMIT_MESSAGE" in output
    assert " 2 4 ms failed (exception)" in output
    assert " 1 result unknown" in output
    assert "1 trace records could not be read" in output
    assert [("cg", False), ("other", False)] == [
        (consumed["group"], consumed["success"]) for consumed in document["consumed"]
    ]
    assert 1 == document["unreadable"]


def test_terminal_control_characters_in_messages_are_not_printed(
    dledger: Any, fake: FakeCluster
) -> None:
    escape = "\x1b[31m"
    record = f"Pub|1|R|p{escape}g|T|{UNIQUE_ID}|t|k|h|5|3|0|o|true".replace("|", "\x01") + "\x02"
    ended = f"EndTransaction|1|R|{escape}|T|{UNIQUE_ID}|t|k|h|2|tx|{escape}|true"
    body = (record + ended.replace("|", "\x01") + "\x02").encode()
    fake.broker.put("RMQ_SYS_TRACE_TOPIC", UNIQUE_ID, body)
    fake.broker.put("Orders", "k1", escape.encode(), properties={"TAGS": escape, "UNIQ_KEY": "U1"})
    options = ("-n", fake.name_server)
    output = dledger("admin", "queryTrace", *options, "-i", UNIQUE_ID).out
    output += dledger("admin", "queryMsgByKey", *options, "-t", "Orders", "-k", "k1").out

    assert "\ufffd[31m" in output
    assert "\x1b" not in output


def test_a_message_without_traces_exits_with_1(dledger: Any, fake: FakeCluster) -> None:
    ended = dledger("admin", "queryTrace", "-n", fake.name_server, "-i", UNIQUE_ID)

    assert 1 == ended.code
    assert "has message tracing enabled" in ended.err


@pytest.mark.parametrize(
    "text", ["2026-01-31 13:45:00", "2026-01-31#13:45:00:000", "2026-01-31 13:45:00,000"]
)
def test_timestamps_are_parsed_in_the_local_time_zone(text: str, monkeypatch: Any) -> None:
    import time

    monkeypatch.setenv("TZ", "UTC-1")  # One hour east of Greenwich.
    time.tzset()
    try:
        assert 1_769_863_500_000 == TIMESTAMP.convert(text, None, None)
    finally:
        monkeypatch.undo()
        time.tzset()


def test_timestamps_in_milliseconds_and_other_formats() -> None:
    assert [17, -1] == [TIMESTAMP.convert(text, None, None) for text in ("17", "-1")]
    assert TIMESTAMP.convert("now", None, None) > 1_700_000_000_000
    for text in ("soon", "", "9" * 30, "2026-13-01"):
        with pytest.raises(click.BadParameter, match=r"valid time|too large"):
            TIMESTAMP.convert(text, None, None)
