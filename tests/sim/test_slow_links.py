"""Members that are connected by slow links, in simulated time."""

import random

import pytest
import trio

from dledger_py.archive.chunk_format import UNIT, ChunkBuilder, Run
from dledger_py.client.transport.retry import ATTEMPT_TIMEOUT_S
from dledger_py.remoting.commands.clients import ConsumerIds, GetConsumerIds
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    Heartbeat,
    HeartbeatData,
    encode_heartbeat,
)
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.inbound import PEER_TIMEOUT_S
from tests.broker.running_brokers import send
from tests.polling import wait_until
from tests.sim.simulated_group import NAME_SERVER_IP, simulated

LARGE_BODY = random.Random(0).randbytes(4_000_000)
MBIT_PER_S = 125_000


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
