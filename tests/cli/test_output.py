"""Tests of how tables are displayed in a terminal."""

import re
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
