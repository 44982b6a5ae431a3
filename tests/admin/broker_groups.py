"""Runs a name server and several broker groups in the test process, and commands against them."""

from contextlib import asynccontextmanager
from functools import partial

import structlog
import trio
from attrs import define, field
from click.testing import CliRunner

from dledger_py.admin import Admin
from dledger_py.cli.main import cli
from dledger_py.client import connect
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from tests.addresses import name_server_address
from tests.awkward.in_process import open_group
from tests.polling import wait_until


@define
class Groups:
    admin: Admin
    client: object = None
    addresses: dict = field(factory=dict)
    groups: dict = field(factory=dict)

    async def create(self, topic, *names, queues=4, **settings):
        for name in names:
            await self.admin.update_topic(
                topic,
                broker_address=self.addresses[name],
                read_queues=queues,
                write_queues=queues,
                **settings,
                force=True,
            )

    async def config(self, name, topic):
        return await self.admin.topic_config(self.addresses[name], topic)

    async def wait_listed(self, topic, queue_list):
        """Wait until the broker groups have told each other about a topic."""

        async def is_listed():
            return queue_list == (await self.admin.topic_route(topic)).queue_list

        await wait_until(is_listed, f"the queue list is {queue_list}")

    async def wait_adopted(self):
        """Wait until neither broker group will copy anything from the other."""
        leaders = [await group.wait_leader() for group in self.groups.values()]
        await wait_until(
            lambda: not any(leader.broker.parts.adopter.current.is_pending for leader in leaders)
        )

    async def stop(self, name):
        """Stop a broker group once the other one knows its topics."""
        reporter = (await self.groups[name].wait_leader()).broker.parts.peer_reporter.current
        await wait_until(lambda: all(map(reporter.has_reported_to, self.groups.keys() - {name})))
        for node in self.groups[name].names:
            await self.groups[name].stop(node)

        async def is_gone():
            return name not in (await self.admin.cluster_routes()).broker_addr_table

        await wait_until(is_gone, f"{name} is not registered")

    async def start(self, name):
        """Start a stopped broker group, and wait until the name server lists its leader."""
        for node in self.groups[name].names:
            await self.groups[name].start(node)

        async def has_leader():
            group = (await self.admin.cluster_routes()).broker_addr_table.get(name)
            return group and 0 in group.members

        await wait_until(has_leader, f"{name} has a leader")

    async def run(self, line, code=0, text=None):
        """Run `import`, `health` or an admin command. {name} stands for a group's address."""
        words = [*line.format(**self.addresses).split(), "-n", self.admin.name_servers[0]]
        name, *arguments = words if words[0] in ("import", "health") else ["admin", *words]
        result = await trio.to_thread.run_sync(
            partial(CliRunner().invoke, cli.commands[name], arguments, text)
        )
        assert code == result.exit_code, (result.output, result.exception)
        return result


@asynccontextmanager
async def open_groups(folder, **clusters):
    """Yield the broker groups `a` and `b`. A keyword puts one of them into another cluster."""

    async def run_group(name, task_status):
        (folder / name).mkdir()
        settings = {"cluster_name": clusters[name]} if name in clusters else {}
        async with open_group(
            folder / name, 1, broker_name=name, namesrv=site.admin.name_servers, **settings
        ) as group:
            site.groups[name], config = group, group.config("n0")
            site.addresses[name] = config.stable_address or config.members["n0"]
            task_status.started()
            await trio.sleep_forever()

    with structlog.testing.capture_logs():  # Log lines would be mixed with a command's output.
        async with trio.open_nursery() as nursery:
            config = NamesrvConfig(listen=name_server_address(), data_dir=folder)
            ((host, port),) = await nursery.start(NameServer(config).run)
            site = Groups(Admin(f"{host}:{port}", 30))
            for name in "ab":
                await nursery.start(run_group, name)
            async with connect(site.admin.name_servers, timeout_s=30) as site.client:
                yield site
            nursery.cancel_scope.cancel()
