"""Tests of a process that has not been added to its broker group yet, or has been removed."""

import re
import shutil
from pathlib import Path

import pytest
from attrs import evolve
from structlog.testing import capture_logs

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.broker.waiting import watch
from dledger_py.broker.waiting.removal_record import is_removed
from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import ResponseError
from dledger_py.monitoring.endpoint import Endpoint
from dledger_py.monitoring.samples import Samples
from dledger_py.remoting.commands.access import CreateUser, DeleteUser, UserInfo
from dledger_py.remoting.commands.capabilities import GetFeatureLevel
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.operations import DiscardMember
from tests.broker.running_brokers import bodies, pull, send
from tests.broker.waiting.processes import impatient, open_processes
from tests.polling import wait_until

ALERTS = Path(__file__).parents[3] / "deploy/prometheus/alerts.yml"


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(watch, "PAUSE_MIN_S", 0.05)
    monkeypatch.setattr(watch, "PAUSE_MAX_S", 0.1)


async def check_is_waiting(processes, name: str) -> None:
    """Check that a process is ready, invisible and closed to clients, but answers operators."""
    broker, samples = processes[name], Samples()
    await wait_until(lambda: broker.monitor.is_waiting() and not broker.monitor.why_not_ready())
    await wait_until(lambda: name not in processes.routed)
    await wait_until(lambda: not broker.context.registrar.statistics().registered_count)
    await broker.monitor.collect(samples)
    endpoint = Endpoint([broker.monitor], waiting={"broker-a": broker.monitor.is_waiting})
    assert 200 == (await endpoint.respond("/readyz"))[0]
    assert 404 == (await endpoint.respond("/readyz/broker-a"))[0]
    await processes.ask(name, GetFeatureLevel())
    async with processes.dial(name) as connection:
        for request in (send, pull):
            with pytest.raises(ResponseError, match=f"{name} is not a member of broker-a"):
                await request(connection, "orders")
    assert set() == samples.families.keys() & set(re.findall(r"\w+", ALERTS.read_text()))
    assert not processes.name_server.table.owners.conflicts


async def test_a_waiting_process_is_quiet_and_can_be_added_after_its_contact_has_left(
    tmp_path,
) -> None:
    async with open_processes(tmp_path, 3, join_wait_ms=600_000) as processes:
        await processes.found("n0")
        async with processes.dial("n0") as connection:
            await send(connection, "orders", b"kept")
        with capture_logs() as logs:
            await processes.start(processes.config("n2", "n1", "n2", join=True))
            await check_is_waiting(processes, "n2")
        table, ledger = await processes.runtime("n2"), processes["n2"].context.ledger
        links = ledger.statistics().links
        await processes.add("n2")
        async with processes.dial("n2") as connection:
            reply = await pull(connection, "orders")
        ids = (await processes.runtime("n0"))["raftDirectoryIds"]

    assert {log["event"] for log in logs if log["log_level"] in ("warning", "error")} <= {
        "loop.stalled"
    }
    assert () == links
    assert ("0", "0") == (table["raftConfigurationIndex"], table["storedBytes"])
    assert processes.group.peer("n2") == table["raftPeerAddress"]
    assert f"n2={table['raftDirectoryId']}" in ids.split(",")
    assert [b"kept"] == bodies(reply)


@pytest.mark.parametrize("is_alive", [True, False], ids=["alive", "dead"])
async def test_a_removed_member_stops_serving_is_discarded_and_can_be_added_again(
    tmp_path, is_alive
) -> None:
    async with open_processes(tmp_path, 3) as processes:
        await processes.found("n0", "n1", "n2")
        async with processes.dial(processes.leader) as connection:
            await send(connection, "orders", b"kept")
        name = min(processes.nodes.keys() - {processes.leader})
        config = processes[name].context.config
        await wait_until(lambda: processes[name].context.ledger.members.is_recorded)
        await processes.stop(name)
        if is_alive:
            await processes.start(impatient(config))
            await wait_until(lambda: name in processes.routed)
        await processes.remove(name)
        if not is_alive:
            await processes.start(config)
        await check_is_waiting(processes, name)
        before = await processes.runtime(name)
        if not is_alive:
            await wait_until(lambda: is_removed(config.data_dir, int(before["raftCommittedIndex"])))
        await processes.discard(name)
        assert not is_removed(config.data_dir, 0)
        await check_is_waiting(processes, name)
        after = await processes.runtime(name)
        left = [path for path in config.data_dir.rglob("*") if path.is_file()]
        left = [path for path in left if b"kept" in path.read_bytes()]
        await processes.add(name)
        async with processes.dial(name) as connection:
            reply = await pull(connection, "orders")

    assert before["raftDirectoryId"] != after["raftDirectoryId"]
    assert ("0", []) == (after["raftLastIndex"], left)
    assert [b"kept"] == bodies(reply)


async def test_a_member_that_its_group_may_need_is_not_discarded(tmp_path) -> None:
    async with open_processes(tmp_path, 2) as processes:
        await processes.found("n0", "n1")
        leader = processes.leader
        (follower,) = processes.nodes.keys() - {leader}
        await wait_until(lambda: processes[follower].context.ledger.members.is_recorded)
        index = processes[follower].context.ledger.parts.core.log.configuration_index
        ids = {name: (await processes.runtime(name))["raftDirectoryId"] for name in ("n0", "n1")}
        for name, directory_id, at, reason in (
            (follower, ids[leader], index + 1, "its directory id is"),
            (follower, ids[follower], index - 1, "is newer than"),
            (follower, ids[follower], index, "it is a member in the configuration"),
            (leader, ids[leader], index + 1, "it is the leader"),
        ):
            request = DiscardMember(directory_id=directory_id, configuration_index=at)
            with pytest.raises(ResponseError, match=reason):
                await processes.ask(name, request)

    assert [] == list(tmp_path.glob("*/discard"))


async def test_a_process_is_not_ready_if_its_group_misses_it_or_that_attracts_clients(
    tmp_path,
) -> None:
    async with open_processes(tmp_path, 4) as processes:
        await processes.found("n0", "n1", "n2")
        name = min(processes.nodes.keys() - {processes.leader})
        await wait_until(lambda: processes[name].context.ledger.members.is_recorded)
        await processes.stop(name)
        wiped = processes.config(name, "n0", "n1", "n2", join=True)
        balanced = processes.config("n3", "n0", "n3", join=True)
        await processes.start(
            evolve(wiped, data_dir=tmp_path / "new"), evolve(balanced, stable_address="127.0.0.1:1")
        )
        await wait_until(lambda: "lacks its data" in str(processes[name].monitor.why_not_ready()))
        await wait_until(lambda: "not been added" in str(processes["n3"].monitor.why_not_ready()))
        await processes.remove(name)
        await check_is_waiting(processes, name)

        assert processes["n3"].monitor.why_not_ready()


async def test_a_waiting_process_accepts_only_the_users_that_the_cluster_has(tmp_path) -> None:
    keys = ClusterKeys.create(tmp_path / "key")
    access = AccessSettings(mode="enforcing", key_file=str(tmp_path / "key"))
    admin, app = Credentials("admin", "secret of admin"), Credentials("app", "secret of app")
    async with open_processes(tmp_path, 3, access=access) as processes:
        processes.credentials = Credentials(SERVER_USER, keys.server_secrets[0])
        await processes.found("n0")
        await wait_until(lambda: processes["n0"].context.state.feature_level.number > 2)
        for name, kind in (("admin", "Super"), ("app", "Normal")):
            user = UserInfo(password=f"secret of {name}", user_type=kind)
            await processes.ask("n0", CreateUser(username=name), encode_body(user))
        await processes.start(processes.config("n2", "n1", "n2", join=True))
        server, processes.credentials = processes.credentials, None
        users = processes["n2"].context.users
        await wait_until(lambda: users.find("admin"))
        table = await processes.runtime("n2", admin)
        for stranger in (None, app, Credentials("admin", "a wrong secret")):
            with pytest.raises(ResponseError, match="access denied"):
                await processes.runtime("n2", stranger)
        await processes.ask("n0", DeleteUser(username="app"), credentials=server)
        await wait_until(lambda: not users.find("app"))
        processes.credentials = admin
        await processes.discard("n2")
        await processes.add("n2")

        await wait_until(lambda: not processes["n2"].context.users.are_borrowed)
        assert table["raftNode"] == (await processes.runtime("n2"))["raftNode"]


async def test_a_wiped_member_that_lists_only_itself_is_added_again(tmp_path) -> None:
    async with open_processes(tmp_path, 3) as processes:
        await processes.found("n0", "n1")
        await processes.start(config := processes.config("n2", "n2", join=True))
        await processes.add("n2")
        await processes.stop("n2")
        await processes.remove("n2")
        shutil.rmtree(config.data_dir)
        await processes.start(config)
        # The leader still dials its former member, which connects back before it is added.
        members = processes[processes.leader].context.ledger.members
        directory_id = processes["n2"].context.ledger.members.own.directory_id
        await wait_until(lambda: members._reported_details["n2"].directory_id == directory_id)

        await processes.add("n2")

        assert directory_id == members.directory_id_of("n2")
