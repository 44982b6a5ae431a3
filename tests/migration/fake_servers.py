"""Servers in memory that respond only to requests about settings, users and policies."""

from types import SimpleNamespace

from attrs import define, evolve, field

from dledger_py.access.policies import parse_acl, to_acl_info
from dledger_py.admin.definitions.broker_group import BrokerGroup
from dledger_py.client.errors import ResponseError, Unreachable
from dledger_py.migration.live.cluster_view import ClusterView, Migration, UserOptions
from dledger_py.migration.live.users import PROXY_GROUP
from dledger_py.remoting.commands import access
from dledger_py.remoting.commands.capabilities import GetBrokerConfig
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.routes import BrokerData
from dledger_py.remoting.commands.settings_text import encode_settings
from dledger_py.remoting.wire.codes import ResponseCode
from tests.access.acls import acl

FEATURES = {
    "users": {"authenticationMetadataProvider": "Local"},
    "policies": {"authorizationMetadataProvider": "Local"},
    "authenticates": {"authenticationEnabled": "true"},
    "authorizes": {"authorizationEnabled": "true"},
    "whitelist": {"authenticationWhitelist": "10,310"},
    "plain": {"aclEnable": "true"},
    "renamed": {"brokerClusterName": "New"},
}


@define
class FakeServer:
    """`traits` has the keys of `FEATURES`, and `ours`, `proxy`, `grpc`, `down` or `broken`."""

    traits: set[str] = field(converter=lambda text: set(text.split()))
    users: dict[str, access.UserInfo] = field(factory=dict)
    rules: dict[str, tuple] = field(factory=dict)

    def add(self, name, *entries, **fields):
        fields = {"password": f"secret of {name}", "user_type": "Normal"} | fields
        self.users[name] = access.UserInfo(username=name, **fields)
        if entries:
            self.rules[name] = parse_acl(acl(*entries))
        return self

    @property
    def settings(self):
        settings = {"brokerClusterName": "Old"}
        for trait in self.traits:
            settings |= FEATURES.get(trait, {})
        return settings

    def respond(self, request, body):
        if "down" in self.traits:
            raise Unreachable("127.0.0.1:1", "connection refused")
        if isinstance(request, GetBrokerConfig):
            return encode_settings(self.settings)
        if not self.traits & {"users", "plain"}:
            assert "ours" in self.traits, "Apache would respond with a NullPointerException"
            raise ResponseError(ResponseCode.NO_PERMISSION, "access.key_file is not set")
        match request:
            case access.ListUsers():
                hidden = {"password": None} if "ours" in self.traits else {}
                return _array(evolve(user, **hidden) for user in self.users.values())
            case access.ListAcls():
                assert self.traits & {"policies", "ours"}
                return _array(to_acl_info(*pair) for pair in self.rules.items())
            case access.CreateUser() if "broken" in self.traits:
                remark = "java.lang.IllegalStateException: no space, org.apache.A.b(A.java:7)"
                raise ResponseError(ResponseCode.SYSTEM_ERROR, remark)
            case access.CreateUser(username=name):
                self.users[name] = decode_body(access.UserInfo, body)
            case access.CreateAcl(subject=subject):
                name = subject.removeprefix("User:")
                rules = (*self.rules.get(name, ()), *parse_acl(decode_body(access.AclInfo, body)))
                self.rules[name] = tuple({rule.key: rule for rule in rules}.values())
        return b""


def _array(records):
    return b"[%s]" % b",".join(map(encode_body, records))


@define
class FakeAdmin:
    servers: dict[str, FakeServer]
    user = "root"

    async def _ask(self, address, request, body, **_options):
        return SimpleNamespace(body=self.servers[address].respond(request, body))


async def ask_as(server, credentials, request, body):
    """Replaces `Server._ask_as`."""
    fake = server.group.admin.servers[server.group.address]
    if credentials:
        user = fake.users.get(credentials.access_key)
        if user is None or user.password != credentials.secret_key:
            raise ResponseError(ResponseCode.NO_PERMISSION, "authentication failed")
    fake.respond(request, body)


def view_of(source, *targets, abandoned=(), **options):
    """Return a migration from the group `old` to the members of the group `new`."""
    addresses = {number: f"new-{number}" for number in range(len(targets))}
    admin = FakeAdmin({"old-0": source, **dict(zip(addresses.values(), targets, strict=True))})

    def group(name, server):
        version = "V4_9_7" if "plain" in server.traits else "V5_5_0"
        proxies = {PROXY_GROUP: SimpleNamespace(connection_set=["a proxy"])}
        return BrokerGroup(
            readers={},
            admin=admin,
            name=name,
            address=f"{name}-0",
            settings=server.settings,
            runtime={
                "dledgerVersion" if "ours" in server.traits else "brokerVersionDesc": version,
                "hasGrpcClients": str("grpc" in server.traits).lower(),
            },
            all_topics={},
            topics={"T": None},
            static_topics=frozenset(),
            groups={},
            forbidden_groups=frozenset(),
            offsets={},
            consumers=proxies if "proxy" in server.traits else {},
        )

    return ClusterView(
        migration=Migration(
            admin=admin,
            source="old",
            target="new",
            settle_s=0,
            abandoned=frozenset(abandoned),
            users=UserOptions(**options),
        ),
        source=group("old", source),
        target=group("new", targets[0]),
        registered={"new": BrokerData(broker_name="new", broker_addrs=addresses)},
        order_entries={},
    )
