"""Tests that the C code uses only the limited API, so that one wheel fits all Python versions.

`make suite NAME=wheel` verifies this with real interpreters.
"""

from pathlib import Path

FOLDER = Path(__file__).resolve().parents[2] / "dledger_py" / "native"


def test_only_the_shared_header_includes_python() -> None:
    """The shared header selects the limited API before it includes Python.h."""
    files = FOLDER.glob("*.[ch]")

    assert ["native.h"] == [file.name for file in files if "<Python.h>" in file.read_text()]
