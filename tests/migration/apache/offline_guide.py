"""Follows docs/guide/migration/offline.md, by running its commands with its configuration file."""

import os
import re
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import trio
from attrs import frozen

from dledger_py.cluster.leaders import addresses_by_group
from dledger_py.cluster.ports import PortReservations
from dledger_py.cluster.security import SecurityFiles
from tests.migration.apache.application import WAIT_TIMEOUT_S, eventually
from tests.migration.apache.servers import HOST
from tests.migration.apache.stores import BROKER_NAME
from toolchain.children import open_children

GUIDE = Path(__file__).parents[3] / "docs/guide/migration/offline.md"
MEMBERS = ("n0", "n1", "n2")
DLEDGER = (sys.executable, "-m", "dledger_py.cli")

Outcome = subprocess.CompletedProcess[str]


@frozen
class Operator:
    """Runs commands in one working directory."""

    folder: Path
    namesrv: str
    """The address of the new name server."""

    async def follow(self, command: str, *options: object, check: bool = True) -> Outcome:
        """Run a command of the guide, without the stores of members that do not exist."""
        words = _from_guide(command)
        kept = [word for word in words if word[:4] != "old/" or (self.folder / word).exists()]
        return await self.dledger(*kept, *options, check=check)

    async def dledger(self, *arguments: object, check: bool = True) -> Outcome:
        command = [*DLEDGER, *map(str, arguments)]
        with trio.fail_after(WAIT_TIMEOUT_S):
            done = await trio.run_process(
                command,
                cwd=self.folder,
                env={**os.environ, "NAMESRV_ADDR": self.namesrv},
                capture_stdout=True,
                capture_stderr=True,
                check=False,
            )
        stdout, stderr = done.stdout.decode(), done.stderr.decode()
        print("$ dledger", *arguments, f"\n{stdout}{stderr}")
        assert done.returncode == 0 or not check, stdout + stderr
        return Outcome(command, done.returncode, stdout, stderr)

    async def copy_stores(self, stores: list[Path]) -> list[Path]:
        """Copy the stores and the master's configuration file, and return the copies."""
        await trio.Path(self.folder, "old").mkdir()
        copies = [self.folder / "old" / member for member in MEMBERS[: len(stores)]]
        for store, copy in zip(stores, copies, strict=True):
            await trio.run_process(["cp", "--archive", "--sparse=always", store, copy])
        await trio.run_process(["cp", stores[0].with_name("broker.conf"), self.folder])
        return copies

    @asynccontextmanager
    async def open_group(self, *, access_mode: str) -> AsyncIterator[str]:
        """Run a name server and the imported members, and yield the leader's address."""
        start = " ".join(
            _from_guide("dledger broker -c broker.toml --set node=n0 --set data_dir=new/n0")
        )
        # The servers share one machine, so they cannot all use the default ports.
        shared = _set("metrics.enabled=false", "access.key_file=cluster.key")
        shared += _set(f"access.mode={access_mode}")
        broker_options = _set("grpc.enabled=false", "transaction_check_interval_ms=3000")
        async with open_children() as children:
            command = [*DLEDGER, "namesrv", *shared, *_set(f"listen={self.namesrv}")]
            children.start("namesrv", command, folder=self.folder)
            for member in MEMBERS:
                command = [*DLEDGER, *start.replace("n0", member).split(), *shared, *broker_options]
                children.start(member, command, folder=self.folder)
            security = SecurityFiles(key_file=str(self.folder / "cluster.key"))

            async def find_leader() -> str | None:
                children.check()
                members = (await addresses_by_group(self.namesrv, security)).get(BROKER_NAME, {})
                return members.get(0) if len(members) == len(MEMBERS) else None

            yield await eventually(find_leader, "a leader")


def _from_guide(command: str) -> list[str]:
    assert f"$ {command}\n" in GUIDE.read_text(), f"the guide does not have the command {command}"
    return command.split()[1:]


def _set(*settings: str) -> list[str]:
    return [word for setting in settings for word in ("--set", setting)]


@asynccontextmanager
async def open_operator(folder: Path) -> AsyncIterator[Operator]:
    """Write the guide's `broker.toml` with local addresses, whose ports stay reserved."""
    with closing(PortReservations()) as ports:
        (example,) = re.findall(r"```toml\n(.*?)```", await trio.Path(GUIDE).read_text(), re.DOTALL)
        namesrv = f"{HOST}:{ports.reserve_any()}"
        text = example.replace("broker-a", BROKER_NAME).replace("10.0.0.1:9876", namesrv)
        text = re.sub(r"10\.0\.0\.\d:10911", lambda _: f"{HOST}:{_reserve_member(ports)}", text)
        assert set(re.findall(r"\d+\.\d+\.\d+\.\d+", text)) == {HOST}, text
        await trio.Path(folder).mkdir()
        await trio.Path(folder, "broker.toml").write_text(text)
        yield Operator(folder, namesrv)


def _reserve_member(ports: PortReservations) -> int:
    """Reserve a client port, and the next port for the member's peers."""
    while True:
        port = ports.reserve_any_with_vip()
        if ports.reserve_if_free([port + 1]):
            return port
