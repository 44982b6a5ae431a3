"""Tests of starting, monitoring and stopping a server process, and of its errors."""

import signal
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest
import trio

from dledger_py.child_processes import describe_exit
from dledger_py.cluster.errors import NotRunning, ServerFailed
from dledger_py.cluster.ports import PortReservations
from dledger_py.cluster.processes import ProcessId
from dledger_py.cluster.servers import ServerProcess

Make = Callable[..., ServerProcess]


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Make]:
    reservations = PortReservations()

    def make(behave: str = "") -> ServerProcess:
        port = reservations.reserve_any()
        (tmp_path / "s.toml").write_text(f'listen = "127.0.0.1:{port}"\n')
        options = ["--set", f"behave={behave}"] if behave else []
        return ServerProcess(
            name="s",
            module="standin_server",
            arguments=["--config", str(tmp_path / "s.toml"), *options],
            log_path=tmp_path / "logs" / "s.log",
        )

    yield make
    reservations.close()


@pytest.fixture
async def nursery() -> AsyncIterator[trio.Nursery]:
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            yield nursery


async def test_a_server_accepts_connections_when_started_and_exits_when_stopped(
    make: Make, nursery: trio.Nursery
) -> None:
    server = make()
    exits: list[bool] = []
    server.on_exit = lambda _, expected: exits.append(expected)

    await server.start(nursery, timeout_s=30)
    process = server.process
    await server.stop(grace_s=30)

    assert process is not None
    assert not process.alive
    assert not server.running
    assert (server.exit_code, exits) == (0, [True])
    assert "stand-in behaves well" in server.tail()


async def test_a_server_can_be_restarted(make: Make, nursery: trio.Nursery) -> None:
    server = make()

    for _ in range(2):
        await server.start(nursery, timeout_s=30)
        await server.kill()
        assert server.exit_code == -signal.SIGKILL


async def test_a_server_that_exits_immediately_shows_the_tail_of_its_log(
    make: Make, nursery: trio.Nursery
) -> None:
    server = make("crash")

    with pytest.raises(ServerFailed) as caught:
        await server.start(nursery, timeout_s=30)

    assert "s terminated with exit code 1" in str(caught.value)
    assert "the disk is full" in str(caught.value)
    assert not server.running


async def test_a_server_that_never_becomes_ready_is_killed(
    make: Make, nursery: trio.Nursery
) -> None:
    server = make("silent")

    with pytest.raises(ServerFailed, match=r"did not become ready within 0\.5 s"):
        await server.start(nursery, timeout_s=0.5)

    assert not server.running


async def test_a_server_that_ignores_sigterm_is_killed(make: Make, nursery: trio.Nursery) -> None:
    server = make("deaf")
    await server.start(nursery, timeout_s=30)

    await server.stop(grace_s=0.1)

    assert server.exit_code == -signal.SIGKILL


async def test_a_paused_server_can_be_stopped_cleanly(make: Make, nursery: trio.Nursery) -> None:
    server = make()
    await server.start(nursery, timeout_s=30)
    server.pause()

    await server.stop(grace_s=30)

    assert (server.exit_code, server.paused) == (0, False)


async def test_an_unexpected_exit_calls_on_exit(make: Make, nursery: trio.Nursery) -> None:
    server = make()
    ended = trio.Event()
    expectations: list[bool] = []

    def on_exit(_: ServerProcess, expected: bool) -> None:
        expectations.append(expected)
        ended.set()

    server.on_exit = on_exit
    await server.start(nursery, timeout_s=30)
    process = ProcessId.of(server.pid)
    assert process is not None

    process.signal(signal.SIGKILL)
    await ended.wait()

    assert expectations == [False]
    with pytest.raises(NotRunning):
        await server.kill()


@pytest.mark.parametrize(
    "code, words", [(0, "exit code 0"), (-9, "signal SIGKILL"), (None, "an unknown exit code")]
)
def test_exit_codes_are_described_in_words(code: int | None, words: str) -> None:
    assert describe_exit(code) == words


async def test_files_in_the_current_directory_do_not_shadow_the_server_modules(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("namesrv", "broker", "trio", "attrs"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit(9)\n")
    monkeypatch.chdir(tmp_path)
    server = ServerProcess(
        name="s",
        module="dledger_py.namesrv",
        arguments=["--set", "listen=127.0.0.1:0", "--set", f"data_dir={tmp_path / 'data'}"],
        log_path=tmp_path / "s.log",
    )

    await server.start(nursery, timeout_s=60)
    await server.stop(grace_s=60)

    assert server.exit_code == 0
