"""Reads the users of a server, and how the server checks its clients.

Apache's brokers store users whenever they have a metadata provider, because a proxy may check the
clients in their place. Each of them has its own table, whereas our members replicate one.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec
from attrs import evolve, field, frozen

from dledger_py.access.cluster_keys import SERVER_USER
from dledger_py.access.policies import Policies, PolicyRule, parse_acl
from dledger_py.access.users import User, split_secrets
from dledger_py.admin.access.plain_acl import PlainAccount
from dledger_py.admin.access.records import as_acls
from dledger_py.admin.broker_groups.settings import read_settings
from dledger_py.admin.definitions.broker_group import BrokerGroup
from dledger_py.admin.requests.requester import ask, decode_response
from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import Indefinite, ResponseError, Unreachable
from dledger_py.client.transport.addresses import parse_address
from dledger_py.client.transport.connection import open_connection
from dledger_py.client.transport.tls import find_context
from dledger_py.migration.errors import MigrationRefused, without_java_names
from dledger_py.migration.live.cluster_view import UserOptions
from dledger_py.migration.live.rights import Dialect, Rights
from dledger_py.remoting.commands.access import (
    AclInfo,
    GetUser,
    GetUserTable,
    ListAcls,
    ListUsers,
    UserInfo,
)
from dledger_py.remoting.commands.operations import GetBrokerRuntime
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Request

TRACE_TOPIC: Final = "Topic:RMQ_SYS_TRACE_TOPIC"

_WRONG_KEYS: Final = re.compile(
    r"authentication failed|signature failed|No acl config|not found|is disabled", re.IGNORECASE
)


@frozen(kw_only=True)
class Account:
    """A user of one server."""

    name: str
    secret: str | None = field(repr=False)
    """None if the server does not reveal it."""
    is_super: bool
    enabled: bool = True
    rules: tuple[PolicyRule, ...] = ()
    defect: str = ""
    """Why the user's policies could not be converted to `rules`."""


@frozen(kw_only=True)
class Server:
    """A server that has its own table of users. Our members count as one server."""

    group: BrokerGroup
    """The broker group, with the address and the settings of this server."""
    name: str

    @property
    def dialect(self) -> Dialect:
        if not self.group.is_apache:
            return Dialect.OURS
        numbers = re.findall(r"\d+", self.group.runtime.get("brokerVersionDesc", ""))
        version = tuple(map(int, numbers)) or (6,)  # An unknown release is called HIGHER_VERSION.
        if version < (5, 3, 3) and self.group.is_enabled("aclEnable"):
            return Dialect.PLAIN_ACL
        return Dialect.APACHE_5_3 if version <= (5, 3, 3) else Dialect.APACHE

    @property
    def has_plain_acl(self) -> bool:
        return self.dialect is Dialect.PLAIN_ACL

    @property
    def authenticates(self) -> bool:
        return self.has_plain_acl or self.group.is_enabled("authenticationEnabled")

    @property
    def authorizes(self) -> bool:
        return self.has_plain_acl or self.group.is_enabled("authorizationEnabled")

    @property
    def stores_policies(self) -> bool:
        return self._has_provider("authorizationMetadataProvider")

    @property
    def reveals_secrets(self) -> bool:
        """Whether Apache's proxy can look up the secrets of users here."""
        provider = self.group.settings.get("authenticationMetadataProvider", "")
        return self.group.is_apache and bool(provider.strip())

    @property
    def cluster(self) -> str:
        return self.group.settings.get("brokerClusterName", "")

    def rights(self, rules: tuple[PolicyRule, ...]) -> Rights:
        return Rights(rules=rules, dialect=self.dialect, cluster=self.cluster)

    def exempt_codes(self, setting: str) -> set[str]:
        """Return the request codes in one of Apache's whitelists."""
        return set(self.group.settings.get(setting, "").replace(",", " ").split())

    async def stores_users(self) -> bool:
        """Check whether the server is set up to store users."""
        if self.group.is_apache:
            return self._has_provider("authenticationMetadataProvider")
        try:
            await ask(self.group.admin, self.group.address, ListUsers())
        except ResponseError as error:
            is_unsupported = error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED
            return not (is_unsupported or "access.key_file is not set" in (error.remark or ""))
        return True

    async def read_accounts(self, options: UserOptions) -> Mapping[str, Account]:
        """Return the users of a server that stores users, by name.

        **Raises** MigrationRefused if they cannot be read.
        """
        if self.has_plain_acl:
            if not options.plain_acls:
                raise MigrationRefused(
                    f"{self.name} keeps its users in plain_acl.yml; pass each of its ACL files "
                    "with --plain-acl"
                )
            accounts = [account for file in options.plain_acls for account in file.accounts]
            return {account.name: _from_file(account) for account in reversed(accounts)}
        try:
            return await self._read_stored(options)
        except ResponseError as error:
            remedy = "" if self.group.is_apache else ", or pass its cluster key with --key-file"
            raise MigrationRefused(
                f"the users of {self.name} cannot be read ({without_java_names(error.remark)}); "
                f"run the command as one of its super users{remedy}"
            ) from error

    async def accepts(self, name: str, secret: str) -> bool | None:
        """Check a user's secret by signing a request. None means that the server does not check."""
        if self.group.is_apache and not self.authenticates:
            return None
        # Our brokers check requests for users in every mode.
        request = GetBrokerRuntime() if self.has_plain_acl else GetUser(username=name)
        try:
            await self._ask_as(Credentials(name, secret), request, b"")
        except ResponseError as error:
            if "has no permission" not in (error.remark or ""):
                if not _WRONG_KEYS.search(error.remark or ""):
                    raise
                return False
        return True

    async def change(self, request: Request[None], body: bytes) -> None:
        """Change a user or a policy."""
        if self.group.is_apache and not self.authenticates:
            # Such a broker still looks up the signer of a request, who may not exist there yet.
            await self._ask_as(None, request, body)
        else:
            await ask(self.group.admin, self.group.address, request, body)

    def _has_provider(self, setting: str) -> bool:
        is_built_in = not self.group.is_apache or self.has_plain_acl
        return is_built_in or bool(self.group.settings.get(setting, "").strip())

    async def _read_stored(self, options: UserOptions) -> dict[str, Account]:
        admin, address = self.group.admin, self.group.address
        body = (await ask(admin, address, ListUsers())).body
        users = decode_response(tuple[UserInfo, ...], body or b"[]", address)
        secrets = {user.username: user.password for user in users}
        if options.keys and admin.user == SERVER_USER:
            table = (await ask(admin, address, GetUserTable())).body
            for stored in msgspec.json.decode(table, type=list[User]):
                own = split_secrets(options.keys.decrypt(stored.name, stored.encrypted_secret))
                secrets[stored.name] = own[0].decode() if own else None
        body = (await ask(admin, address, ListAcls())).body if self.stores_policies else b""
        acls = decode_response(tuple[AclInfo, ...], body or b"[]", address)
        by_subject = {acl.subject: acl for acl in acls}
        return {
            user.username: _from_server(
                user, secrets[user.username], by_subject.get(f"User:{user.username}", AclInfo())
            )
            for user in users
            if user.username
        }

    async def _ask_as(
        self, credentials: Credentials | None, request: Request[Any], body: bytes
    ) -> None:
        admin = self.group.admin
        async with open_connection(
            *parse_address(self.group.address),
            connect_timeout_s=admin.timeout_s,
            credentials=credentials,
            tls=find_context(admin.tls),
        ) as connection:
            await connection.call(request, body, timeout_s=admin.timeout_s)


async def read_servers(group: BrokerGroup, addresses: Mapping[int, str]) -> list[Server]:
    """Return the servers of a group, given the addresses at which clients reach its members."""
    members = [group]
    for address in sorted(set(addresses.values()) - {group.address}):
        try:
            ((_, settings),) = await read_settings(group.admin, broker_address=address)
        except Unreachable, Indefinite:
            settings = group.settings  # The member is still needed if it has its own users.
        members.append(evolve(group, address=address, settings=settings))
    if not group.is_apache:  # The strictest member matters, because any member may become leader.
        strictest = max(members, key=lambda member: member.is_enabled("authenticationEnabled"))
        members = [evolve(group, settings=strictest.settings)]
    return [
        Server(
            group=member,
            name=group.name if len(members) == 1 else f"{group.name} at {member.address}",
        )
        for member in members
    ]


def _from_server(user: UserInfo, secret: str | None, acl: AclInfo) -> Account:
    account = Account(
        name=user.username or "",
        secret=secret or None,
        is_super=user.user_type == "Super",
        enabled=user.user_status != "disable",
    )
    try:
        has_entries = any(policy.entries for policy in acl.policies)
        return evolve(account, rules=parse_acl(acl)) if has_entries else account
    except ValueError as error:
        return evolve(account, defect=str(error))


def _from_file(account: PlainAccount) -> Account:
    rules = {rule.key: rule for acl in as_acls(account.entries) for rule in parse_acl(acl)}
    # ACL 1.0 lets every user send message traces.
    if not (account.super_user or Policies(rules.values()).allows(TRACE_TOPIC, ["Pub"], None)):
        listed = rules.get(("Custom", TRACE_TOPIC))
        rules["Custom", TRACE_TOPIC] = PolicyRule(
            policy_type="Custom",
            resource=TRACE_TOPIC,
            actions=("Pub", *(listed.actions if listed and listed.allows else ())),
            sources=(),
            allows=True,
        )
    return Account(
        name=account.name,
        secret=account.secret_key,
        is_super=account.super_user,
        rules=tuple(rules.values()),
    )
