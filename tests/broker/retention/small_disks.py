"""Runs a broker group on small disks, and follows the advice of `dledger health`."""

import os
import re
import shlex
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import structlog
import trio
from attrs import define
from click.testing import CliRunner

from dledger_py.admin import Admin
from dledger_py.broker.archive import garbage
from dledger_py.broker.environment import Environment
from dledger_py.broker.leadership import preferred_leader
from dledger_py.cli.main import cli
from dledger_py.client import ResponseError
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.storage.files import RealFiles, Usage
from tests.addresses import name_server_address
from tests.broker.retention.backlogs import check_only_on_request
from tests.broker.retention.sessions import Session
from tests.broker.running_brokers import BrokerGroup, brokers, dial, first_position, send
from tests.polling import wait_until

DISK_BYTES = 8_000_000
FLOOR_BYTES = 1_000_000
SEGMENT_BYTES = 250_000
BODY = bytes(50_000)
ROUNDS_MAX = 4
"""How often an operator may have to run `health`."""


@define(eq=False)
class SmallDisk(RealFiles):
    """A file system that holds one data directory, and `foreign_bytes` of another program."""

    folder: Path
    foreign_bytes: int = 0

    def usage(self, directory):
        used_bytes = self.foreign_bytes
        for parent, _folders, names in os.walk(self.folder):
            for name in names:
                with suppress(FileNotFoundError):
                    status = os.stat(f"{parent}/{name}")
                    used_bytes += min(status.st_size, 512 * status.st_blocks)
        return Usage(used_bytes)

    def free_bytes(self, directory):
        return max(0, DISK_BYTES - self.usage(directory).used_bytes)

    def fill_until(self, floor_share):
        self.foreign_bytes += self.free_bytes("") - int(floor_share * FLOOR_BYTES)


@define(eq=False)
class Site:
    """A name server, and a broker group in which `workers` reads `Jobs`."""

    group: BrokerGroup
    disks: dict[str, SmallDisk]
    admin: Admin

    @asynccontextmanager
    async def session(self):
        leader = await self.group.wait_leader()
        async with dial(leader) as client:
            yield Session(leader, client)

    def running(self):
        return [member for member in self.group.members.values() if not member.ended.is_set()]

    async def measure(self):
        """Do immediately what the members do every few seconds."""
        for member in self.running():
            member.broker.context.disk.check()
        for member in self.running():
            if member.leads:
                await member.broker.parts.settings_survey.current._query_members()
                member.broker.context.disk.check()
                member.broker.context.disk.holdings = (
                    await member.broker.parts.retention.current.holders.measure()
                )

    async def settle(self):
        """Let the group elect a leader if it can, and delete all that it may."""
        await self.measure()
        if not any(member.broker.context.disk.electable for member in self.running()):
            await wait_until(lambda: not any(member.leads for member in self.running()))
            return
        leader = await self.group.wait_leader()
        await wait_until(self._is_routed)
        await self.measure()
        for _ in range(2):  # The second check expires what the first one has archived in vain.
            await leader.broker.parts.retention.current.check()
        position = leader.broker.parts.retention.current._trimmed_position
        for context in (member.broker.context for member in self.running()):
            await wait_until(partial(_has_deleted, context, position))
        await self.measure()

    async def _is_routed(self):
        return not any(item.about == "route" for item in (await self.admin.health()).findings)

    async def fill(self, topic, **fields):
        """Send until the broker group refuses, and return the number of stored messages."""
        async with self.session() as session:
            for count in range(DISK_BYTES // len(BODY)):
                try:
                    await send(session.client, topic, BODY, **fields)
                except ResponseError as error:
                    if "disk is nearly full" not in error.remark:
                        raise
                    return count
        raise AssertionError("no send was refused")

    async def run(self, line):
        name, *words = [*shlex.split(line)[1:], "-n", self.admin.name_servers[0]]
        return await trio.to_thread.run_sync(partial(CliRunner().invoke, cli.commands[name], words))

    async def health(self):
        await self.settle()
        return await self.run("dledger health")

    async def follow_advice(self):
        """Run the commands that `health` prints until it is content, and return their names."""
        followed = []
        for _ in range(ROUNDS_MAX):
            lines = re.findall("`(dledger admin .*?)`", (report := await self.health()).output)
            if report.exit_code == 0 and not lines:
                return followed
            for line in lines:
                is_setting = "updateBrokerConfig" in line
                result = await self.run(line if is_setting else f"{line} --force")
                assert result.exit_code == 0, (line, result.output)
                followed.append(line.split()[6 if is_setting else 2])
                await self.settle()
        report = await self.health()
        assert report.exit_code == 0, (followed, report.output)
        return followed


def _has_deleted(context, position):
    return first_position(context.config.data_dir) >= position and not context.archive.dropped_s


@asynccontextmanager
async def open_site(folder, monkeypatch, size=1, **settings):
    check_only_on_request(monkeypatch)
    monkeypatch.setattr(garbage, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(garbage, "FILE_GRACE_S", 0)
    monkeypatch.setattr(preferred_leader, "INITIAL_PAUSE_S", 0)
    settings = {"disk_floor_bytes": FLOOR_BYTES} | settings
    with structlog.testing.capture_logs():  # Log lines would be mixed with a command's output.
        async with trio.open_nursery() as nursery:
            config = NamesrvConfig(listen=name_server_address(), data_dir=folder)
            ((host, port),) = await nursery.start(NameServer(config).run)
            admin = Admin(f"{host}:{port}", 30)
            async with brokers(folder, size, namesrv=admin.name_servers, **settings) as group:
                group.ledger_settings["segment_size_bytes"] = SEGMENT_BYTES
                disks = {node: SmallDisk(folder / node) for node in group.names}
                group.environments |= {node: Environment(files=disks[node]) for node in disks}
                await group.start()
                await group.wait_registered()
                site = Site(group, disks, admin)
                async with site.session() as session:
                    await session.put_topic("Jobs")
                    await session.commit("workers", "Jobs", 0)
                yield site
            nursery.cancel_scope.cancel()
