"""The fixtures for the tests of sites and of the `dledger site` commands."""

import json

import pytest
import structlog
import trio

from dledger_py.cli.main import main
from dledger_py.runtime import freezes
from tests.polling import PATIENCE_S


@pytest.fixture
def file(tmp_path):
    return tmp_path / "lost.jsonl"


@pytest.fixture
def run(capsys):
    """Return a function that runs `dledger site`, and returns its JSON and its standard error."""

    def call(arguments):
        with pytest.raises(SystemExit) as end:
            main(arguments)
        return end.value.code or 0

    async def run(sites, *arguments, code=0):
        address = sites if isinstance(sites, str) else sites.addresses["west"]
        line = ("site", *map(str, arguments), "--json", "-n", address)
        capsys.readouterr()
        actual = await trio.to_thread.run_sync(call, line)
        out, err = capsys.readouterr()
        assert actual == code, err
        return json.loads(out or "null"), err

    with structlog.testing.capture_logs() as logs:  # They would be mixed with a command's output.
        yield run
    for line in logs:
        print(line)  # pytest shows these lines only if the test has failed.


@pytest.fixture(autouse=True)
def _no_freezes(monkeypatch):
    """Keep a stall of this process from making its members refuse a step of a promotion."""
    monkeypatch.setattr(freezes, "FREEZE_S", PATIENCE_S)
