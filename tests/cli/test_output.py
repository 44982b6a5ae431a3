"""Tests of how tables are displayed in a terminal, and of output that a signal interrupts."""

import os
import re
import signal
import subprocess
import sys

import pytest

from dledger_py.cli.terminal.output import print_table

WIDE = [
    "Name      Address         Role  Term",
    "broker-a  10.0.0.1:10911  down     7",
]
NARROW = [
    "Name      Address",
    "    Role  Term",
    "broker-a  10.0.0.1:10911",
    "    down     7",
]
NARROWEST = [
    *("Name", "    Address", "    Role", "    Term"),
    *("broker-a", "    10.0.0.1:10911", "    down", "       7"),
]


@pytest.mark.parametrize("width, shown", [(40, WIDE), (25, NARROW), (9, NARROWEST)])
def test_a_row_wider_than_the_terminal_wraps(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    width: int,
    shown: list[str],
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", str(width))
    print_table(["Name", "Address", "Role", ">Term"], [("broker-a", "10.0.0.1:10911", "down", 7)])
    plain = re.sub(r"\x1b\[[0-9;]*m", "", capsys.readouterr().out)

    assert shown == plain.splitlines()


PRINTS_MORE_THAN_A_PIPE_HOLDS = """
from dledger_py.cli.main import cli, main

cli.main = lambda *_, **__: print("x" * 2_000_000)
main([])
"""


def test_unbuffered_output_is_complete_after_the_command_was_suspended() -> None:
    command = [sys.executable, "-u", "-c", PRINTS_MORE_THAN_A_PIPE_HOLDS]
    with subprocess.Popen(command, stdout=subprocess.PIPE, bufsize=0) as process:
        first_byte = process.stdout.read(1)
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        process.send_signal(signal.SIGCONT)

        assert len(first_byte + process.stdout.read()) == 2_000_001
