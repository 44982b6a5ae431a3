"""Members that are connected by slow links, in simulated time."""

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
from dledger_py.client.transport.retry import ATTEMPT_TIMEOUT_S
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.remoting.commands.clients import ConsumerIds, GetConsumerIds, Heartbeat
from dledger_py.remoting.commands.heartbeats import ConsumerData, HeartbeatData, encode_heartbeat
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.inbound import PEER_TIMEOUT_S
from dledger_py.storage.chunk_format import UNIT, ChunkBuilder, Run
from tests.broker.running_brokers import send
from tests.polling import wait_until

NAMES = ("n0", "n1", "n2")
NAME_SERVER_IP = "10.0.1.1"
NAME_SERVER = f"{NAME_SERVER_IP}:9876"
BUFFER_BYTES = 16 << 10
LARGE_BODY = random.Random(0).randbytes(4_000_000)
MBIT_PER_S = 125_000

pytestmark = pytest.mark.slow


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


@pytest.mark.parametrize("mbit_per_s", [8, 1])
@simulated
async def test_a_large_entry_is_sent_once_and_causes_no_election(group, mbit_per_s):
    leader = await group.wait_leader()
    view, bytes_before = leader.ledger.view, group.network.bytes
    group.throttle(mbit_per_s * MBIT_PER_S)

    async with group.dial(leader) as connection:
        await send(connection, "t", LARGE_BODY)

    assert view == leader.ledger.view
    assert group.network.bytes - bytes_before < 3.1 * len(LARGE_BODY)


@pytest.mark.parametrize("role", ["leader", "follower"])
@simulated
async def test_an_attempt_does_not_time_out_while_its_message_crosses_the_links(group, role):
    member = await group.wait_leader() if role == "leader" else group.followers()[0]
    request = SendMessage(producer_group="pg", topic="t", queue_id=0, default_topic="TBW102")
    group.throttle(8 * MBIT_PER_S)

    async with group.dial(member) as connection:
        reply = await connection.call(request, LARGE_BODY, timeout_s=ATTEMPT_TIMEOUT_S)

    assert 1 == reply.header.queue_offset


@simulated
async def test_a_leader_that_fails_during_a_large_entry_is_replaced_promptly(group):
    leader = await group.wait_leader()
    group.throttle(8 * MBIT_PER_S)
    async with group.dial(leader) as connection, trio.open_nursery() as nursery:
        bytes_before = group.network.bytes
        nursery.start_soon(send, connection, "t", LARGE_BODY)
        await wait_until(lambda: group.network.bytes > bytes_before + 2 * len(LARGE_BODY))
        nursery.cancel_scope.cancel()
    failed_at = trio.current_time()

    leader.process.lose_power()
    await group.wait_leader(but=leader)

    assert trio.current_time() - failed_at < 1.5


@pytest.mark.parametrize(("size_bytes", "mbit_per_s"), [(3_000_000, 1), (300_000, 0.16)])
@simulated
async def test_the_leader_waits_for_members_that_copy_a_chunk_slowly(group, size_bytes, mbit_per_s):
    archive = (await group.wait_leader()).broker.context.archive
    builder = ChunkBuilder("t")
    content = LARGE_BODY[:size_bytes]
    builder.add(
        Run(
            queue_id=0,
            first_offset=0,
            units=UNIT.pack(0, size_bytes),
            records=content,
            stored_ms=[1],
        )
    )
    group.throttle(mbit_per_s * MBIT_PER_S)

    async with archive.writing:
        await archive.store(builder.finish(archive.next_id()), local=True)

    assert any(member.broker.context.archive.held for member in group.followers())


@simulated
async def test_a_consumer_whose_machine_has_vanished_soon_leaves_its_group(group):
    leader = await group.wait_leader()

    async def join(connection, client_id):
        data = HeartbeatData(client_id=client_id, consumer_data_set=(ConsumerData(group_name="g"),))
        await connection.call(Heartbeat(), encode_heartbeat(data))

    async def consumers(connection):
        reply = await connection.call(GetConsumerIds(consumer_group="g"))
        return list(decode_body(ConsumerIds, reply.body).consumer_id_list)

    async with group.dial(leader, "10.0.2.2") as vanished, group.dial(leader) as other:
        await join(vanished, "vanished")
        group.network.partition("10.0.2.2", leader.machine.address)
        await join(other, "other")  # The simulated network has no keepalive, so cause some data.
        assert 2 == len(await consumers(other))
        await trio.sleep(PEER_TIMEOUT_S + 1)

        assert ["other"] == await consumers(other)


@simulated
async def test_a_forgotten_connection_to_a_name_server_is_replaced_within_seconds(group):
    registrar = (await group.wait_leader()).broker.context.registrar
    await wait_until(registrar.broker_groups)
    await trio.sleep(5)  # The next registration is now far away.
    for sock in group.network._connected:
        sock.lost = NAME_SERVER_IP in (sock.machine, sock.peer_address[0])

    assert not await registrar.broker_groups()
    await wait_until(registrar.broker_groups, timeout_s=5, interval_s=0.1)
