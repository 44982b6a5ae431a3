"""Tests of real brokers with a stable address. Each test acts as the load balancer."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

import pytest
import trio
from attrs import evolve

from dledger_py.broker import client_listener
from dledger_py.broker.clients import sharing
from dledger_py.broker.consume.lost_pulls import PLACEHOLDER_CONSUMER_ID
from dledger_py.broker.message_states.positions import pull_offsets
from dledger_py.broker.produce import deduplication_loader
from dledger_py.broker.settings.config import BrokerConfig, GroupSettings
from dledger_py.client.errors import ResponseError
from dledger_py.client.transport.connection import Connection
from dledger_py.monitoring.endpoint import Endpoint
from dledger_py.remoting.commands.clients import ConsumerIds, GetConsumerIds
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    Heartbeat,
    HeartbeatData,
    ProducerData,
    UnregisterClient,
    encode_heartbeat,
    tag_subscription,
)
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.offsets import QueryConsumerOffset, UpdateConsumerOffset
from dledger_py.remoting.commands.operations import PrepareToLead, TransferLeadership
from dledger_py.remoting.commands.pull import MAY_SUSPEND, PullMessage
from dledger_py.remoting.commands.relays import GetConsumerRunningInfo
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.shared_clients import CallSharedClient
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import RequestCode, ResponseCode
from dledger_py.remoting.wire.frame import Frame, Framer, encode_request, encode_response
from dledger_py.remoting.wire.message import parse_offset_message_id
from dledger_py.remoting.wire.schema import Request, encode
from tests.broker.running_brokers import Member, brokers, dial, send
from tests.broker.settings.stable_groups import STABLE, stable_group
from tests.client.fake_servers import FakeServer, running
from tests.polling import PATIENCE_S

MEMBERS = {"n0": "10.0.0.1:10911", "n1": "10.0.0.2:10911", "n2": "10.0.0.3:10911"}
CONSUMER_IDS = GetConsumerIds(consumer_group="shop")
QUEUE = {"consumer_group": "shop", "topic": "orders", "queue_id": 0}
PULL = PullMessage(**QUEUE, queue_offset=0, max_msg_nums=1, sys_flag=0)
HELD_PULL = PullMessage(
    **QUEUE, queue_offset=1, max_msg_nums=1, sys_flag=MAY_SUSPEND, suspend_timeout_millis=20_000
)


@pytest.fixture(autouse=True)
def short_steps(monkeypatch) -> None:
    monkeypatch.setattr(client_listener, "DRAIN_STEP_S", 0.01)


def heartbeat_of(client_id: str) -> bytes:
    subscription = tag_subscription("orders", "*")
    consumer = ConsumerData(group_name="shop", subscription_data_set=(subscription,))
    return encode_heartbeat(
        HeartbeatData(
            client_id=client_id,
            consumer_data_set=(consumer,),
            producer_data_set=(ProducerData(group_name="pg"),),
        )
    )


def listed(member: Member) -> list[str]:
    group = member.broker.context.client_table.consumer_group("shop")
    return sorted(group.clients) if group else []


class RawClient:
    """A client that can claim any client language and sees every frame the broker sends."""

    def __init__(self, stream: trio.SocketStream, language: str, version: int = 317) -> None:
        self.stream, self.language, self.version = stream, language, version
        self._framer, self._frames = Framer(), []

    async def send(self, request: Request, body: bytes = b"") -> None:
        frame = encode_request(request.code, 1, encode(request), body)
        header = frame[8 : len(frame) - len(body)].replace(b"PYTHON", self.language.encode())
        header = header.replace(b'"version":479', b'"version":%d' % self.version)
        lengths = (4 + len(header) + len(body)).to_bytes(4) + len(header).to_bytes(4)
        await self.stream.send_all(lengths + header + body)

    async def receive(self) -> Frame:
        while not self._frames:
            received = await self.stream.receive_some()
            assert received, "the connection was closed without a reset"
            self._frames += self._framer.feed(received)
        return self._frames.pop(0)

    async def call(self, request: Request, body: bytes = b"") -> Frame:
        await self.send(request, body)
        while not (frame := await self.receive()).is_response:
            pass
        return frame


@asynccontextmanager
async def raw_client(member: Member, language: str, version: int = 317) -> AsyncIterator[RawClient]:
    async with await trio.open_tcp_stream(*member.address) as stream:
        yield RawClient(stream, language, version)


# --- the setting ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("address", "reason"),
    [
        ("mq.example", "host:port"),
        ("0.0.0.0:10901", "clients cannot connect"),
        ("mq.example:0", "clients cannot connect"),
        ("http://mq.example:10901", "stable_address"),
        (MEMBERS["n1"], "is the address of a member"),
    ],
)
def test_an_unusable_stable_address_is_rejected(address, reason) -> None:
    with pytest.raises(ValueError, match=reason):
        BrokerConfig(members=MEMBERS, stable_address=address)


def test_each_of_several_groups_needs_its_own_stable_address() -> None:
    def groups(*stable_addresses: str) -> tuple[GroupSettings, ...]:
        return tuple(
            GroupSettings(
                broker_name=f"broker-{number}",
                members={"n0": f"10.0.0.1:{10911 + 100 * number}"},
                stable_address=address,
            )
            for number, address in enumerate(stable_addresses)
        )

    config = BrokerConfig(groups=groups("mq:1", "mq:2"))

    assert ["mq:1", "mq:2"] == [group.routed_address for group in config.by_group()]
    with pytest.raises(ValueError, match="give each group its own port"):
        BrokerConfig(groups=groups("mq:1", "MQ:1"))
    with pytest.raises(ValueError, match="set it in each group"):
        BrokerConfig(groups=groups("", ""), stable_address="mq:1")


# --- probes --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("/leader/broker-a", 200),
        ("/leader/%E4%BA%8C", 503),
        ("/leader", 503),
        ("/leader/broker-c", 404),
    ],
)
async def test_the_leader_probe_checks_one_named_group_or_all_groups(path, status) -> None:
    endpoint = Endpoint(groups={"broker-a": lambda: True, "二": lambda: False})

    assert status == (await endpoint.respond(path))[0]
    assert 503 == (await Endpoint().respond(path))[0]


async def test_a_stopping_leader_fails_its_probes_and_serves_while_it_drains(tmp_path) -> None:
    async with stable_group(tmp_path, drain_ms=400) as group:
        leader = await group.wait_leader()
        monitors = {node: member.broker.monitor for node, member in group.members.items()}
        assert [leader.node] == [node for node in monitors if monitors[node].serves_as_leader()]

        async with dial(leader) as producer:
            leader.scope.cancel()
            await group.wait_until(lambda: leader.broker.context.stopping)
            probes = monitors[leader.node].serves_as_leader(), monitors[leader.node].why_not_ready()
            stored = await send(producer, "orders")

    assert (False, [f"{leader.node} of broker-a is starting or stopping"]) == probes
    assert ("192.0.2.1", 10901) == parse_offset_message_id(stored.header.msg_id)[:2]


async def test_a_member_stays_ready_while_all_name_servers_are_down(tmp_path) -> None:
    name_server = FakeServer()
    name_server.handlers[RequestCode.REGISTER_BROKER] = lambda _, frame: encode_response(frame, 0)
    async with brokers(tmp_path, 1, stable_address=STABLE, drain_ms=0) as group:
        async with running(name_server):
            await group.start(namesrv=(name_server.address,))
            broker = (await group.wait_leader()).broker
            await group.wait_until(lambda: not broker.monitor.why_not_ready())
        await group.wait_until(lambda: not broker.context.registrar.statistics().known_by)

        assert [] == broker.monitor.why_not_ready()


# --- shared clients ------------------------------------------------------------------------------


async def test_consumers_on_different_members_see_each_other_join_and_leave(tmp_path) -> None:
    notified = trio.Event()

    def on_request(connection: Connection, frame: Frame) -> None:
        if frame.code == RequestCode.NOTIFY_CONSUMER_IDS_CHANGED:
            notified.set()

    async with stable_group(tmp_path) as group:
        first, second, third = members = group.members.values()
        async with dial(first, on_request=on_request) as staying, dial(third) as puller:
            await staying.call(Heartbeat(), heartbeat_of("c1"))
            async with dial(second) as leaves:
                await leaves.call(Heartbeat(), heartbeat_of("c2"))
                await group.wait_until(lambda: all(listed(m) == ["c1", "c2"] for m in members))
                await staying.call(CONSUMER_IDS)  # This waits for all earlier notifications.
                notified = trio.Event()
            await notified.wait()
            ids = decode_body(ConsumerIds, (await staying.call(CONSUMER_IDS)).body)
            pulled = await puller.call(PULL)

    assert ("c1",) == ids.consumer_id_list
    assert pulled.body


async def test_consumers_outlive_their_member_until_they_unregister_elsewhere(tmp_path) -> None:
    async with stable_group(tmp_path) as group:
        leader = await group.wait_leader()
        gone, restarted = await group.wait_followers()
        async with dial(gone) as consumer:
            await consumer.call(Heartbeat(), heartbeat_of("c1"))
            await group.wait_until(lambda: listed(leader))
            await group.stop(gone.node)
        await group.stop(restarted.node)
        await group.start(restarted.node)
        restarted = group.members[restarted.node]
        await group.wait_until(lambda: listed(restarted) == ["c1"])

        async with dial(restarted) as consumer:
            pulled = await consumer.call(PULL)
            await consumer.call(UnregisterClient(client_id="c1", consumer_group="shop"))
        await group.wait_until(lambda: not listed(leader) and not listed(restarted))

    assert pulled.body


async def test_the_leader_reaches_the_clients_of_a_follower(tmp_path) -> None:
    checks: list[Frame] = []

    def on_request(connection: Connection, frame: Frame) -> None:
        if frame.code == RequestCode.CHECK_TRANSACTION_STATE:
            checks.append(frame)
        elif frame.code == RequestCode.GET_CONSUMER_RUNNING_INFO:
            connection.respond_nowait(frame, 0, {}, b"running")

    half = {props.UNIQ_KEY: "id-1", props.PRODUCER_GROUP: "pg", "TRAN_MSG": "true"}
    async with stable_group(tmp_path, transaction_timeout_ms=1) as group:
        leader, (follower, _) = await group.wait_leader(), await group.wait_followers()
        async with dial(follower, on_request=on_request) as client, dial(leader) as tool:
            await client.call(Heartbeat(), heartbeat_of("c1"))
            await group.wait_until(lambda: leader.broker.context.client_table.producers("pg"))
            await send(client, "orders", properties=props.encode(half), sys_flag=4)
            await group.wait_until(lambda: checks)
            info = await tool.call(GetConsumerRunningInfo(consumer_group="shop", client_id="c1"))
            with pytest.raises(ResponseError, match=r"cannot send request code .* to a client"):
                await tool.call(CallSharedClient(connection="", client_code=10, client_fields="{}"))

    assert "id-1" == checks[0].fields["transactionId"]
    assert b"running" == info.body


async def test_the_leader_knows_whether_a_followers_producer_ignores_checks(tmp_path) -> None:
    async with stable_group(tmp_path) as group:
        leader, (follower, _) = await group.wait_leader(), await group.wait_followers()
        table = leader.broker.context.client_table
        async with dial(follower) as client:
            for ignores_checks in (True, False):
                producer = ProducerData(group_name="pg", ignores_checks=ignores_checks)
                data = HeartbeatData(client_id="c1", producer_data_set=(producer,))
                await client.call(Heartbeat(), encode_heartbeat(data))
                await group.wait_until(
                    lambda expected=ignores_checks: (
                        [expected] == [known.ignores_checks for known in table.producers("pg")]
                    )
                )


async def test_a_consumer_pulls_again_after_a_load_balancer_cut_its_connection(tmp_path) -> None:
    async with stable_group(tmp_path, 1) as group:
        member = await group.wait_leader()
        async with dial(member) as consumer:
            await consumer.call(Heartbeat(), heartbeat_of("c1"))
        await group.wait_until(lambda: not listed(member))
        async with dial(member) as consumer:
            assert (await consumer.call(PULL)).body


# --- lost pulls ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("language", "has_queried", "restarts"),
    [("GO", False, True), ("CPP", False, False), ("GO", True, False), ("JAVA", False, False)],
)
async def test_a_consumer_that_may_have_lost_pulls_is_made_to_rebalance(
    tmp_path, language, has_queried, restarts
) -> None:
    async with stable_group(tmp_path, 1) as group:
        member = await group.wait_leader()
        async with dial(member) as other, raw_client(member, language) as client:
            await other.call(Heartbeat(), heartbeat_of("c1"))
            if has_queried:
                await client.call(QueryConsumerOffset(**QUEUE))
            await client.call(UpdateConsumerOffset(**QUEUE, commit_offset=1))
            lists = [decode_body(ConsumerIds, (await client.call(CONSUMER_IDS)).body)]
            while restarts and lists[-1].consumer_id_list != (PLACEHOLDER_CONSUMER_ID,):
                await client.receive()  # On a slow machine, a later attempt is needed.
                lists.append(decode_body(ConsumerIds, (await client.call(CONSUMER_IDS)).body))
            other_ids = decode_body(ConsumerIds, (await other.call(CONSUMER_IDS)).body)
            await client.call(QueryConsumerOffset(**QUEUE))
            while lists[-1].consumer_id_list != ("c1",):
                lists.append(decode_body(ConsumerIds, (await client.call(CONSUMER_IDS)).body))

    assert restarts == (len(lists) > 1)
    assert ("c1",) == other_ids.consumer_id_list


async def test_a_go_consumer_is_not_notified_after_a_planned_shutdown(tmp_path) -> None:
    async with stable_group(tmp_path) as group:
        leader, (follower, _) = await group.wait_leader(), await group.wait_followers()
        table = leader.broker.context.client_table
        async with dial(follower) as before:
            await before.call(Heartbeat(), heartbeat_of("c1"))
            await group.wait_until(lambda: table.producer("c1"))
            await group.stop(follower.node)
        await group.wait_until(lambda: table.producer("c1").connection.closed)
        async with raw_client(leader, "GO") as client:
            await client.send(UpdateConsumerOffset(**QUEUE, commit_offset=1))
            first = await client.receive()

    assert first.is_response  # A notification would have arrived before the commit was durable.


# --- planned shutdowns ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("language", "version", "code"),
    [
        ("JAVA", 477, ResponseCode.GO_AWAY),
        ("JAVA", 475, ResponseCode.SERVICE_NOT_AVAILABLE),
        ("GO", 479, ResponseCode.SERVICE_NOT_AVAILABLE),
    ],
)
async def test_a_stopping_member_rejects_the_next_pull_and_resets_the_connection(
    tmp_path, monkeypatch, language, version, code
) -> None:
    monkeypatch.setattr(client_listener, "DRAIN_STEP_S", PATIENCE_S)
    async with stable_group(tmp_path, 1) as group:
        member = await group.wait_leader()
        async with raw_client(member, language, version) as client:
            await client.call(Heartbeat(), heartbeat_of("c1"))
            await client.send(HELD_PULL)
            await client.call(CONSUMER_IDS)  # This ensures that the pull is being held.
            member.scope.cancel()
            ended = await client.receive()
            refused = await client.call(HELD_PULL)

            member.broker.context.server.closes_after_responses = True
            last = await client.call(HELD_PULL)
            with pytest.raises(trio.BrokenResourceError):
                await client.receive()

    assert (ResponseCode.PULL_NOT_FOUND, code, code) == (ended.code, refused.code, last.code)


async def test_a_balancer_that_disconnects_a_stopping_member_does_not_stall_go(tmp_path) -> None:
    async with stable_group(tmp_path, drain_ms=500) as group:
        leader, (follower, _) = await group.wait_leader(), await group.wait_followers()
        table = leader.broker.context.client_table
        await group.wait_until(lambda: "orders" in follower.broker.context.state.topics)
        async with raw_client(follower, "GO") as client:
            await client.call(Heartbeat(), heartbeat_of("c1"))
            await client.send(HELD_PULL)
            await client.call(CONSUMER_IDS)  # This ensures that the pull is being held.
            await group.wait_until(lambda: table.producer("c1"))
            follower.scope.cancel()
            pulls = [await client.receive(), await client.call(HELD_PULL), await client.call(PULL)]
        await group.wait_until(lambda: table.producer("c1").connection.closed)
        async with dial(leader) as other, raw_client(leader, "GO") as client:
            consumers = decode_body(ConsumerIds, (await other.call(CONSUMER_IDS)).body)
            await client.send(UpdateConsumerOffset(**QUEUE, commit_offset=1))
            first = await client.receive()

    codes = [ResponseCode.PULL_NOT_FOUND, ResponseCode.SERVICE_NOT_AVAILABLE, ResponseCode.SUCCESS]
    assert codes == [pull.code for pull in pulls]
    assert ("c1",) == consumers.consumer_id_list
    assert RequestCode.NOTIFY_CONSUMER_IDS_CHANGED == first.code  # This restarts any lost pull.


async def test_a_member_isolated_from_its_group_disconnects_its_clients(
    tmp_path, monkeypatch
) -> None:
    drains = []

    class NextSecond:
        def __contains__(self, isolated_s):
            return bool(isolated_s and drains and drains.pop())

    monkeypatch.setattr(client_listener, "ISOLATION_DRAIN_TIMES_S", NextSecond())
    async with brokers(tmp_path, 3, stable_address=STABLE, drain_ms=0, join_wait_ms=0) as group:
        group.ledger_settings["election_timeout_ms"] = 200
        await group.start("n0")
        async with raw_client(group.members["n0"], "GO") as client:
            drains.append(True)
            with pytest.raises(trio.BrokenResourceError):
                await client.receive()
        async with raw_client(group.members["n0"], "GO") as client:
            assert ResponseCode.SUCCESS == (await client.call(Heartbeat(), heartbeat_of("c1"))).code


@pytest.mark.parametrize("connected_to", ["leader", "successor", "third"])
@pytest.mark.usefixtures("patient_handovers")
async def test_pipelined_sends_succeed_in_order_during_a_handover(tmp_path, connected_to) -> None:
    request = SendMessage(producer_group="pg", topic="orders", queue_id=0)
    responses: list[Frame] = []
    numbers = count(1)

    async def send_next(client: RawClient) -> None:
        await client.stream.send_all(encode_request(10, next(numbers), encode(request), b"x"))

    async def keep_sending(client: RawClient) -> None:
        for _ in range(8):
            await send_next(client)
        in_flight = 8
        while in_flight:
            responses.append(await client.receive())
            if handed_over.is_set():
                in_flight -= 1
            else:
                await send_next(client)

    handed_over = trio.Event()
    async with stable_group(tmp_path) as group:
        leader, (successor, third) = await group.wait_leader(), await group.wait_followers()
        member = {"leader": leader, "successor": successor, "third": third}[connected_to]
        async with (
            raw_client(member, "GO") as client,
            dial(leader) as tool,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(keep_sending, client)
            await group.wait_until(lambda: responses)
            await tool.call(TransferLeadership(transferee_id=successor.node))
            await group.wait_until(lambda: successor.leads)
            handed_over.set()

    assert {ResponseCode.SUCCESS} == {response.code for response in responses}
    assert [r.opaque for r in responses] == [int(r.fields["queueOffset"]) for r in responses]


async def test_a_successor_loads_its_deduplication_cache_before_it_leads(tmp_path) -> None:
    ids = {body: props.encode({props.UNIQ_KEY: body.decode()}) for body in (b"before", b"between")}
    roles_when_loaded = []
    async with stable_group(tmp_path) as group:
        leader, (successor, _) = await group.wait_leader(), await group.wait_followers()
        context = successor.broker.context
        loader, on_loaded = context.deduplication_loader, context.deduplication_loader.on_loaded
        loader.on_loaded = lambda: (roles_when_loaded.append(context.view().role), on_loaded())
        async with dial(leader) as client, dial(successor) as direct:
            before = await send(client, "orders", b"before", properties=ids[b"before"])
            await direct.call(PrepareToLead(), timeout_s=PATIENCE_S)
            between = await send(client, "orders", b"between", properties=ids[b"between"])
            await client.call(TransferLeadership(transferee_id=successor.node))
            repeated = [await send(direct, "orders", body, properties=ids[body]) for body in ids]

    assert ["follower"] == roles_when_loaded
    assert [before.header, between.header] == [reply.header for reply in repeated]


async def test_a_prepared_member_drops_its_cache_if_no_handover_follows(tmp_path, monkeypatch):
    monkeypatch.setattr(deduplication_loader, "PREPARE_TIMEOUT_S", 0.05)
    async with stable_group(tmp_path) as group:
        follower, _ = await group.wait_followers()
        async with dial(follower) as leader:
            await leader.call(PrepareToLead())

        assert await group.wait_until(
            lambda: not follower.broker.context.deduplication_cache.enabled
        )


async def test_the_leader_knows_what_a_follower_has_delivered(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(sharing, "LONG_POLL_WAIT_S", 0.02)
    monkeypatch.setattr(sharing, "PULLED_INTERVAL_S", 0)
    async with stable_group(tmp_path) as group:
        leader, queue = (await group.wait_leader()).broker.context, ("shop", "orders", 0)
        await group.wait_all_applied()
        follower = next(m for m in group.members.values() if m.broker.context is not leader)
        async with dial(follower) as consumer:
            await consumer.call(Heartbeat(), heartbeat_of("c1"))
            subscriber = follower.broker.context.client_table.consumer_group("shop")
            while not subscriber.pulled:  # The leader may serve a group's first pulls.
                await consumer.call(
                    evolve(PULL, sys_flag=PULL.sys_flag | MAY_SUSPEND, suspend_timeout_millis=1)
                )
            leader.client_table.forget_pulled("shop", "orders")
            await group.wait_until(lambda: pull_offsets(leader, queue) == (0, 1))
