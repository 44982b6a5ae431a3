"""Reads the supervision trees of a cluster's members and name servers."""

from collections.abc import Sequence
from functools import partial
from typing import Final

from attrs import evolve, frozen

from dledger_py.admin.base import BaseAdmin
from dledger_py.admin.records import MemberState, NameServerState
from dledger_py.admin.requests.requester import ask_for, map_concurrently
from dledger_py.client.errors import ClientError, ResponseError
from dledger_py.remoting.commands.tasks import GetTaskTree, TaskList, TaskState
from dledger_py.remoting.wire.codes import ResponseCode

_UNKNOWN_CODE: Final = ResponseCode.REQUEST_CODE_NOT_SUPPORTED


@frozen(kw_only=True)
class ServerTree:
    """The supervision tree of one member or name server, or the reason why it is unknown."""

    address: str
    """The address of the server, or empty if it is unknown."""
    broker_name: str = ""
    """The name of a member's broker group, or empty for a name server."""
    node: str = ""
    """The name of a member, or empty if it is unknown."""
    tasks: tuple[TaskState, ...] = ()
    """The tasks. Each branch is followed by its contents."""
    failure: str | None = None
    """The reason why the server did not respond, or None if it did."""
    is_supported: bool = True
    """Whether the server knows the request. Release 0.11 and Apache's servers do not."""

    @property
    def server(self) -> str:
        """The server's name, such as `n0 of broker-a` or `name server 10.0.0.1:9876`."""
        if not self.broker_name:
            return f"name server {self.address}"
        return f"{self.node or self.address or 'the members'} of {self.broker_name}"

    @property
    def is_failing(self) -> bool:
        """Whether one of the server's chores keeps crashing."""
        return any(task.is_failing for task in self.tasks)

    @property
    def absence(self) -> str:
        """Why there is no tree, or empty if there is one."""
        if not self.is_supported:
            return "it does not report its tasks, because it runs release 0.11 or Apache RocketMQ"
        return self.failure or ""


async def trees_of(
    admin: BaseAdmin, members: Sequence[MemberState], name_servers: Sequence[NameServerState]
) -> tuple[ServerTree, ...]:
    """Return the trees of these servers. Those that are known to be down are not contacted."""
    servers = [
        ServerTree(
            address=member.address,
            broker_name=member.broker_name,
            node=member.node,
            failure=member.failure,
        )
        for member in sorted(members, key=lambda member: (member.broker_name, member.node))
    ]
    servers += [
        ServerTree(address=server.address, failure=str(server.error) if server.error else None)
        for server in name_servers
    ]
    return await map_concurrently(servers, partial(_with_tasks, admin))


async def _with_tasks(admin: BaseAdmin, server: ServerTree) -> ServerTree:
    if server.failure is not None:
        return server
    try:
        response = await ask_for(admin, server.address, GetTaskTree(), TaskList)
    except ClientError as error:
        if isinstance(error, ResponseError) and error.code == _UNKNOWN_CODE:
            return evolve(server, is_supported=False)
        return evolve(server, failure=str(error))
    return evolve(server, tasks=response.tasks)
