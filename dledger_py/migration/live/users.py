"""Copies users and their policies, so that the target accepts the source's clients."""

from collections.abc import Callable
from typing import TypeVar

from dledger_py.client.errors import MalformedAnswer
from dledger_py.migration.errors import MigrationRefused
from dledger_py.migration.live.broker_group import BrokerGroup
from dledger_py.migration.live.cluster_view import listing
from dledger_py.remoting.commands.access import (
    AclInfo,
    CreateAcl,
    CreateUser,
    ListAcls,
    ListUsers,
    UserInfo,
)
from dledger_py.remoting.commands.json_bodies import (
    MalformedBody,
    decode_parsed,
    encode_body,
    parse,
)

RecordT = TypeVar("RecordT")


async def copy_users(
    source: BrokerGroup, target: BrokerGroup, report: Callable[[str], None]
) -> None:
    """Create the users that the target lacks, and copy the policies of users who have none there.

    **Raises** MigrationRefused if a user is missing and the source does not reveal its secret key.
    """
    if source.is_enabled("aclEnable"):
        report(
            f"Note: {source.name} keeps its users in plain_acl.yml, which this command cannot "
            f"read. Import that file into {target.name} before you move any writes."
        )
    if not source.is_enabled("authenticationEnabled"):
        return
    if not target.is_enabled("authenticationEnabled"):
        report(
            f"Note: {source.name} authenticates its clients, but {target.name} does not, so no "
            "users were copied."
        )
        return
    existing = {user.username for user in await _list(target, ListUsers(), UserInfo)}
    users = await _list(source, ListUsers(), UserInfo)
    missing = [user for user in users if user.username not in existing]
    if hidden := sorted(user.username or "" for user in missing if not user.password):
        raise MigrationRefused(
            f"{source.name} does not reveal the secret keys of these users: {listing(hidden)}; "
            f"create them on {target.name} with createUser, and run the command again"
        )
    for user in missing:
        request = CreateUser(username=user.username or "")
        await target.admin.ask(target.address, request, encode_body(user))
        report(f"Copied the user {user.username}.")
    subjects = {acl.subject for acl in await _list(target, ListAcls(), AclInfo)}
    for acl in await _list(source, ListAcls(), AclInfo):
        if acl.subject not in subjects:
            await target.admin.ask(target.address, CreateAcl(subject=acl.subject), encode_body(acl))
            report(f"Copied the policies of {acl.subject}.")


async def _list(
    broker_group: BrokerGroup, request: ListUsers | ListAcls, kind: type[RecordT]
) -> list[RecordT]:
    reply = await broker_group.admin.ask(broker_group.address, request)
    try:
        return [decode_parsed(kind, item) for item in parse(reply.body or b"[]")]
    except MalformedBody as error:
        raise MalformedAnswer(broker_group.address, str(error)) from error
