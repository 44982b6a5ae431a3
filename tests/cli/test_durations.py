"""Tests of the options that accept a duration."""

from datetime import timedelta

import click
import pytest
import trio

from dledger_py.cli import send as send_command
from dledger_py.cli.main import cli
from dledger_py.cli.terminal.exits import USAGE

OPTIONS = [
    "send --delay",
    "health --wait",
    "cluster kill-leader --wait",
    "log backup --patience",
    "admin raftStatus --wait",
    "admin addMember --wait",
    "admin replaceMember --wait",
]


def parse(command_line: str, value: str) -> float:
    *names, flag = command_line.split()
    command = cli
    for name in names:
        command = command.commands[name]
    (option,) = (param for param in command.params if flag in param.opts)
    return option.type.convert(value, option, None)


@pytest.mark.parametrize("option", OPTIONS)
def test_every_time_span_option_accepts_units_and_plain_seconds(option: str) -> None:
    assert (300, 7) == (parse(option, "5m"), parse(option, "7"))


@pytest.mark.parametrize(
    "text, seconds",
    [
        ("500ms", 0.5),
        ("30s", 30),
        ("2h", 7200),
        ("1d", 86_400),
        ("1h30m", 5400),
        ("1m500ms", 60.5),
        ("1.5h", 5400),
        ("0", 0),
        ("0.25", 0.25),
        ("1e3", 1000),
        ("30D", 30 * 86_400),
        ("30 days", 30 * 86_400),
        ("1w", 7 * 86_400),
    ],
)
def test_a_duration_is_converted_to_seconds(text: str, seconds: float) -> None:
    assert seconds == parse("send --delay", text)


@pytest.mark.parametrize("text", ["", "m", "5x", "1h30", "nan", "5m!"])
def test_an_invalid_duration_is_a_usage_error_with_examples(dledger, text: str) -> None:
    result = dledger("send", "Orders", "hello", "--delay", text)

    assert USAGE == result.code
    assert f"{text!r} is not a valid duration" in result.err
    assert "1h30m" in result.err


@pytest.mark.parametrize(
    "option, text, message",
    [
        ("send --delay", "-1", "'-1' is too short; the minimum is 0 seconds"),
        ("send --delay", "-5m", "'-5m' is too short; the minimum is 0 seconds"),
        ("send --delay", "inf", "'inf' is too long; the maximum is 36500 days"),
        ("admin raftStatus --wait", "500ms", "'500ms' is too short; the minimum is 1 second"),
        ("admin raftStatus --wait", "8d", "'8d' is too long; the maximum is 7 days"),
    ],
)
def test_a_duration_out_of_range_is_rejected(option: str, text: str, message: str) -> None:
    with pytest.raises(click.BadParameter) as raised:
        parse(option, text)

    assert message == raised.value.message


def test_send_passes_the_delay_to_the_client(dledger, monkeypatch) -> None:
    delays = []

    class Client:
        async def send(self, topic, body, *, delay, **_):
            delays.append(delay)
            return 1

    monkeypatch.setattr(send_command, "run_client", lambda send: trio.run(send, Client()))

    result = dledger("send", "Orders", "hello", "--delay", "90m")
    assert 0 == result.code
    assert "delivery is delayed by 1h30m, until about 20" in result.err
    assert [timedelta(minutes=90)] == delays


def test_the_help_shows_no_range_for_a_number_without_limits(dledger):
    text = dledger("admin", "updateSubGroup", "--help").out
    assert ("x>=0" in text, "None" in text) == (True, False)
