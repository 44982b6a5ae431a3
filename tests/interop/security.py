"""Starts clusters with or without access control and TLS, and gives programs access to them."""

import json
import os
import secrets
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

import trio
import trustme
from attrs import frozen
from grants import Grants
from programs import Program, Transport

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.admin import Admin
from dledger_py.client.credentials import Credentials
from dledger_py.client.transport.addresses import parse_address
from dledger_py.client.transport.connection import Connection, open_connection
from dledger_py.cluster.local import LocalCluster
from dledger_py.cluster.security import shared_settings
from dledger_py.remoting.commands.access import (
    AclInfo,
    CreateAcl,
    CreateUser,
    PolicyEntryInfo,
    PolicyInfo,
    UserInfo,
)
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.route_requests import GetRoute
from dledger_py.remoting.secret_files import create_secret_file
from dledger_py.remoting.wire.schema import Request

PROBE = "no-such-topic"
"""A topic whose route every user may request. The response shows whether the name server has the
user's policies.
"""

CHANGE_TIMEOUT_S = 30.0
OK, TRY_AGAIN, NO_PERMISSION, NO_TOPIC = 0, 14, 16, 17


@frozen
class Access:
    """Access to an unsecured cluster."""

    def admin(self, namesrv: str) -> Admin:
        return Admin(namesrv)

    def open_connection(self, address: str) -> AbstractAsyncContextManager[Connection]:
        return open_connection(*parse_address(address))

    async def admit(self, user: str, grants: Grants) -> Mapping[str, str]:
        """Return the environment for a program that has the permissions in `grants`."""
        return os.environ


OPEN = Access()


@frozen(kw_only=True)
class SecureAccess(Access):
    """Access to a secured cluster.

    The driver signs with the cluster key, and each program is a separate normal user.
    """

    cluster: LocalCluster
    credentials: Credentials
    ca: Path

    def admin(self, namesrv: str) -> Admin:
        return self.cluster.admin()

    def open_connection(
        self, address: str, user: Credentials | None = None
    ) -> AbstractAsyncContextManager[Connection]:
        return open_connection(
            *parse_address(address), credentials=user or self.credentials, tls=self._context()
        )

    async def admit(self, user: str, grants: Grants) -> Mapping[str, str]:
        return environment(await self.create_user(user, grants), self.ca)

    async def create_user(self, name: str, grants: Grants, kind: str = "Normal") -> Credentials:
        """Create a user, and return once the name server knows the user and its grants."""
        user = Credentials(access_key=name, secret_key=secrets.token_hex(16))
        entries = tuple(
            PolicyEntryInfo(resource=resource, actions=tuple(actions.split()), decision="Allow")
            for resource, actions in {**grants, f"Topic:{PROBE}": "Get"}.items()
        )
        info = UserInfo(username=name, password=user.secret_key, user_type=kind)
        acl = AclInfo(subject=f"User:{name}", policies=(PolicyInfo(entries=entries),))
        with trio.fail_after(CHANGE_TIMEOUT_S):
            for group, leader in (await self.cluster.wait_leaders()).items():
                address = self.cluster.layout.group_addresses(group)[leader]
                async with self.open_connection(address) as broker:
                    await _repeat(broker, CreateUser(username=name), encode_body(info), TRY_AGAIN)
                    await broker.call(CreateAcl(subject=acl.subject), encode_body(acl))
            async with self.open_connection(self.cluster.namesrv_address, user) as namesrv:
                await _repeat(namesrv, GetRoute(topic=PROBE), b"", NO_PERMISSION)
        return user

    def refusals(self) -> set[str]:
        """Return the denials in the servers' logs."""
        return {
            "user {user!r}, request {code}: {reason}".format_map(json.loads(line))
            for log in (self.cluster.directory / "logs").glob("*.log")
            for line in log.read_text().splitlines()
            if '"access.refused"' in line
        }

    def _context(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self.ca)


def environment(user: Credentials | None, ca: Path | None) -> Mapping[str, str]:
    """Return an environment in which a program signs as `user` and, if it can, trusts `ca`."""
    variables = dict(os.environ)
    if user is not None:
        variables |= {"INTEROP_ACCESS_KEY": user.access_key, "INTEROP_SECRET_KEY": user.secret_key}
    if ca is not None:
        java = (
            "-Dtls.enable=true -Dtls.test.mode.enable=false -Dtls.client.authServer=true"
            f' -Dtls.client.trustCertPath="{ca}"'
        )
        variables |= {"INTEROP_TLS": "true", "JDK_JAVA_OPTIONS": java}
    return variables


@asynccontextmanager
async def open_cluster(
    folder: Path,
    program: Program,
    *,
    groups: int,
    secure: bool,
    stable_address: bool = False,
    write_only_names: bool = False,
    settings: Mapping[str, str] = {},
) -> AsyncIterator[tuple[LocalCluster, Access]]:
    """Run a cluster with elected leaders. If `secure`, it is as strict as `program` supports."""
    if secure:
        access = _secured(folder, program, groups)
        cluster = access.cluster
    else:
        cluster, access = LocalCluster(folder, groups=groups), OPEN
    cluster.settings = {**cluster.settings, **settings}
    cluster.stable_address = stable_address
    if write_only_names:
        cluster.namesrv_settings = {**shared_settings(cluster.settings), "write_only_names": "true"}
    async with cluster.running():
        await cluster.wait_leaders()
        await cluster.wait_preferred()
        yield cluster, access


def _secured(folder: Path, program: Program, groups: int) -> SecureAccess:
    folder.mkdir()
    keys = ClusterKeys.create(folder / "cluster.key")
    authority = trustme.CA()
    authority.cert_pem.write_to_path(folder / "ca.pem")
    issued = authority.issue_cert("127.0.0.1")
    issued.cert_chain_pems[0].write_to_path(folder / "server.pem")
    create_secret_file(folder / "server.key", issued.private_key_pem.bytes().decode())
    settings = {
        "access.mode": "enforcing",
        "access.key_file": str(folder / "cluster.key"),
        "tls.mode": "permissive" if program.transport is Transport.PLAIN else "enforcing",
        "tls.certificate": str(folder / "server.pem"),
        "tls.key": str(folder / "server.key"),
        "tls.ca": str(folder / "ca.pem"),
        "tls.connect": "true",
    }
    return SecureAccess(
        cluster=LocalCluster(folder, groups=groups, settings=settings),
        credentials=Credentials(access_key=SERVER_USER, secret_key=keys.server_secrets[0]),
        ca=folder / "ca.pem",
    )


async def _repeat(connection: Connection, request: Request, body: bytes, not_yet: int) -> None:
    accept = (OK, NO_TOPIC, not_yet)
    while (await connection.call(request, body, accept=accept)).code == not_yet:  # noqa: ASYNC110
        await trio.sleep(0.1)
