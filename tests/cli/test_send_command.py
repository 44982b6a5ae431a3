"""Tests of how `dledger send` reads standard input and reports its result."""

import json
import subprocess
import sys

from dledger_py.cli.main import cli
from dledger_py.cli.terminal.exits import INTERRUPTED

ENDS_WHILE_IT_WAITS = """
import trio
from dledger_py.cli.send import input_lines

async def main():
    lines = input_lines()
    print(await anext(lines), await anext(lines))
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
