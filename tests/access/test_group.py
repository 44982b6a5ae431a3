"""Tests for access control in a group of three members with a name server."""

from functools import partial

import pytest

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.access.settings import AccessSettings
from dledger_py.access.users import User, Users
from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import ResponseError
from dledger_py.client.transport.connection import open_connection
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.namesrv.users import RegisteredUsers
from dledger_py.remoting.commands.access import CreateAcl, CreateUser, RegisterUsers, UserInfo
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.wire.frame import Frame
from tests.access.acls import acl
from tests.addresses import name_server_address
from tests.broker.harness import Connection
from tests.broker.running_brokers import brokers, dial, send
from tests.polling import PATIENCE_S

SHOP = Credentials("shop", "secret")


@pytest.mark.parametrize("anonymous_routes", [False, True])
async def test_all_servers_make_the_same_access_decisions_before_and_after_failover(
    tmp_path, nursery, anonymous_routes
):
    server = Credentials(SERVER_USER, ClusterKeys.create(tmp_path / "key").server_secrets[0])
    access = AccessSettings(mode="enforcing", key_file=str(tmp_path / "key"))
    config = NamesrvConfig(
        listen=name_server_address(),
        data_dir=tmp_path,
        access=access,
        anonymous_routes=anonymous_routes,
    )
    ((host, port),) = await nursery.start(NameServer(config).run)
    async with brokers(tmp_path, 3, access=access, namesrv=(f"{host}:{port}",)) as group:
        await group.start()
        leader, followers = await group.wait_leader(), await group.wait_followers()
        await group.wait_upgraded()
        async with dial(followers[0], credentials=server) as admin:
            for request, body in (
                (CreateUser(username="shop"), UserInfo(password=SHOP.secret_key)),
                (CreateAcl(subject="User:shop"), acl("Allow Pub Topic:orders 127.0.0.1")),
            ):
                await admin.call(request, encode_body(body), timeout_s=PATIENCE_S)
        await group.stop(leader.node)
        await group.wait_followers()

        for member in followers:
            async with dial(member, credentials=SHOP) as shop:
                await send(shop, "orders")
                with pytest.raises(ResponseError, match="Pub on 'Topic:wages'"):
                    await send(shop, "wages")
        registrar = (await group.wait_leader()).broker.context.registrar
        await group.wait_until(lambda: registrar.statistics().registered)
        async with open_connection(host, port) as names:
            for code, fields, expected in (
                (105, SHOP.signed({"topic": "orders"}, b""), 0),
                (105, SHOP.signed({"topic": "wages"}, b""), 17 if anonymous_routes else 16),
                (105, {"topic": "orders"}, 0 if anonymous_routes else 16),
                (216, SHOP.signed({"topic": "orders"}, b""), 16),
                (103, {}, 16),
            ):
                asked = Frame(code=code, fields=fields)
                assert expected == (await names.call_frame(asked, timeout_s=PATIENCE_S)).code


def test_a_name_server_waits_for_users_if_only_a_new_group_has_registered():
    registered, users = RegisteredUsers(None), Users()
    users.put(User(name="shop", encrypted_secret=""))
    request = partial(RegisterUsers, cluster_name="c", version=1)

    registered.register(Connection(1), request(broker_name="new"), Users())
    assert not registered.any_registered()
    registered.register(Connection(2), request(broker_name="old"), users)
    assert registered.any_registered()


def test_a_name_server_knows_the_newest_users_of_each_connected_group():
    keys = ClusterKeys((b"k" * 32,))
    registered, connections = RegisteredUsers(keys), {}

    def register(name, group, version):
        users, connection = Users(), connections.setdefault(name, Connection(version))
        users.put(User(name=name, encrypted_secret=keys.encrypt(name, "secret")))
        request = RegisterUsers(cluster_name="c", broker_name=group, version=version)
        registered.register(connection, request, users)
        return connection

    def known():
        return [name for name in ("new", "old", "other") if registered.find(name)]

    new, old, other = register("new", "a", 9), register("old", "a", 8), register("other", "b", 1)
    assert ["new", "other"] == known()
    new.close()
    register("other", "b", 1)
    assert ["new", "other"] == known()  # The member that is left may be frozen.
    register("old", "a", 8)
    assert ["old", "other"] == known()  # Its site may have been promoted.
    for connection in (other, old):
        connection.close()
        assert ["old"] == known()
