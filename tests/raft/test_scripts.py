"""Runs the golden scripts.

A script consists of blocks separated by blank lines. Each block has commands above a `---` line and
their expected output below it.
"""

from pathlib import Path
from typing import Any

import pytest

SCRIPTS = Path(__file__).parent / "scripts"


@pytest.mark.parametrize("name", sorted(path.stem for path in SCRIPTS.glob("*.txt")))
def test_golden_script_produces_the_recorded_output(
    name: str, harness: Any, request: pytest.FixtureRequest
) -> None:
    path = SCRIPTS / f"{name}.txt"
    written = path.read_text()
    actual = "\n".join(played(harness, block) for block in written.strip().split("\n\n"))
    if request.config.getoption("--rewrite-scripts") and actual != written:
        path.write_text(actual)
        pytest.fail(f"{name}.txt was rewritten: look at the difference, then run again")

    assert actual == written


def played(harness: Any, block: str) -> str:
    """Run one block, and return it with its actual output."""
    commands = block.split("\n---")[0].splitlines()
    harness.lines.clear()
    for command in commands:
        if command and not command.startswith("#"):
            harness.play(command)
    return "\n".join([*commands, "---", *harness.lines, ""])
