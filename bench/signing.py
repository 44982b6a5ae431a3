"""Sets up a cluster that enforces access control, with a normal user for the load generator."""

import secrets
import ssl
from pathlib import Path
from typing import Any, Final

import trio

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from dledger_py.client.credentials import Credentials
from dledger_py.client.transport.connection import open_connection
from dledger_py.remoting.commands.access import (
    AclInfo,
    CreateAcl,
    CreateUser,
    PolicyEntryInfo,
    PolicyInfo,
    UserInfo,
)
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Request

USER: Final = "bench"
SETUP_TIMEOUT_S: Final = 60
RETRY_DELAY_S: Final = 0.1  # A new broker group rejects new users until it has a leader.


def enforcing_settings(key_file: Path) -> list[str]:
    """Return the broker settings as `KEY=VALUE` strings."""
    return ["access.mode=enforcing", f"access.key_file={key_file}"]


async def add_publisher(
    broker: str, keys: ClusterKeys, topic: str, tls: ssl.SSLContext | None = None
) -> Credentials:
    """Create the topic and a user whose only permission is to publish to it."""
    host, _, port = broker.rpartition(":")
    secret, subject = secrets.token_urlsafe(), f"User:{USER}"
    entry = PolicyEntryInfo(resource=f"Topic:{topic}", actions=("Pub",), decision="Allow")
    acl = AclInfo(subject=subject, policies=(PolicyInfo(entries=(entry,)),))
    requests: list[tuple[Request[Any], bytes]] = [
        (CreateUser(username=USER), encode_body(UserInfo(username=USER, password=secret))),
        (CreateAcl(subject=subject), encode_body(acl)),
        (CreateTopic(topic=topic, read_queue_nums=4, write_queue_nums=4, perm=6), b""),
    ]
    accept = (ResponseCode.SUCCESS, ResponseCode.SERVICE_NOT_AVAILABLE)
    server = Credentials(SERVER_USER, keys.server_secrets[0])
    with trio.fail_after(SETUP_TIMEOUT_S):
        async with open_connection(host, int(port), credentials=server, tls=tls) as connection:
            for request, body in requests:
                while (await connection.call(request, body, accept=accept)).code:  # noqa: ASYNC110
                    await trio.sleep(RETRY_DELAY_S)
    return Credentials(USER, secret)
