"""Fixtures that run `dledger` in this process, against a fake cluster in a thread."""

import shlex
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import structlog
import trio
from attrs import frozen

from dledger_py.cli.main import main
from dledger_py.cli.options.connection import VARIABLES
from tests.admin.fake_cluster import FakeCluster, fake_cluster


@frozen
class CommandResult:
    """The exit code and output of a command."""

    code: int
    out: str
    err: str


Dledger = Callable[..., CommandResult]


@pytest.fixture
def dledger(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Dledger:
    """Return a function that runs a command, as in `dledger("admin", "clusterList", …)`.

    The command has no terminal and no saved settings.
    """
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr(sys, "argv", sys.argv)  # Starting a server replaces `sys.argv`.
    assert not sys.stdout.isatty()

    def run(*arguments: str) -> CommandResult:
        with pytest.raises(SystemExit) as end:
            main(arguments)
        code = end.value.code
        out, err = capsys.readouterr()
        return CommandResult(code if isinstance(code, int) else 0, out, err)

    return run


@pytest.fixture
def run(dledger, cluster, capsys, _no_log_lines):
    """Return a function that runs a command line on the module's `cluster`, and checks its code."""
    capsys.readouterr()  # Discard what the cluster logged before it was silenced.

    def run(line, code=0):
        result = dledger(*shlex.split(line), "-n", cluster.address)
        assert code == result.code, result.err
        return result

    return run


@pytest.fixture
def _no_log_lines() -> Iterator[None]:
    """Silence the servers, whose log lines would otherwise be mixed with the command's output."""
    with structlog.testing.capture_logs():
        yield


@pytest.fixture
def fake(tmp_path: Path, _no_log_lines: None) -> Iterator[FakeCluster]:
    """Run a fake cluster in another thread, because each command runs its own event loop."""
    started = threading.Event()
    holder: list[tuple[FakeCluster, trio.lowlevel.TrioToken, trio.CancelScope]] = []

    async def serve() -> None:
        with trio.CancelScope() as scope:
            async with fake_cluster(tmp_path) as cluster:
                holder.append((cluster, trio.lowlevel.current_trio_token(), scope))
                started.set()
                await trio.sleep_forever()

    thread = threading.Thread(target=trio.run, args=(serve,), daemon=True)
    thread.start()
    assert started.wait(20)
    cluster, token, scope = holder[0]
    yield cluster
    token.run_sync_soon(scope.cancel)
    thread.join(20)
