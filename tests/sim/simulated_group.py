"""Three members and a name server in simulated time, without faults."""

import inspect
import random
from functools import wraps

import pytest
import trio
from attrs import define, evolve

from chaos.sim.nodes import scheduling
from chaos.sim.nodes.event_log import EventLog
from chaos.sim.nodes.folder import DataDirectories
from chaos.sim.nodes.host import Machine, client_environment
from chaos.sim.nodes.members import CLIENT_PORT, Member, config_of, newest_leader, peer_address_of
from chaos.sim.nodes.members import address_of as ip_of
from chaos.sim.nodes.name_servers import NameServerNode
from chaos.sim.nodes.network import Network, NetworkConditions
from dledger_py.broker.settings.config import LedgerSettings
from dledger_py.client.transport.connection import open_connection
from dledger_py.namesrv.config import NamesrvConfig
from tests.broker.running_brokers import send
from tests.polling import wait_until

NAMES = ("n0", "n1", "n2")
NAME_SERVER_IP = "10.0.1.1"
NAME_SERVER = f"{NAME_SERVER_IP}:9876"
BUFFER_BYTES = 16 << 10


@define
class Group:
    network: Network
    members: dict[str, Member]

    async def wait_leader(self, but=None):
        others = {name: member for name, member in self.members.items() if member is not but}
        return await wait_until(lambda: newest_leader(others), interval_s=0.02)

    def followers(self):
        return [member for member in self.members.values() if not member.leads]

    def throttle(self, bytes_per_s):
        """Limit each connection between members, which has one buffer of data in transit."""
        delay_s = BUFFER_BYTES / bytes_per_s
        for source in NAMES:
            for destination in NAMES:
                self.network.slow_down((ip_of(source), ip_of(destination)), (delay_s, delay_s))

    def dial(self, member, ip="10.0.2.1"):
        process = Machine("client", ip, self.network, "1").boot()
        scheduling.TASKS.set(process.tasks)
        dial = client_environment(process).dial
        return open_connection(member.machine.address, CLIENT_PORT, dial=dial)


def simulated(test):
    """Run the test with a `group` whose leader has the topic `t`."""

    async def main(agenda, folder, event_log, arguments):
        conditions = NetworkConditions(buffer_bytes=BUFFER_BYTES, short_send=0)
        group = Group(Network(agenda, random.Random(1), conditions), {})
        settings = LedgerSettings(peers={name: peer_address_of(name) for name in NAMES})
        async with trio.open_nursery() as nursery:
            machine = Machine("namesrv", NAME_SERVER_IP, group.network, "1")
            name_server = NameServerNode(
                machine, NamesrvConfig(listen=NAME_SERVER, data_dir=folder / "namesrv"), pytest.fail
            )
            name_server.start()
            nursery.start_soon(name_server.run)
            for name in NAMES:
                machine = Machine(name, ip_of(name), group.network, "1")
                config = evolve(config_of(name, NAMES, folder, settings), namesrv=(NAME_SERVER,))
                group.members[name] = Member(machine, config, event_log, lambda member: None)
                nursery.start_soon(group.members[name].run_process)
            leader = await group.wait_leader()
            await wait_until(
                lambda: all(m.broker.context.server.addresses for m in group.members.values())
            )
            async with group.dial(leader) as connection:
                await send(connection, "t")
            await test(group, **arguments)
            for member in group.members.values():
                member.process.die()
            nursery.cancel_scope.cancel()

    @wraps(test)
    def run(tmp_path, **arguments):
        event_log = EventLog()
        with event_log.listening(), DataDirectories(tmp_path).watched():
            scheduling.run(main, tmp_path, event_log, arguments, seed="1")

    group, *others = inspect.signature(test).parameters.values()
    run.__signature__ = inspect.Signature([group.replace(name="tmp_path"), *others])
    return run
