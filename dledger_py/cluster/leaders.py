"""Asking a name server who is there: all that a cluster knows of its servers' protocol."""

from collections.abc import Mapping

from dledger_py.client.errors import ClientError, TlsFailed
from dledger_py.cluster.security import SecurityFiles

ASK_TIMEOUT_S = 1.0
"""A name server on this machine answers within a millisecond; this is for one that is paused."""


async def addresses_by_group(
    namesrv_address: str, security: SecurityFiles | None = None
) -> Mapping[str, Mapping[int, str]]:
    """Each group's addresses by broker id, 0 being the leader; empty if the name server does not
    answer. **Raises** TlsFailed, InvalidSetting."""
    admin = (security or SecurityFiles()).admin(namesrv_address, ASK_TIMEOUT_S)
    try:
        groups = (await admin.cluster_info()).broker_addr_table
    except TlsFailed:
        raise
    except ClientError:
        return {}
    return {name: group.members for name, group in groups.items()}
