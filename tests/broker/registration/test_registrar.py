"""Tests of broker registration with real name servers, including leader changes and restarts."""

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.broker.delay.lanes import timer_lane
from dledger_py.broker.registration import registrar
from dledger_py.broker.registration.topic_updates import TopicUpdates
from dledger_py.broker.state.timer_wheel import COMMON_LANE
from dledger_py.client.errors import ClientError
from dledger_py.client.transport.connection import open_connection
from dledger_py.cluster.ports import PortReservations
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.remoting.commands.access import RegisterUsers
from dledger_py.remoting.commands.json_bodies import parse
from dledger_py.remoting.commands.offsets import GetMinOffset
from dledger_py.remoting.commands.route_requests import GetRoute
from dledger_py.remoting.commands.routing import GetSetting, RegisterBroker, ReserveName
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import Frame, encode_frame, encode_response
from tests.broker.registration.creating_requests import CREATING
from tests.broker.running_brokers import brokers, dial, send
from tests.client.fake_servers import FakeServer, Peer, running
from tests.polling import PATIENCE_S


@asynccontextmanager
async def name_server(folder: Path, port: int) -> AsyncIterator[NameServer]:
    async with trio.open_nursery() as nursery:
        instance = NameServer(
            NamesrvConfig(listen=f"127.0.0.1:{port}", data_dir=folder / "namesrv")
        )
        await nursery.start(instance.run)
        yield instance
        nursery.cancel_scope.cancel()


async def route(port: int, topic: str, wanted) -> dict[str, str]:
    """Wait until a topic's brokers satisfy `wanted`, and return their addresses by id."""
    with trio.fail_after(PATIENCE_S):
        async with open_connection("127.0.0.1", port) as connection:
            while True:
                try:
                    answer = await connection.call(GetRoute(topic=topic))
                except ClientError:
                    continue
                (broker,) = parse(answer.body)["brokerDatas"]
                if wanted(broker["brokerAddrs"]):
                    return broker["brokerAddrs"]


async def test_the_leader_registers_as_id_0_and_followers_use_their_own_ids(tmp_path) -> None:
    ports = PortReservations()
    port = ports.reserve_any()
    async with (
        name_server(tmp_path, port),
        brokers(tmp_path, 3, namesrv=(f"127.0.0.1:{port}",)) as group,
    ):
        await group.start()
        leader = await group.wait_leader()
        ids = {str(int(node[1:]) + 1) for node in group.names if node != leader.node}
        first = await route(port, "TBW102", lambda addresses: set(addresses) == {"0"} | ids)
        async with dial(leader) as client:
            await send(client, "fresh")
        created = await route(port, "fresh", lambda addresses: "0" in addresses)
        await group.wait_all_applied()
        await group.stop(leader.node)
        second = await group.wait_leader()
        address = second.broker.context.config.advertised
        moved = await route(port, "TBW102", lambda addresses: addresses.get("0") == address)
        term = second.broker.context.ledger.view.term
    ports.close()

    assert leader.broker.context.config.advertised == first["0"] == created["0"]
    assert 2 == len(moved)
    assert term > 1


async def test_a_restarted_name_server_receives_a_full_registration(tmp_path) -> None:
    ports = PortReservations()
    port = ports.reserve_any()
    async with brokers(tmp_path, 1, namesrv=(f"127.0.0.1:{port}",)) as group:
        await group.start()  # No name server is running yet.
        member = await group.wait_leader()
        async with dial(member) as client:
            await client.call(CreateTopic(topic="t", read_queue_nums=1, write_queue_nums=1, perm=6))
        for _ in range(2):
            async with name_server(tmp_path, port):
                await member.broker.context.registrar.wait_registered()
                found = await route(port, "t", lambda addresses: "0" in addresses)
        registered = member.broker.context.registrar.statistics().name_servers
    ports.close()

    assert member.broker.context.config.advertised == found["0"]
    assert 1 == registered


@pytest.mark.parametrize("is_expired", [False, True])
async def test_a_member_knows_when_it_has_entered_the_routes(tmp_path, monkeypatch, is_expired):
    if is_expired:
        monkeypatch.setattr(registrar, "EXPIRY_PERIODS", 0)
    async with (
        running(fake := HeldNameServer()),
        brokers(tmp_path, 1, namesrv=(fake.address,)) as group,
    ):
        await group.start()
        own = (await group.wait_leader()).broker.context.registrar
        await own.wait_registered()
        assert own.routed_since_ms > 0
        own.routed_since_ms = 0
        own.changed()
        own.when_registered((registered := trio.Event()).set)
        await registered.wait()

        assert is_expired == (own.routed_since_ms > 0)


class HeldNameServer(FakeServer):
    """A name server that accepts registrations but withholds responses while `holds` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.holds = False
        self._held: list[tuple[Peer, Frame]] = []
        self.handlers[RegisterBroker.code] = self._register

    def _register(self, peer: Peer, frame: Frame) -> bytes | None:
        if self.holds:
            self._held.append((peer, frame))
            return None
        return encode_response(frame, 0)

    async def wait_asked(self, topic: str) -> None:
        """Wait for a registration that contains `topic`."""
        await self.wait_for(lambda: any(topic.encode() in frame.body for _, frame in self._held))

    async def answer(self) -> None:
        self.holds = False
        for peer, frame in self._held:
            await peer.send(encode_response(frame, 0))


@pytest.mark.parametrize("topic", CREATING)
async def test_topic_creation_completes_once_the_name_server_knows_the_topic(
    tmp_path, topic, monkeypatch
) -> None:
    monkeypatch.setattr(registrar, "PROPAGATION_TIMEOUT_S", PATIENCE_S)
    server = HeldNameServer()
    answered: list[str] = []
    async with running(server), brokers(tmp_path, 1, namesrv=(server.address,)) as group:
        await group.start()
        member = await group.wait_leader()
        # Raising the feature level extends the timer topic. That registration must not be held.
        context = member.broker.context
        await group.wait_until(lambda: timer_lane(context.state, topic) != COMMON_LANE)
        accepted = context.registrar._accepted_changes
        await group.wait_until(lambda: context.registrar._changes in accepted.values())
        async with dial(member) as client, trio.open_nursery() as nursery:

            async def ask() -> None:
                await client.call(*CREATING[topic], timeout_s=PATIENCE_S)
                answered.append(topic)

            server.holds = True
            nursery.start_soon(ask)
            await server.wait_asked(topic)
            # The other response cannot have been sent before this one.
            await client.call(GetMinOffset(topic="TBW102", queue_id=0))
            early = list(answered)
            await server.answer()

    assert ([], [topic]) == (early, answered)


async def test_users_and_name_reservations_are_not_sent_to_apaches_name_server(tmp_path) -> None:
    server = FakeServer()
    server.handlers |= dict.fromkeys(RequestCode, lambda _peer, _frame: None)  # As release 4 does.
    for request in (GetSetting, RegisterBroker):
        server.handlers[request.code] = lambda _peer, frame: encode_frame(
            Frame(code=0, flag=1, opaque=frame.opaque, language="JAVA")
        )
    ClusterKeys.create(tmp_path / "key")
    access = AccessSettings(mode="permissive", key_file=str(tmp_path / "key"))
    async with (
        running(server),
        brokers(tmp_path, 1, access=access, namesrv=(server.address,)) as group,
    ):
        await group.start()
        member = await group.wait_leader()
        accepted = member.broker.context.registrar._accepted_changes
        await group.wait_until(lambda: accepted or server.requests_of(RegisterUsers.code))

    assert [] == server.requests_of(RegisterUsers.code) == server.requests_of(ReserveName.code)


async def test_an_unresponsive_name_server_delays_only_one_response(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(registrar, "PROPAGATION_TIMEOUT_S", 0.01)
    server = HeldNameServer()
    async with running(server), brokers(tmp_path, 1, namesrv=(server.address,)) as group:
        await group.start()
        member = await group.wait_leader()
        await group.wait_until(lambda: member.broker.context.registrar.statistics().registered)
        server.holds = True
        async with dial(member) as client:
            await client.call(*CREATING["made"], timeout_s=PATIENCE_S)
            monkeypatch.setattr(registrar, "PROPAGATION_TIMEOUT_S", 10 * PATIENCE_S)
            await client.call(*CREATING["%RETRY%new"], timeout_s=PATIENCE_S)


async def test_a_follower_never_registers_as_the_leader(tmp_path) -> None:
    async with brokers(tmp_path, 1) as group:
        await group.start()
        member = await group.wait_leader()
        ours = member.broker.context.registrar
        leading, _body = ours._registration(TopicUpdates(ours.state.topics, 30))
        view = ours.broker.view()
        ours.broker.view = lambda: type(view)(role="leader", term=9, leader="n0", ready=False)
        not_ready, body = ours._registration(TopicUpdates(ours.state.topics, 30))
        table = parse(body)["topicConfigSerializeWrapper"]

    assert (0, 1) == (leading.broker_id, not_ready.broker_id)
    assert 9 == table["dataVersion"]["stateVersion"]


async def test_a_separately_founded_group_cannot_take_the_name_of_an_existing_one(tmp_path) -> None:
    """Both groups have one member and the same names. Only their data directories differ."""
    ports = PortReservations()
    port = ports.reserve_any()
    for name in ("ours", "stray"):
        (tmp_path / name).mkdir()
    async with (
        name_server(tmp_path, port),
        brokers(tmp_path / "ours", 1, namesrv=(f"127.0.0.1:{port}",)) as ours,
        brokers(tmp_path / "stray", 1, namesrv=(f"127.0.0.1:{port}",)) as stray,
    ):
        await ours.start()
        first = await ours.wait_leader()
        await first.broker.context.registrar.wait_registered()
        await stray.start()
        second = await stray.wait_leader()
        refused = second.broker.context.registrar._rejection_reasons
        await stray.wait_until(lambda: refused)
        taken = await route(port, "TBW102", lambda addresses: True)
        (reason,) = refused.values()
        await ours.stop(first.node)
        with trio.fail_after(PATIENCE_S):
            await second.broker.context.registrar.wait_registered()
        free = await route(port, "TBW102", lambda addresses: True)
    ports.close()

    assert {"0": first.broker.context.config.advertised} == taken
    assert first.broker.context.config.advertised in reason
    assert {"0": second.broker.context.config.advertised} == free


async def test_a_copy_of_a_broker_does_not_take_over_the_clients_of_the_original(tmp_path) -> None:
    ports = PortReservations()
    port = ports.reserve_any()
    (tmp_path / "ours").mkdir()
    async with brokers(tmp_path / "ours", 1) as ours:
        await ours.start()
        await ours.wait_leader()
    shutil.copytree(tmp_path / "ours", tmp_path / "copy")
    async with (
        name_server(tmp_path, port),
        brokers(tmp_path / "ours", 1, namesrv=(f"127.0.0.1:{port}",)) as ours,
        brokers(tmp_path / "copy", 1, namesrv=(f"127.0.0.1:{port}",)) as copy,
    ):
        await ours.start()
        first = await ours.wait_leader()
        await first.broker.context.registrar.wait_registered()
        await copy.start()
        refused = (await copy.wait_leader()).broker.context.registrar._rejection_reasons
        await copy.wait_until(lambda: refused)
        taken = await route(port, "TBW102", lambda addresses: True)
    ports.close()

    assert {"0": first.broker.context.config.advertised} == taken
    (reason,) = refused.values()
    assert "so one is a copy" in reason


async def test_all_members_of_a_group_register_the_same_data_directories(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start()
        leader = await group.wait_leader()
        known = {
            name: member.broker.context.ledger.members for name, member in group.members.items()
        }
        await group.wait_until(
            lambda: all(len(members.folders()) == 6 for members in known.values())
        )
        folders = {members.folders() for members in known.values()}

    directory_ids = tuple(sorted(members.own.directory_id for members in known.values()))
    assert {directory_ids} == {registered[: len(directory_ids)] for registered in folders}
    assert 1 == len(folders)
    assert leader.broker.context.ledger.members.folders() in folders
