"""Tests that a team which fills one of a member's in-memory limits does not affect another team."""

from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from attrs import evolve

from dledger_py.access.cluster_keys import SERVER_USER
from dledger_py.access.forwarding import BORN_HOST, CLIENT_USER
from dledger_py.broker.clients import client_calls, client_table, shared_table
from dledger_py.broker.clients.client_table import HEARTBEAT_TIMEOUT_MS
from dledger_py.broker.consume import long_polls
from dledger_py.broker.consume.long_polls import RESUME_BATCH_MAX, HeldPull, LongPolls
from dledger_py.broker.errors import TooBusy, TooManyCalls
from dledger_py.broker.leadership.scheduler import IN_FLIGHT_MAX, DueTurns
from dledger_py.broker.owners import FairSemaphore
from dledger_py.broker.store import cold_reads
from dledger_py.limits import ReachedLimits
from dledger_py.remoting.commands.pop import Notification
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, MAY_SUSPEND, PullMessage
from dledger_py.remoting.commands.queries import ViewMessage
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.commands.shared_clients import Presence, SharedClient
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.router import RequestContext
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.signatures import ACCESS_KEY
from tests.access.payroll import guarded_broker, send
from tests.access.users import connect, user
from tests.broker.clients.consumer_requests import REPLY
from tests.broker.harness import Connection
from tests.broker.pop.pop_harness import INVISIBLE_MS, PopHarness, pop
from tests.proxy.harness import open_site, subscribing


@pytest.fixture
def broker(tmp_path):
    """A broker with access control, and the connections `a` and `b` of two users."""
    broker = guarded_broker(tmp_path)
    broker.client.close()
    broker.client = evolve(broker.connect(), credentials=broker.client.credentials)
    broker.a, broker.b = (user(broker, "Allow All *", name=name) for name in "ab")
    return broker


def reached(broker):
    return {limit: list(counts) for limit, counts in broker.context.limits.counts.items()}


def pull(group):
    return PullMessage(
        consumer_group=group,
        topic="orders",
        queue_id=0,
        queue_offset=0,
        max_msg_nums=32,
        sys_flag=CARRIES_SUBSCRIPTION | MAY_SUSPEND,
        subscription="*",
        suspend_timeout_millis=15_000,
    )


@pytest.mark.parametrize(
    ("fields", "names", "owner"),
    [
        ({ACCESS_KEY: "a", CLIENT_USER: "b"}, {"group": "g"}, "user a"),
        ({ACCESS_KEY: SERVER_USER, CLIENT_USER: "b"}, {}, "user b"),
        ({ACCESS_KEY: SERVER_USER}, {"group": "g"}, "group g"),
        ({}, {"topic": "T" * 300}, "topic " + "T" * 255),
        ({BORN_HOST: "10.1.1.1:5"}, {}, "host 10.1.1.1"),
        ({}, {}, "host 10.0.0.9"),
    ],
)
def test_the_owner_of_a_request_is_its_user_if_there_is_one(broker, fields, names, owner):
    context = RequestContext(Connection(1), Frame(code=0, fields=fields))

    assert owner == broker.context.owner_of(context, **names)


# --- long polls ---


@pytest.mark.parametrize(
    ("request_of", "limit", "held_max"),
    [
        (pull, "held_pulls", 8),
        (lambda group: pop(consumer_group=group, poll_time=15_000), "held_pops", 16),
        (
            lambda group: Notification(
                consumer_group=group, topic="orders", queue_id=-1, poll_time=15_000
            ),
            "held_pops",
            16,
        ),
    ],
)
def test_a_user_with_many_groups_cannot_use_up_the_long_polls(
    broker, monkeypatch, request_of, limit, held_max
):
    monkeypatch.setattr(long_polls, "HELD_MAX", held_max)
    for number in range(12):
        broker.beat(f"g{number}", "orders")
    responses = [broker.ask(request_of(f"g{number}"), by=broker.a) for number in range(11)]

    assert [True] * 8 + [False] * 3 == [response is None for response in responses]
    assert broker.ask(request_of("g11"), by=broker.b) is None
    assert {limit: ["user a"]} == reached(broker)
    send(broker, "orders")
    assert ResponseCode.SUCCESS == broker.b.answers[-1].code
    assert broker.b.answers[-1].opaque > responses[-1].opaque


def test_the_owners_of_postponed_pulls_take_turns():
    polls, resumed = LongPolls(), []
    for owner in ["a"] * 4 * RESUME_BATCH_MAX + ["b"]:
        resume = partial(resumed.append, owner)
        held = HeldPull(
            topic="T", queue_id=0, deadline_ms=9, tag_codes=None, owner=1, resume=resume
        )
        polls.hold(evolve(held, charged_to=owner))
    polls.wake("T", 0, ())
    polls.run_postponed()

    assert RESUME_BATCH_MAX + 1 == resumed.index("b")


def test_the_owners_of_paused_searches_take_turns(broker):
    resumed = []
    for owner in "aaab":
        broker.held_pops.call_soon(partial(resumed.append, owner), owner)
    while broker.held_pops.resume_one():
        pass

    assert list("abaa") == resumed


# --- clients ---


@pytest.mark.parametrize("kind", ["consumers", "producers"])
def test_a_user_cannot_use_up_the_client_table(broker, monkeypatch, kind):
    monkeypatch.setattr(client_table, "CLIENTS_MAX", 8)

    def join(connection, count):
        for number in range(count):
            client_id = f"{connection.id}-{number}"
            if kind == "consumers":
                broker.beat("hr", "orders", client_id=client_id, by=connection)
            else:
                broker.produce(f"p{number}", client_id=client_id, by=connection)
        return sum(answer.code == 0 for answer in connection.answers[-count:])

    assert (8, 1) == (join(broker.a, 12), join(broker.b, 1))
    assert {"clients": ["user a"]} == reached(broker)
    broker.a.close()
    broker.table.expire(broker.ticks_ms + HEARTBEAT_TIMEOUT_MS + 1)
    assert 8 == join(connect(broker, "a"), 12)


async def test_a_grpc_client_uses_the_share_of_its_own_user(tmp_path):
    async with open_site(tmp_path, secured=True) as site:
        await site.create_topic()
        await site.add_user("a", "Allow All *")
        await site.client(user="a").telemetry(subscribing("shop", "orders"))
        table = (await site.broker()).client_table
        await site.group.wait_until(lambda: table.consumer_group("shop"))

        assert {"user a": 1} == table.consumer_group("shop").clients_by_owner()


@pytest.mark.parametrize("group_of", ["g{}".format, lambda _number: "g"], ids=["many", "one"])
def test_a_user_cannot_use_up_the_memory_for_subscriptions(broker, monkeypatch, group_of):
    """In the second case, each consumer of one group has a different filter."""
    monkeypatch.setattr(client_table, "SUBSCRIPTION_BYTES_MAX", 20_000)

    def fill(connection):
        beat = partial(broker.beat, topic="orders", by=connection)
        return [
            beat(group_of(n), expression=f"{n:0500}", client_id=f"c{n}").code for n in range(40)
        ]

    codes = fill(broker.a)
    assert (0, 1) == (codes[0], codes[-1])
    assert sum(group.size for group in broker.table.consumer_groups()) <= 20_000
    assert 0 == broker.beat("other", "orders", "x" * 500, by=broker.b).code
    assert codes == fill(broker.a), "the recorded consumers are renewed"
    own_filters = {"group_tags": ["group g"]} if group_of(0) == "g" else {}
    assert {"subscription_bytes": ["user a"], **own_filters} == reached(broker)
    broker.a.close()
    broker.b.close()
    assert codes == fill(connect(broker, "a"))


def test_a_user_cannot_displace_the_subscriptions_of_disconnected_groups(broker, monkeypatch):
    monkeypatch.setattr(client_table, "DISCONNECTED_BYTES_MAX", 20_000)
    for name, groups in (("b", ["early"]), ("a", [f"g{n}" for n in range(40)]), ("b", ["late"])):
        connection = connect(broker, name)
        for group in groups:
            broker.beat(group, "orders", by=connection)
        connection.close()

    kept = [group for group in ("early", "g39", "late") if broker.table.subscriber(group)]
    assert ["early", "late"] == kept
    assert {"retained_subscription_bytes": ["user a"]} == reached(broker)


def test_a_user_cannot_use_up_the_shared_client_table(monkeypatch):
    monkeypatch.setattr(shared_table, "TABLE_BYTES_MAX", 8_000)
    limits = ReachedLimits()
    table = shared_table.SharedTable(limits)
    client = partial(
        SharedClient, group="p", is_consumer=False, presence=Presence.CONNECTED, connection="1"
    )

    def join(name, count):
        clients = [client(client_id=f"{name}{number}", users=(name,)) for number in range(count)]
        return sum(table.record_heartbeat(client, 0) for client in clients)

    assert (8, 1, 8) == (join("a", 9), join("b", 1), join("a", 9))
    assert {"shared_client_bytes": {"user a": 2}} == limits.counts
    table.expire(HEARTBEAT_TIMEOUT_MS)
    assert 8 == join("c", 9)


@pytest.mark.parametrize(("name", "limit"), [("IN_FLIGHT_MAX", 8), ("IN_FLIGHT_BYTES_MAX", 8_000)])
async def test_a_user_cannot_use_up_the_calls_to_clients(broker, monkeypatch, name, limit):
    monkeypatch.setattr(client_calls, name, limit)
    broker.produce("pg", by=broker.b)
    with ExitStack() as calls:
        for _ in range(8):
            calls.enter_context(broker.calls.track_in_flight("user a", 1_000))
        with pytest.raises(TooManyCalls):
            await broker.ask_async(REPLY, by=broker.a)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(broker.ask_async, REPLY, by=broker.b))
            await trio.testing.wait_all_tasks_blocked()
            broker.b.reply_to_last()

    assert {"client_calls": ["user a"]} == reached(broker)


# --- threads and scheduled work ---


async def test_a_replay_neither_fills_the_queue_of_cold_reads_nor_goes_first(monkeypatch):
    monkeypatch.setattr(cold_reads, "WAITING_MAX", 20)
    started, errors, limits = [], [], ReachedLimits()

    async def run_in_thread(read, **_options):
        read()
        await trio.lowlevel.checkpoint()

    host = SimpleNamespace(run_in_thread=run_in_thread)
    reads = cold_reads.ColdReads(lambda: None, host, limits, "disk_reads")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            reads.run, SimpleNamespace(ready=lambda: None, wait_closed=trio.sleep_forever)
        )
        await trio.testing.wait_all_tasks_blocked()
        for owner in ["user a"] * 21 + ["user b"] * 2:
            reads.submit(partial(started.append, owner[-1]), id, errors.append, owner)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()

    assert "abab" + "a" * 18 == "".join(started)
    assert [TooBusy] == list(map(type, errors))
    assert {"disk_reads": {"user a": 1}} == limits.counts


async def test_cold_reads_are_charged_to_the_user(broker):
    position = send(broker, "orders")
    broker.beat("hr", "orders")
    broker.ledger.cached = False
    for request in (
        pull("hr"),
        pop(consumer_group="hr"),
        SendBack(offset=position, group="hr", delay_level=1),
    ):
        broker.ask(request, by=broker.a)
    await broker.ask_async(ViewMessage(offset=position), by=broker.a)

    assert ["user a"] * 4 == broker.cold_reads.owners


async def test_lookups_by_time_in_one_topic_occupy_only_one_thread(broker):
    threads = []

    async def run_in_thread(_read, position):
        threads.append(position)
        await trio.sleep_forever()

    positions = [send(broker, topic) for topic in ("orders", "Payroll")]
    broker.ledger.cached = False
    broker.context.environment.host.run_in_thread = run_in_thread
    async with trio.open_nursery() as nursery:
        for topic in ["orders"] * 50 + ["Payroll"]:
            nursery.start_soon(broker.context.stored_times.of, topic, 0, 0)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()

    assert positions == sorted(threads)


async def test_a_fair_semaphore_admits_one_task_per_owner():
    semaphore, admitted = FairSemaphore(2), []

    async def enter(owner):
        async with semaphore.turn(owner):
            admitted.append(owner)
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        for owner in "aabc":
            nursery.start_soon(enter, owner)
            await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()

    assert (["a", "b"], {}) == (admitted, semaphore.usage.by_owner)


def test_a_backlog_of_redeliveries_does_not_delay_another_group(tmp_path):
    broker, queues = PopHarness(tmp_path), 3 * IN_FLIGHT_MAX
    broker.ask(CreateTopic(topic="orders", read_queue_nums=queues, write_queue_nums=queues, perm=6))
    for group in "ab":
        broker.beat(group, "orders")
    for queue_id in range(queues):
        broker.ask(SendMessage(producer_group="p", topic="orders", queue_id=queue_id), b"x")
    assert queues == len(broker.pop(consumer_group="a", max_msg_nums=32).records)
    broker.advance(1)
    assert broker.pop(consumer_group="b", queue_id=0).records
    broker.ledger.cached = False
    broker.advance(INVISIBLE_MS)

    assert ["group a", "group b"] + ["group a"] * (IN_FLIGHT_MAX - 2) == broker.cold_reads.owners


def test_an_overdue_key_that_waits_for_its_turn_stays_in_the_list_once():
    due = DueTurns(lambda key: key[0])
    for due_ms, key in enumerate(["a0", "a1", "b2", "b3"]):
        due.add(key, due_ms)
    assert "a0" == due.pop_due(2)
    due.add("a1", 0)

    assert (3, (1, "a1"), True) == (len(due), due.first(), "b2" in due)
    assert ["b2", "a1", None] == [due.pop_due(2) for _ in range(3)]
    assert (3, "b3") == due.first()
