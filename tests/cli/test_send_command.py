"""Tests of how `dledger send` reads standard input and reports its result."""

import json
import subprocess
import sys
from unittest.mock import AsyncMock

import pytest

from dledger_py.cli.main import cli
from dledger_py.cli.terminal.exits import FAILED, INTERRUPTED
from dledger_py.client import Client, SendRefused

ENDS_WHILE_IT_WAITS = """
import trio
from dledger_py.cli.send import input_lines

async def main():
    lines = input_lines()
    print(*await anext(lines))
    with trio.move_on_after(0.1):
        await anext(lines)

trio.run(main)
"""


def test_the_command_can_exit_without_waiting_for_the_next_input_line() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", ENDS_WHILE_IT_WAITS],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as process:
        assert process.stdin
        assert process.stdout
        assert process.stderr
        process.stdin.write(b"one\r\n\nthr")
        process.stdin.flush()
        output = process.stdout.read(), process.stderr.read()
        code = process.wait(20)

    assert (0, (b"b'one\\r' b''\n", b"")) == (code, output)


def test_ctrl_c_in_a_task_group_prints_no_traceback(dledger, monkeypatch) -> None:
    def interrupted(*_: object, **__: object) -> None:
        raise BaseExceptionGroup("of a nursery", [KeyboardInterrupt()])

    monkeypatch.setattr(cli, "main", interrupted)

    ended = dledger("send", "Orders", "--lines")

    assert (INTERRUPTED, "") == (ended.code, ended.err)


def test_a_duplicate_is_reported_as_one(rocketmq, dledger) -> None:
    send = (
        "send",
        "Orders",
        "x",
        "--idempotency-key",
        "k",
        "--delay",
        "1h",
        "-n",
        rocketmq.address,
    )

    first, second = dledger(*send, "--json"), dledger(*send)

    assert json.loads(first.out)["duplicate"] is False
    assert second.out.startswith("already stored in")
    assert "delayed" not in second.err


@pytest.fixture
def send_lines(rocketmq, dledger, monkeypatch, tmp_path):
    """Return a function that sends lines in order, and returns the result and what is stored."""

    def send_lines(lines):
        (path := tmp_path / "input").write_text("\n".join(lines) + "\n")
        with path.open() as file:
            monkeypatch.setattr(sys, "stdin", file)
            result = dledger("send", "Logs", "--lines", "--group", "a", "-n", rocketmq.address)
        return result, dledger("consume", "Logs", "--stored", "-n", rocketmq.address).out.split()

    return send_lines


def test_ordered_lines_are_sent_in_batches(send_lines, monkeypatch) -> None:
    monkeypatch.setattr(Client, "send", AsyncMock(side_effect=AssertionError))
    lines = [str(number) for number in range(600)]

    result, stored = send_lines(lines)

    assert ("sent 600 messages\n", lines) == (result.out, stored)


def test_ordered_lines_are_sent_up_to_a_bad_one(send_lines) -> None:
    result, stored = send_lines(["1", "2", "x" * (5 << 20), "4", "5"])

    assert (FAILED, ["1", "2"]) == (result.code, stored)
    assert "2 lines were sent before this error" in result.err


def test_an_interrupted_command_says_how_many_lines_it_has_sent(send_lines, monkeypatch) -> None:
    monkeypatch.setattr(Client, "send_batch", AsyncMock(side_effect=[None, KeyboardInterrupt]))
    monkeypatch.setattr("dledger_py.cli.send.BATCH_LINES_MAX", 2)

    result, _ = send_lines(["1", "2", "3", "4"])

    assert INTERRUPTED == result.code
    assert "at least 2 lines were sent" in result.err


def test_the_lines_of_a_refused_batch_are_sent_singly(send_lines, monkeypatch) -> None:
    refusal = SendRefused("Logs", "1", "no batches", retryable=False)
    monkeypatch.setattr(Client, "send_batch", AsyncMock(side_effect=refusal))

    assert ["1", "2", "3"] == send_lines(["1", "2", "3"])[1]
