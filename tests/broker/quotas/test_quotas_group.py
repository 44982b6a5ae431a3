"""Tests quotas in a running cluster, through the command line and the client.

A rate of one byte per second makes the first message a debt that no test can outlast.
"""

from functools import partial

import pytest
import trio
from click.testing import CliRunner

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin import Admin, UnknownName, groups
from dledger_py.admin.definitions import definitions
from dledger_py.admin.definitions.definition_files import DefinitionsError, from_text
from dledger_py.cli.definitions import import_definitions
from dledger_py.cli.main import cli
from dledger_py.client import AccessDenied, QuotaExceeded, ResponseError, connect
from dledger_py.client.credentials import Credentials
from dledger_py.embedded import Options, open_cluster
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.remoting.commands.quotas import SetQuota
from tests.broker.running_brokers import dial
from tests.broker.store.key_requests import query
from tests.proxy.consumers import forward, handles, receive
from tests.proxy.harness import message, open_site

BODY = bytes(1000)
PATIENCE_S = 60


async def run(address, line, exit_code=0):
    words = ["quota", *line.split(), "-n", address]
    result = await trio.to_thread.run_sync(
        partial(CliRunner().invoke, cli.commands["admin"], words)
    )
    assert exit_code == result.exit_code, (result.output, result.exception)
    return " ".join(f"{result.output} {result.exception or ''}".split())


async def exceed_quota(mq, timeout_s):
    """Send two messages, and return the second one's error."""
    await mq.send("Orders", BODY, timeout_s=PATIENCE_S)
    with pytest.raises(QuotaExceeded) as raised:
        await mq.send("Orders", BODY, timeout_s=timeout_s)
    return raised.value


async def test_the_command_line_sets_lists_and_clears_the_quotas_that_clients_meet():
    async with open_cluster() as cluster, connect(cluster.address) as mq:
        admin, cli = Admin(cluster.address, PATIENCE_S), partial(run, cluster.address)
        await admin.update_topic("Orders", read_queues=1, write_queues=1)
        await groups.update(admin, "billing", {})
        assert "send quota of topic Orders in broker-a" in await cli("set -t Orders --bytes 1")
        await cli("set -g billing --bytes 1 --messages 5")

        error = await exceed_quota(mq, 1.7)
        assert error.retryable
        assert "topic 'Orders' may accept 1 bytes per second" in str(error)
        await mq.pull("Orders", 0, 0, group="billing")
        with pytest.raises(ResponseError, match="consumer group 'billing' may receive"):
            await mq.pull("Orders", 0, 0, group="billing", timeout_s=2.2)
        assert "group billing receive broker-a 5 1 B 1 yes" in await cli("list")

        await cli("clear -t Orders")
        await mq.send("Orders", BODY)
        listed = await cli("list --json")
        assert '"kind": "group", "name": "billing"' in listed
        assert "Orders" not in listed
        await cli("set -g billing --messages 100")
        async with mq.pop_consumer("billing", "Orders") as consumer:
            assert BODY == (await anext(aiter(consumer))).body

        for line, exit_code, text in (
            ("set -t Missing --bytes 1", 1, "topic 'Missing' does not exist"),
            ("set -t Orders", 2, "--messages, --bytes or both"),
            ("set -t Orders -g billing --bytes 1", 2, "exactly one"),
            ("set -t Orders --messages 0", 2, "--messages"),
            ("set -t Orders --bytes fast", 2, "--bytes"),
            ("clear -u shop", 2, "send or receive"),
        ):
            assert text in await cli(line, exit_code)


async def test_the_quota_of_a_user_survives_a_leader_change(tmp_path):
    ClusterKeys.create(key_file := tmp_path / "key")
    settings = {"access.mode": "enforcing", "access.key_file": str(key_file)}
    async with open_cluster(Options(nodes=3, settings=settings)) as cluster:
        admin = Admin.with_cluster_key(cluster.address, key_file, timeout_s=PATIENCE_S)
        await admin.update_topic("Orders", read_queues=1, write_queues=1)
        await admin.create_user("shop", "open sesame")
        await admin.allow("shop", ["Topic:Orders"], ["Pub"])
        await admin.set_quota("user", "shop", "send", bytes_per_second=1)
        with pytest.raises(UnknownName):
            await admin.set_quota("user", "nobody", "send", bytes_per_second=1)

        await cluster.kill_leader()
        await cluster.wait_leader()
        async with connect(cluster.address, access_key="shop", secret_key="open sesame") as mq:
            assert "user 'shop' may send" in str(await exceed_quota(mq, 3))
        (status,) = await admin.quotas()
        assert ("shop", 1, True) == (status.name, status.bytes_per_second, status.is_throttled)


async def test_an_import_restores_the_quotas_of_users_and_needs_the_permission(tmp_path):
    ClusterKeys.create(key_file := tmp_path / "key")
    settings = {"access.mode": "enforcing", "access.key_file": str(key_file)}
    async with open_cluster(Options(settings=settings)) as cluster:
        admin = Admin.with_cluster_key(cluster.address, key_file, timeout_s=PATIENCE_S)
        await admin.update_topic("Orders", read_queues=1, write_queues=1)
        assert "userQuotaTable" not in (await definitions.read_cluster(admin)).as_text()
        for name in ("shop", "gone"):
            await admin.create_user(name, "open sesame")
            await admin.set_quota("user", name, "send", messages_per_second=5, bytes_per_second=7)
        await admin.allow("shop", ["Topic:*", "Group:*"], ["List", "Create"])
        await admin.allow("shop", ["Cluster:*"], ["Get"])
        exported = from_text((await definitions.read_cluster(admin)).as_text())
        await admin.delete_user("gone")
        await admin.set_quota("user", "shop", "send")
        await admin.set_quota("user", "shop", "receive", bytes_per_second=9)

        team = Admin(cluster.address, PATIENCE_S, access_key="shop", secret_key="open sesame")
        with pytest.raises(AccessDenied):
            await definitions.apply(team, await definitions.plan(team, exported))
        plan = await definitions.plan(admin, exported)
        await definitions.apply(admin, plan)
        assert ("gone",) == plan.missing_users
        assert [("shop", "send", 5, 7)] == [
            (row.name, row.direction, row.messages_per_second, row.bytes_per_second)
            for row in await admin.quotas()
        ]
        text = '{"userQuotaTable": {"shop": {"sendBytesPerSecond": -1}}}'
        with pytest.raises(DefinitionsError, match="sendBytesPerSecond is -1"):
            await definitions.plan(admin, from_text(text))


async def test_a_query_by_key_counts_against_the_receive_quota_of_its_user(tmp_path):
    async with open_site(tmp_path, secured=True) as site:
        await site.create_topic()
        await site.add_user("shop", "Allow Pub,Sub Topic:orders")
        await site.client(user="shop").send(message(keys=["k"]))
        await site.ask(SetQuota(kind="user", name="shop", direction="receive", bytes_per_second=1))
        leader = await site.group.wait_leader()
        async with dial(leader, credentials=Credentials("shop", "secret of shop")) as connection:
            assert await query(connection, "orders", "k")
            with pytest.raises(ResponseError, match="user 'shop' may receive"):
                await query(connection, "orders", "k")


async def test_a_grpc_consumer_can_dead_letter_a_message_but_not_fill_the_log(tmp_path):
    async with open_site(tmp_path, secured=True) as site:
        await site.create_topic()
        await site.add_user("shop", "Allow Pub,Sub Topic:orders", "Allow Sub Group:shop")
        await site.ask(SetQuota(kind="user", name="shop", direction="send", bytes_per_second=1000))
        client = site.client(user="shop")
        await client.send(message(properties={"note": "n" * 15_000}))
        assert pb.TOO_MANY_REQUESTS == (await client.send(message())).status.code
        (handle,) = handles(await receive(client))
        assert [pb.OK, pb.TOO_MANY_REQUESTS] == [(await forward(client, handle)).code for _ in "12"]


async def test_an_import_fails_and_names_the_users_that_a_cluster_lacks():
    async with open_cluster() as cluster:
        text = '{"userQuotaTable": {"shop": {"sendBytesPerSecond": 1}}}'
        invoke = partial(CliRunner().invoke, import_definitions, ["-", "-n", cluster.address], text)
        result = await trio.to_thread.run_sync(invoke)
    assert 1 == result.exit_code
    assert "the users do not exist: shop" in " ".join(result.output.split())
