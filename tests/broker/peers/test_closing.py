"""Tests that `wipeWritePerm` lasts until `addWritePerm`."""

import pytest
import trio

from dledger_py.admin import Admin
from dledger_py.admin.requests import requester
from dledger_py.admin.requests.leader_changes import is_outcome_unknown
from dledger_py.admin.requests.requester import ask, connect_to
from dledger_py.broker.proposing.proposer import Proposer
from dledger_py.broker.state.commands.closing import AdvanceRetirement, SetClosed
from dledger_py.broker.state.commands.versions import IfUnchanged, unconditional
from dledger_py.client import Queue
from dledger_py.client.errors import NoQueue, ResponseError, SendRefused
from dledger_py.namesrv import write_permissions
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.routing import AddWritePerm, WipeWritePerm
from tests.broker.peers.cluster import A, B, open_cluster
from tests.polling import PATIENCE_S, wait_until


async def test_a_closed_group_stays_closed_until_it_is_reopened(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("old")
        await cluster.create_topic("read-only", perm=4)
        assert await cluster.admin.wipe_write_perm(B) > 2
        assert [A] == cluster.writable("old")

        await cluster.ask(B, CreateGroup(), encode_body(GroupConfig(group_name="new")))
        await cluster.create_topic("later")
        await cluster.stop(B)
        await cluster.start(B)
        await cluster.restart_name_server()
        assert [[A]] * 3 == [cluster.writable(topic) for topic in ("old", "later", "TBW102")]
        groups = (await cluster.admin.cluster_routes()).broker_addr_table
        assert {A: None, B: True} == {name: group.closed for name, group in groups.items()}

        await cluster.admin.add_write_perm(B)
        assert [[A, B]] * 2 == [cluster.writable(topic) for topic in ("old", "later")]
        assert [] == cluster.writable("read-only")


async def test_a_closed_group_rejects_only_sends_that_ignore_the_route(tmp_path):
    async with open_cluster(tmp_path, A) as cluster:
        await cluster.create_topic("plain")
        await cluster.create_topic("ordered", order=True)
        client = await cluster.client()
        for topic in ("plain", "ordered", "ordered"):  # The client and the fast path cache them.
            await client.send(topic, b"x")
        await cluster.admin.wipe_write_perm(A)

        await client.send("plain", b"x")
        with pytest.raises(SendRefused, match="broker-a is closed to producers"):
            await client.send("ordered", b"x")

        await cluster.admin.add_write_perm(A)
        await client.send("ordered", b"x")


async def test_a_send_to_a_queue_of_a_closed_group_says_that_it_is_closed(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders", A, queues=4)
        await cluster.create_topic("orders", B, queues=6)
        with pytest.raises(NoQueue, match=r"no queue 6 \(expected 0 to 5\)"):
            await (await cluster.client()).send("orders", b"x", queue=6)
        await cluster.admin.wipe_write_perm(B)
        client = await cluster.client()

        for queue in (Queue("orders", B, 0), 5):
            with pytest.raises(SendRefused, match="'broker-b', which is closed to producers"):
                await client.send("orders", b"x", queue=queue, timeout_s=0.2)


async def test_closing_and_reopening_wait_for_the_next_leader(tmp_path, monkeypatch):
    monkeypatch.setattr(requester, "ELECTION_WAIT_S", PATIENCE_S)
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders")
        failures = []
        send = Admin._ask

        async def ask_and_record(*arguments, **options):
            try:
                return await send(*arguments, **options)
            except ResponseError as error:
                failures.append(error)
                raise

        monkeypatch.setattr(Admin, "_ask", ask_and_record)
        for change, writable in ((Admin.wipe_write_perm, [A]), (Admin.add_write_perm, [A, B])):
            await cluster.stop(B)
            failures.clear()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(change, cluster.admin, B)
                await wait_until(lambda: failures)
                await cluster.start(B)

            assert writable == cluster.writable("orders")


@pytest.mark.parametrize(
    ("first", "second", "writable"),
    [
        (Admin.wipe_write_perm, Admin.add_write_perm, [A, B]),
        (Admin.add_write_perm, Admin.wipe_write_perm, [A]),
    ],
)
async def test_a_late_copy_does_not_undo_the_next_change_after_a_leader_change(
    tmp_path, monkeypatch, first, second, writable
):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders")
        requests = []
        send = Admin._ask

        async def ask_and_record(admin, address, request, *body, **options):
            requests.append(request)
            return await send(admin, address, request, *body, **options)

        monkeypatch.setattr(Admin, "_ask", ask_and_record)
        await first(cluster.admin, B)
        late_copy = requests[-1]
        await second(cluster.admin, B)
        await cluster.stop(B)
        await cluster.start(B)

        with pytest.raises(ResponseError, match="the closure has changed"):
            await ask(cluster.admin, cluster.address, late_copy)

        assert writable == cluster.writable("orders")


async def test_a_request_without_a_version_takes_effect_and_overrules_earlier_ones(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders")
        async with connect_to(cluster.admin, cluster.address) as mqadmin:
            await mqadmin.call(AddWritePerm(broker_name=B), timeout_s=PATIENCE_S)  # It is open.
            with pytest.raises(ResponseError, match="the closure has changed"):
                await mqadmin.call(WipeWritePerm(broker_name=B, ledger_version=0))
            assert [A, B] == cluster.writable("orders")

            await mqadmin.call(WipeWritePerm(broker_name=B), timeout_s=PATIENCE_S)
            assert [A] == cluster.writable("orders")


async def test_a_reopening_is_refused_if_a_retirement_is_applied_first(tmp_path, monkeypatch):
    async with open_cluster(tmp_path) as cluster:
        leader, propose = cluster.leader(B), Proposer.propose

        def propose_after_a_retirement(proposer, command, *callbacks):
            if isinstance(command, IfUnchanged):
                retirement = AdvanceRetirement(stamped_ms=command.stamped_ms, stage=1)
                propose(proposer, retirement)
            propose(proposer, command, *callbacks)

        monkeypatch.setattr(Proposer, "propose", propose_after_a_retirement)
        with pytest.raises(ResponseError, match="is being retired"):
            await cluster.admin.add_write_perm(B)

        assert (True, 1) == (leader.state.closure.is_closed, leader.state.closure.stage)


async def test_a_change_is_repeated_if_the_leader_does_not_respond(tmp_path, monkeypatch):
    monkeypatch.setattr(requester, "ELECTION_WAIT_S", PATIENCE_S)
    monkeypatch.setattr(write_permissions, "CONFIRMATION_TIMEOUT_S", 0.2)
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders")
        ignored, propose = [], Proposer.propose

        def ignore_two(proposer, change, *callbacks):
            if len(ignored) < 2 and isinstance(unconditional(change), SetClosed):
                ignored.append(change)
            else:
                propose(proposer, change, *callbacks)

        monkeypatch.setattr(Proposer, "propose", ignore_two)
        with pytest.raises(ResponseError, match="did not confirm the change") as raised:
            await ask(cluster.admin, cluster.address, WipeWritePerm(broker_name=B))
        assert is_outcome_unknown(raised.value)

        await cluster.admin.wipe_write_perm(B)

        assert (2, [A]) == (len(ignored), cluster.writable("orders"))


async def test_a_group_that_is_down_cannot_be_closed(tmp_path, monkeypatch):
    monkeypatch.setattr(requester, "ELECTION_WAIT_S", 0.3)
    async with open_cluster(tmp_path) as cluster:
        await cluster.stop(B)

        with pytest.raises(ResponseError, match="has no leader that could record the change"):
            await cluster.admin.wipe_write_perm(B)


async def test_a_send_that_creates_a_topic_avoids_a_closed_group(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.admin.wipe_write_perm(B)
        client = await cluster.client()

        assert {A} == {(await client.send(f"t{n}", b"x")).broker for n in range(8)}
