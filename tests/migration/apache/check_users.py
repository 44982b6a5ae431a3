"""Checks that a live migration keeps the rights of users, with Apache's brokers and its proxy."""

import json
import socket
from contextlib import asynccontextmanager, suppress
from itertools import permutations

import pytest
import trio
from attrs import evolve

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.policies import parse_acl
from dledger_py.access.settings import AccessSettings
from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import ask
from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import AccessDenied, ResponseError
from dledger_py.migration.live.rights import Dialect, Rights
from dledger_py.proxy.app import serve_in_broker
from dledger_py.remoting.commands.access import (
    CreateAcl,
    CreateUser,
    ListUsers,
    UpdateUser,
    UserInfo,
)
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.operations import GetBrokerRuntime, GetTopicStats
from dledger_py.remoting.commands.route_requests import GetRoute
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.statistics import TopicStats
from dledger_py.remoting.commands.topics import CreateTopic
from tests.access.acls import acl
from tests.broker.running_brokers import BrokerGroup
from tests.migration.apache.commands import next_command, run
from tests.migration.apache.grpc_send import send_over_grpc
from tests.migration.apache.servers import open_apache
from tests.polling import wait_until

TIMEOUT_S = 120
AUTH = "org.apache.rocketmq.auth"
USERS = {
    "authenticationMetadataProvider": (
        f"{AUTH}.authentication.provider.LocalAuthenticationMetadataProvider"
    ),
    "initAuthenticationUser": json.dumps({"username": "root", "password": "secret of root"}),
}
POLICIES = {
    "authorizationMetadataProvider": (
        f"{AUTH}.authorization.provider.LocalAuthorizationMetadataProvider"
    )
}
ENFORCING = {"authenticationEnabled": "true", "authorizationEnabled": "true"}
PROXY = ENFORCING | {
    f"{check}MetadataProvider": (
        f"org.apache.rocketmq.proxy.auth.Proxy{check.title()}MetadataProvider"
    )
    for check in ("authentication", "authorization")
}
SIGNING_PROXY = PROXY | {
    "enableAclRpcHookForClusterMode": True,
    "innerClientAuthenticationCredentials": json.dumps(
        {"accessKey": "root", "secretKey": "secret of root"}
    ),
}

PLAIN_ACL = """\
accounts:
  - accessKey: root-user
    secretKey: secret of root-user
    admin: true
  - accessKey: shop-user
    secretKey: secret of shop-user
    topicPerms: [Orders=PUB]
"""


class Site:
    """Apache's servers, our broker groups, and the operator's files."""

    def __init__(self, apache, nursery, root):
        self.apache, self.nursery, self.root = apache, nursery, root
        self.namesrv = apache.start_namesrv()
        self.key_file, self.credentials = apache.folder / "key", apache.folder / "root.toml"
        ClusterKeys.create(self.key_file)
        Credentials(root, f"secret of {root}").save(self.credentials)

    def admin(self, user=None):
        user = user or self.root
        return Admin(self.namesrv, TIMEOUT_S, access_key=user, secret_key=f"secret of {user}")

    async def start_apache(self, *brokers):
        for broker in brokers:
            self.apache.start(broker)
        await self.apache.wait_registered(*brokers)

    async def wait_for_statistics(self, address):
        """Wait for a broker's first sample. Release 4.9 fails `GetBrokerRuntime` until then."""

        async def has_statistics():
            with suppress(ResponseError):
                await ask(self.admin(), address, GetBrokerRuntime())
                return True
            return False

        await wait_until(has_statistics, timeout_s=TIMEOUT_S)

    async def start_ours(self, name, mode, **settings):
        """Start a group with one member. Return the group and its address."""
        folder = self.apache.folder / name
        folder.mkdir()
        access = AccessSettings(mode=mode, key_file=str(self.key_file))
        settings |= {"broker_name": name, "namesrv": (self.namesrv,), "access": access}
        group = BrokerGroup(self.nursery, folder, ("n0",), settings)
        await group.start()
        group.ports.close()

        async def is_registered():
            return name in (await self.admin().cluster_info()).broker_addr_table

        await wait_until(is_registered, timeout_s=TIMEOUT_S)
        return group, "{}:{}".format(*group.members["n0"].address)

    def start_our_proxy(self, group):
        listener = socket.create_server(("127.0.0.1", 0))
        self.nursery.start_soon(serve_in_broker, group.config("n0").proxy_config(), listener)
        return "{}:{}".format(*listener.getsockname())

    async def create_topics(self, address):
        for topic in ("Orders", "Payroll"):
            request = CreateTopic(
                topic=topic,
                default_topic="TBW102",
                read_queue_nums=1,
                write_queue_nums=1,
                perm=6,
                attributes="+message.type=NORMAL",
            )
            await ask(self.admin(), address, request)

    async def add_user(self, address, name, *entries, admin=None):
        admin = admin or self.admin()
        user = UserInfo(password=f"secret of {name}")
        await ask(admin, address, CreateUser(username=name), encode_body(user))
        for entry in entries:
            policy = evolve(acl(entry), subject=f"User:{name}")
            await ask(admin, address, CreateAcl(subject=policy.subject), encode_body(policy))

    async def writable(self, address, user):
        """Return the topics to which a user may send on one broker."""
        topics = []
        for topic in ("Orders", "Payroll"):
            request = SendMessage(
                producer_group="P", topic=topic, queue_id=0, default_topic="TBW102"
            )
            try:
                await ask(self.admin(user), address, request, b"x")
                topics.append(topic)
            except AccessDenied:
                pass
        return topics

    async def live(self, step, source, target, options="", *, exit_code=0):
        output = await run(
            f"dledger migrate live {step} --from {source} --to {target} -n {self.namesrv} "
            f"--settle 0 --credentials-file {self.credentials} {options}",
            exit_code=exit_code,
        )
        assert "Exception" not in output
        assert ".java" not in output
        return output


@asynccontextmanager
async def open_site(version, folder, root="root"):
    async with open_apache(version, folder) as apache, trio.open_nursery() as nursery:
        yield Site(apache, nursery, root)
        nursery.cancel_scope.cancel()


async def test_users_whom_only_the_proxy_checks_keep_their_rights_there_and_back(tmp_path):
    async with open_site("5.5.0", tmp_path) as site:
        old = site.apache.configure("old", **USERS, **POLICIES)
        await site.start_apache(old)
        await site.create_topics(old.address)
        await site.add_user(old.address, "shop", "Allow Pub Topic:*", "Deny Pub Topic:Payroll")
        proxy = await site.apache.start_proxy(**SIGNING_PROXY)

        async def outcomes(endpoint):
            return [
                await send_over_grpc(endpoint, topic, "shop", secret)
                for topic, secret in (
                    ("Orders", "secret of shop"),
                    ("Payroll", "secret of shop"),
                    ("Orders", "wrong"),
                )
            ]

        before = await outcomes(proxy)
        assert [True, False, False] == [outcome == "OK" for outcome in before]

        key = f"--key-file {site.key_file}"
        namesake, _ = await site.start_ours("namesake", "permissive")
        output = await site.live("prepare", "apache-a", "namesake", key, exit_code=1)
        assert "a cluster_name other than DefaultCluster" in output
        await namesake.stop("n0")

        new, address = await site.start_ours("broker-a", "enforcing", cluster_name="New")
        output = await site.live("switch", "apache-a", "broker-a", key, exit_code=1)
        assert "--clients-sign" in output
        assert "the policies of shop" in output
        options = f"{key} --clients-sign --policies enforced"
        output = await site.live("switch", "apache-a", "broker-a", options)
        assert ["Orders"] == await site.writable(address, "shop")
        grpc = site.start_our_proxy(new)
        await wait_until(lambda: matches(outcomes(grpc), before), timeout_s=TIMEOUT_S)
        ours = Admin.with_cluster_key(site.namesrv, site.key_file, timeout_s=TIMEOUT_S)

        async def reaches_our_broker():  # The proxy refreshes its routes every 20 s.
            stored = await count_orders(ours, address)
            assert before == await outcomes(proxy)
            return await count_orders(ours, address) > stored

        await wait_until(reaches_our_broker, timeout_s=TIMEOUT_S, interval_s=1)

        async def lists_the_proxy():
            status = json.loads(await run(f"{next_command(output)} --json", exit_code=1))
            return "proxies" in [remainder["kind"] for remainder in status["left"]]

        await wait_until(lists_the_proxy, timeout_s=TIMEOUT_S)

        await site.add_user(address, "late", "Allow Pub Topic:Payroll", admin=ours)
        output = await site.live("undo switch", "apache-a", "broker-a", exit_code=1)
        assert "user late is missing on apache-a" in output
        await site.live("undo switch", "apache-a", "broker-a", options)

        async def late_outcomes():
            topics = ("Payroll", "Orders")
            return [await send_over_grpc(proxy, name, "late", "secret of late") for name in topics]

        await wait_until(lambda: matches(late_outcomes(), before[:2]), timeout_s=TIMEOUT_S)


async def count_orders(admin, address):
    reply = await ask(admin, address, GetTopicStats(topic="Orders"))
    return sum(row.max_offset for row in decode_body(TopicStats, reply.body).offset_table.values())


async def matches(outcomes, expected):
    return expected == await outcomes


async def test_authentication_without_authorization_and_every_member_of_apaches_group(tmp_path):
    async with open_site("5.5.0", tmp_path) as site:
        configure, key = site.apache.configure, f"--key-file {site.key_file}"
        old = configure("old", **USERS, authenticationEnabled="true")
        only_users = {"authenticationMetadataProvider": USERS["authenticationMetadataProvider"]}
        master = configure("master", "apache-b", **only_users, **POLICIES)
        slave = configure(
            "slave", "apache-b", **USERS, **POLICIES, **ENFORCING, brokerId=1, brokerRole="SLAVE"
        )
        await site.start_apache(old, master, slave)
        await site.create_topics(old.address)
        await site.add_user(old.address, "shop")
        _, address = await site.start_ours("broker-a", "enforcing")

        await site.live("switch", "apache-a", "broker-a", key)
        assert ["Orders", "Payroll"] == await site.writable(address, "shop")

        await site.add_user(address, "late", "Allow Pub Topic:Orders")
        output = await site.live("undo switch", "apache-a", "broker-a", key, exit_code=1)
        assert "user late would gain" in output
        assert "authorizationMetadataProvider" in output

        await site.live("switch", "broker-a", "apache-b", key)
        for member in (master, slave):
            users = (await ask(site.admin(), member.address, ListUsers())).body
            assert {"root", "shop", "late"} == {user["username"] for user in json.loads(users)}

        changed = encode_body(UserInfo(password="another secret"))
        await ask(site.admin(), slave.address, UpdateUser(username="late"), changed)
        output = await site.live("switch", "broker-a", "apache-b", exit_code=1)
        assert f"user late has a different secret on apache-b at {slave.address}" in output


async def test_full_enforcement_needs_no_options_and_apaches_reading_of_deny_is_refused(tmp_path):
    async with open_site("5.5.0", tmp_path) as site:
        old = site.apache.configure("old", **USERS, **POLICIES, **ENFORCING)
        await site.start_apache(old)
        await site.create_topics(old.address)
        await site.add_user(old.address, "shop", "Allow Pub Topic:*", "Deny All Topic:Payroll")
        _, address = await site.start_ours("broker-a", "enforcing")
        ours = Admin.with_cluster_key(site.namesrv, site.key_file, timeout_s=TIMEOUT_S)
        root = UserInfo(password="secret of root", user_type="Super")
        await ask(ours, address, CreateUser(username="root"), encode_body(root))

        await run(next_command(await site.live("switch", "apache-a", "broker-a")))
        assert ["Orders"] == await site.writable(address, "shop")

        key = f"--key-file {site.key_file}"
        await site.add_user(address, "late", "Allow Pub Topic:Payroll")
        await site.add_user(address, "reader", "Allow Pub,Sub Topic:*", "Deny Pub Topic:Orders")
        output = await site.live("undo switch", "apache-a", "broker-a", key, exit_code=1)
        assert "user reader would lose Sub" in output
        await site.live("undo switch", "apache-a", "broker-a", f"{key} --accept-user reader")
        assert ["Payroll"] == await site.writable(old.address, "late")
        with pytest.raises(AccessDenied):
            await ask(site.admin("reader"), old.address, GetRoute(topic="Orders"))


async def test_the_precedence_of_entries_in_release_5_3_is_predicted(tmp_path):
    async with open_site("5.3.3", tmp_path) as site:
        old = site.apache.configure("old", **USERS, **POLICIES, **ENFORCING)
        await site.start_apache(old)
        await site.create_topics(old.address)
        resources = ("*", "Topic:*", "Topic:O*", "Topic:Ord*", "Topic:Orders")
        for number, (first, second) in enumerate(permutations(resources, 2)):
            for one, other in permutations(("Allow", "Deny")):
                name, entries = f"{one}{number}", (f"{one} Pub {first}", f"{other} Pub {second}")
                await site.add_user(old.address, name, *entries)
                rules = parse_acl(acl(*entries))
                rights = Rights(rules=rules, dialect=Dialect.APACHE_5_3, cluster="")
                predicted = rights.allows("Topic:Orders", ["Pub"], "127.0.0.1")
                assert predicted == ("Orders" in await site.writable(old.address, name)), entries

        await site.start_ours("broker-a", "enforcing")
        key = f"--key-file {site.key_file}"
        assert "would lose Pub" in await site.live(
            "switch", "apache-a", "broker-a", key, exit_code=1
        )


async def test_the_users_of_plain_acl_are_compared_with_the_running_broker(tmp_path):
    async with open_site("4.9.7", tmp_path, root="root-user") as site:
        file = tmp_path / "old" / "conf" / "plain_acl.yml"
        file.parent.mkdir(parents=True)
        file.write_text(PLAIN_ACL)
        stale = tmp_path / "stale.yml"
        stale.write_text(PLAIN_ACL.replace("of shop-user", "of last year"))
        old = site.apache.configure("old", aclEnable="true")
        await site.start_apache(old)
        await site.wait_for_statistics(old.address)
        await site.create_topics(old.address)
        new, address = await site.start_ours("broker-a", "enforcing")
        with trio.fail_after(TIMEOUT_S):  # This name server never responds to `RegisterUsers`.
            await new.members["n0"].broker.context.registrar.wait_registered()
        key, groups = f"--key-file {site.key_file}", ("apache-a", "broker-a")

        assert "--plain-acl" in await site.live("switch", *groups, key, exit_code=1)
        output = await site.live("switch", *groups, f"{key} --plain-acl {stale}", exit_code=1)
        assert "user shop-user is refused by apache-a" in output
        await site.live("switch", *groups, f"{key} --plain-acl {file}")
        assert ["Orders"] == await site.writable(address, "shop-user")
        await site.live("undo switch", *groups, f"--plain-acl {file}")

        await site.add_user(address, "late-user")
        output = await site.live("undo switch", *groups, f"--plain-acl {file}", exit_code=1)
        assert "user late-user is missing on apache-a; add it to its plain_acl.yml" in output

        site.credentials.unlink()
        Credentials("nobody", "no secret").save(site.credentials)
        assert "No acl config for nobody" in await site.live("status", *groups, key, exit_code=1)
