"""Queries a name server for registered members, and the leaders for their peers."""

from collections.abc import Mapping, Set

from dledger_py.admin import Admin
from dledger_py.client.errors import ClientError, TlsFailed
from dledger_py.cluster.security import SecurityFiles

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
    admin = (security or SecurityFiles()).admin(namesrv_address, REQUEST_TIMEOUT_S)
    try:
        groups = (await admin.cluster_info()).broker_addr_table
    except TlsFailed:
        raise
    except ClientError:
        return {}
    return {name: group.members for name, group in groups.items()}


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
