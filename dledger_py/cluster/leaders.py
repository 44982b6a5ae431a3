"""Queries a name server for registered members, and the leaders for their peers."""

from collections.abc import Mapping, Sequence, Set

from dledger_py.admin import Admin
from dledger_py.client.errors import ClientError, TlsFailed
from dledger_py.cluster.security import SecurityFiles
from dledger_py.remoting.commands.routes import ClusterInfo

REQUEST_TIMEOUT_S = 1.0
"""The request timeout. It expires only if the name server is paused.

A running name server on this machine responds within a millisecond.
"""


async def addresses_by_group(
    namesrv_address: str, security: SecurityFiles | None = None
) -> Mapping[str, Mapping[int, str]]:
    """Return each broker group's addresses, keyed by broker id. The leader has id 0.

    The result is empty if the name server does not respond.

    **Raises** TlsFailed if the TLS handshake fails, or InvalidSetting if the security files are
    invalid.
    """
    groups = (await cluster_info(namesrv_address, security)).broker_addr_table
    return {name: group.members for name, group in groups.items()}


async def cluster_info(namesrv_address: str, security: SecurityFiles | None) -> ClusterInfo:
    """Return the name server's broker groups. `addresses_by_group` describes the failures."""
    admin = (security or SecurityFiles()).admin(namesrv_address, REQUEST_TIMEOUT_S)
    try:
        return await admin.cluster_info()
    except TlsFailed:
        raise
    except ClientError:
        return ClusterInfo(broker_addr_table={}, cluster_addr_table={})


def remaining_groups(names: Sequence[str], info: ClusterInfo) -> Sequence[str]:
    """Omit the groups that were removed for good, which never elect a leader, unless all were."""
    return [name for name in names if name not in (info.removed_groups or {})] or names


async def groups_that_know(admin: Admin, names: Set[str]) -> set[str]:
    """Return the broker groups whose leader has recorded all the other groups in *names*."""
    try:
        members = await admin.cluster_list()
    except ClientError:
        return set()
    return {
        member.broker_name
        for member in members
        if member.broker_id == 0
        and names <= {member.broker_name, *member.runtime.get("peerGroups", "").split(",")}
    }
