"""Tests of how tables and JSON are displayed, and of output that is interrupted or fails."""

import json
import os
import re
import signal
import subprocess
import sys

import pytest

from dledger_py.cli.terminal.output import print_json, print_table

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


def test_json_escapes_what_tables_replace_and_decodes_to_the_same_text(capsys):
    unsafe = "\x1b\x7f\x85\x9b\xa0\u200b\u2028\u202e\u2066\udc80\U000e0001\n"
    document = {f"key{unsafe}": [f"é中{unsafe}🙂\\"]}

    print_json(document)

    printed = capsys.readouterr().out
    assert document == json.loads(printed)
    assert printed.replace("\n", "").isprintable()
    assert '"é中\\u001b\\u007f' in printed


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


PRINTS = """
from dledger_py.cli.main import cli, main

cli.main = lambda *_, **__: print("x" * {size}, flush={flush})
main([])
"""


@pytest.mark.parametrize("size, flush", [(10, False), (10, True), (2_000_000, False)])
def test_output_to_a_full_disk_fails_with_one_line(monkeypatch, size, flush):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    command = [sys.executable, "-c", PRINTS.format(size=size, flush=flush)]
    with open("/dev/full", "wb") as full:
        ended = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, check=False)

    assert "dledger: cannot write the output: No space left on device\n" == ended.stderr
    assert 1 == ended.returncode
