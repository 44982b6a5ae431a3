"""Tests that a missing tool is reported with its package, and that no server outlives its block."""

import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import trio
from attrs import frozen

from bench.errors import PeerMissing
from bench.peers.kafka import Kafka
from bench.peers.nats import Nats
from bench.peers.peer import Peer, RunningCluster
from bench.peers.rabbitmq import RabbitMQ
from bench.peers.rocketmq import RocketMQ
from bench.peers.rocketmq_master import RocketMQMaster
from bench.peers.rounds import Plan, Rounds
from dledger_py.runtime import system
from toolchain.children import ChildFailed, open_children, run_tool

CACHE = Path("cache")


@pytest.mark.parametrize(
    "peer, expected",
    [
        (Nats(sync="default", cache=CACHE), "go is not installed: install Go"),
        (RocketMQ(cache=CACHE), "java is not installed: apt install default-jre-headless"),
        (RocketMQMaster(flush="sync", cache=CACHE), "java is not installed: apt install default-j"),
        (Kafka(sync="default", cache=CACHE), "java is not installed: apt install default-jre"),
        (RabbitMQ(), "rabbitmq-server is not installed: apt install rabbitmq-server"),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
async def test_a_missing_tool_is_reported_with_its_package(
    peer: Peer, expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("bench.peers.rabbitmq.DEBIAN_SCRIPTS", tmp_path)

    with pytest.raises(PeerMissing) as caught:
        await peer.prepare()

    assert str(caught.value).startswith(expected)


@frozen(kw_only=True)
class Absent:
    """A system that is not installed or fails to start."""

    name: str
    missing: bool
    durability: str = "nothing"
    dialect: str = "remoting"
    baseline_name: str = "ours-sync"
    batches: bool = False
    uses_default_settings: bool = True
    topics_max: int = 1

    async def prepare(self) -> None:
        if self.missing:
            raise PeerMissing("abacus is not installed: buy one")

    @asynccontextmanager
    async def running(self, scratch: Path) -> AsyncIterator[RunningCluster]:
        if self.name:
            raise ChildFailed("it fell over")
        yield


async def test_a_system_that_cannot_be_measured_gets_a_row_with_the_reason(tmp_path: Path) -> None:
    rows: list[dict[str, Any]] = []
    plan = Plan(
        rounds=2,
        peers=[Absent(name="a", missing=True), Absent(name="b", missing=False)],
        workloads=[],
        scale=1,
        seconds=1,
        generator=tmp_path,
        scratch=tmp_path,
    )

    await Rounds(plan=plan, write=rows.append).run()

    assert [
        ("a", "abacus is not installed: buy one", None, None),
        ("b", None, "it fell over", 1),
        ("b", None, "it fell over", 2),
    ] == [(row["peer"], row.get("skipped"), row.get("failed"), row.get("round")) for row in rows]
    assert [] == os.listdir(tmp_path)


async def test_servers_are_killed_when_the_block_exits(tmp_path: Path) -> None:
    pids: list[int] = []

    async def fail() -> None:
        async with open_children() as children:
            children.start("sleeper", ["sleep", "1000"], folder=tmp_path)
            pids.append(children.pid("sleeper"))
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await fail()
    with pytest.raises(ProcessLookupError):
        os.kill(pids[0], 0)


async def test_paused_servers_continue_even_if_the_block_fails(tmp_path: Path) -> None:
    async with open_children() as children:
        children.start("sleeper", ["sleep", "1000"], folder=tmp_path)
        pid = children.pid("sleeper")
        with suppress(ZeroDivisionError), children.paused():
            await trio.to_thread.run_sync(os.waitid, os.P_PID, pid, os.WSTOPPED)
            raise ZeroDivisionError

        assert await trio.to_thread.run_sync(os.waitid, os.P_PID, pid, os.WCONTINUED | os.WNOHANG)


async def test_a_server_that_exits_is_reported_with_the_end_of_its_log(tmp_path: Path) -> None:
    async with open_children() as children:
        children.start("brief", ["sh", "-c", "echo no room; exit 3"], folder=tmp_path)
        pidfd = system.open_pidfd(children.pid("brief"))
        with trio.fail_after(30):
            await trio.lowlevel.wait_readable(pidfd)
        os.close(pidfd)

        with pytest.raises(ChildFailed, match="exit code 3") as caught:
            children.check()

    assert "no room" in str(caught.value)


async def test_a_tool_that_fails_is_reported_with_its_output() -> None:
    with pytest.raises(ChildFailed, match="exit code 4") as caught:
        await run_tool(["sh", "-c", "echo why; exit 4"], timeout_s=10)

    assert "\nwhy\n" in str(caught.value)


async def test_a_tool_does_not_die_with_the_thread_that_started_it() -> None:
    asks = "from ctypes import *; n = c_int(); CDLL(None).prctl(2, byref(n)); print(n)"

    assert await run_tool([sys.executable, "-c", asks], timeout_s=10) == "c_int(0)\n"
