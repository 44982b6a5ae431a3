"""Runs the `dledger log` commands."""

from functools import partial
from pathlib import Path

import trio
from click.testing import CliRunner

from dledger_py.cli.main import cli


async def dledger(*arguments: str | Path) -> str:
    """Run `dledger log …`, check that it succeeds, and return its output."""
    words = ["log", *map(str, arguments)]
    result = await trio.to_thread.run_sync(partial(CliRunner().invoke, cli, words))
    assert 0 == result.exit_code, (result.output, result.exception)
    return result.stdout
