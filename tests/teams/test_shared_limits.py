"""Team A fills a shared limit. It is refused and reported, and team B continues to work."""

import pytest
import trio

from dledger_py.broker.consume import long_polls
from dledger_py.broker.state import groups, locks, pops, topics
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.locks import LockedQueues, LockQueues, QueueLockBody
from dledger_py.remoting.commands.statistics import MessageQueue
from tests.teams.cluster import LIMIT
from tests.teams.connections import HOUR_S, Refusal
from tests.teams.neighbour import check_b_works


async def fill_while_b_works(cluster, take, taken_min=LIMIT):
    """Call `take` until team A is refused, and let team B work. Return the code of the refusal.

    A table that refuses without an error is reported as the code `SUCCESS`.
    """
    for number in range(3 * LIMIT):
        try:
            await take(number)
        except Refusal as error:
            refusal = error
            break
    else:
        pytest.fail("team A was never refused")
    assert number >= taken_min, refusal

    await check_b_works(cluster)

    with pytest.raises(Refusal, match=refusal.code):  # Team A still has what it took.
        await take(number + 1)
    return refusal.code


async def test_nacks_with_a_long_delay(cluster, a, protocol, monkeypatch):
    monkeypatch.setattr(pops, "CHECKPOINTS_MAX", LIMIT)

    async def nack(_number):
        await a.send("a-orders")
        await a.nack("a-billing", "a-orders", await a.pop("a-billing", "a-orders"), HOUR_S)

    code = await fill_while_b_works(cluster, nack)

    assert {"remoting": "POLLING_FULL", "grpc": "TOO_MANY_REQUESTS"}[protocol] == code
    await cluster.check_reported("pops_in_flight", "group a-billing")


async def test_nacks_that_are_marked_as_retries_wait_outside_the_table(cluster, monkeypatch):
    """The Python client marks its nacks in this way. gRPC has no such field."""
    monkeypatch.setattr(pops, "CHECKPOINTS_MAX", LIMIT)
    a = await cluster.dial("a", "remoting")
    for _ in range(2 * LIMIT):
        await a.send("a-orders")
        popped = await a.pop("a-billing", "a-orders")
        await a.nack("a-billing", "a-orders", popped, HOUR_S, retry=True)

    await check_b_works(cluster)

    assert {} == cluster.context.limits.counts


async def test_open_transactions(cluster, a, protocol):
    code = await fill_while_b_works(cluster, lambda _number: a.begin_transaction("a-orders"))

    assert {"remoting": "SERVICE_NOT_AVAILABLE", "grpc": "FORBIDDEN"}[protocol] == code
    await cluster.check_reported("half_messages", "topic a-orders")


async def test_queue_locks(cluster, monkeypatch):
    """gRPC has no call that locks a queue."""
    monkeypatch.setattr(locks, "LOCKS_MAX", LIMIT)
    await cluster.admin_of("a").update_topic("a-wide", read_queues=99, write_queues=99)
    a = await cluster.dial("a", "remoting")

    async def lock(number):
        queue = MessageQueue(topic="a-wide", broker_name="broker-a", queue_id=number)
        body = QueueLockBody(client_id="a", consumer_group="a-billing", mq_set=(queue,))
        if not decode_body(
            LockedQueues, (await a.call(LockQueues(), encode_body(body))).body
        ).queues:
            raise Refusal("SUCCESS", "the lock was not granted")

    assert "SUCCESS" == await fill_while_b_works(cluster, lock)
    await cluster.check_reported("queue_locks", "group a-billing")


@pytest.mark.parametrize(("call", "limit"), [("pull", "held_pulls"), ("pop", "held_pops")])
async def test_long_polls(cluster, a, protocol, monkeypatch, call, limit):
    """Each poll has its own consumer group. The proxy hides a refusal by polling repeatedly."""
    monkeypatch.setattr(long_polls, "HELD_MAX", LIMIT)
    outcomes = []

    async def poll(number):
        try:
            outcomes.append(await getattr(a, call)(f"a-{number}", "a-idle", wait_s=20))
        except Refusal as refusal:
            outcomes.append(refusal.code)

    held_max = LIMIT if call == "pull" else LIMIT // 2  # A pop also waits for its retry topic.
    async with trio.open_nursery() as nursery:
        for number in range(held_max + 3):
            nursery.start_soon(poll, number)
        await cluster.wait_reached(limit)
        await check_b_works(cluster)
        nursery.cancel_scope.cancel()

    refusal = [] if call == "pull" else "POLLING_FULL"
    assert ([refusal] * 3 if protocol == "remoting" else []) == outcomes
    await cluster.check_reported(limit, "user a")


async def test_connections(cluster, protocol):
    async def connect(_number):
        await (await cluster.dial("a", protocol)).send("a-orders")

    code = await fill_while_b_works(cluster, connect, LIMIT - 10)  # The servers have some too.

    assert {"remoting": "SYSTEM_BUSY", "grpc": "RESOURCE_EXHAUSTED"}[protocol] == code
    limit = {"remoting": "connections", "grpc": "grpc_connections"}[protocol]
    await cluster.check_reported(limit, "user a")


@pytest.mark.parametrize(
    ("protocol", "constant", "size", "limit", "code"),
    [
        ("remoting", "broker.clients.client_table.CLIENTS_MAX", LIMIT, "clients", "SYSTEM_ERROR"),
        (
            "grpc",
            "proxy.sessions.SESSIONS_BYTES_MAX",
            200_000,
            "proxy_sessions",
            "TOO_MANY_REQUESTS",
        ),
    ],
    ids=["remoting", "grpc"],
)
async def test_sessions(cluster, a, monkeypatch, constant, size, limit, code):
    monkeypatch.setattr(f"dledger_py.{constant}", size)

    assert code == await fill_while_b_works(cluster, lambda number: a.register(f"a-{number}"))
    await cluster.check_reported(limit, "user a")


async def test_topics(cluster, a, protocol, monkeypatch):
    """A send creates its topic."""
    monkeypatch.setattr(topics, "TOPICS_MAX", 2 * LIMIT)

    code = await fill_while_b_works(cluster, lambda number: a.send(f"a-{number}"))

    assert {"remoting": "TOPIC_NOT_EXIST", "grpc": "TOPIC_NOT_FOUND"}[protocol] == code
    await cluster.check_reported("topics", "prefix a-*")


async def test_consumer_groups(cluster, a, monkeypatch):
    """A pop creates its consumer group, but does not fail if there is no room for the group."""
    monkeypatch.setattr(groups, "GROUPS_MAX", LIMIT)

    async def create_group(number):
        await a.pop(f"a-{number}", "a-idle")
        await a.send("a-orders")  # This is applied after the creation.
        if f"a-{number}" not in cluster.context.state.groups:
            raise Refusal("SUCCESS", "the group was not created")

    room = LIMIT - len(cluster.context.state.groups)
    assert "SUCCESS" == await fill_while_b_works(cluster, create_group, room)
    await cluster.check_reported("groups", "prefix a-*")
