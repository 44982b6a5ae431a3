"""Directs requests to the masters of Apache's broker groups.

Apache's slaves forward nothing. They reject sends, but accept offset commits and grant queue locks
that the master never sees. Everything except a read must therefore go to the master.

The client normally knows a broker group's software from an earlier response (see `software`). It
sends a probe only if no member has responded yet and a wrong guess could lose or duplicate data.

See also: `member_choice`, which chooses the member for reads and for dledger-py's broker groups.
"""

from contextlib import suppress
from typing import Final

import anyio

from dledger_py.client.errors import ClientClosed, ClientError, TlsFailed, Unreachable
from dledger_py.client.transport.connection import Connection
from dledger_py.client.transport.pool import Pool
from dledger_py.client.transport.route_tables import BrokerGroup
from dledger_py.client.transport.tasks import open_tasks
from dledger_py.remoting.commands.capabilities import GetFeatureLevel
from dledger_py.remoting.wire.frame import Frame

FIRST_RESPONSE_WAIT_S: Final = 0.5
"""How long the first request to a broker group may go unanswered before its other members are
probed. The probe has to finish before the attempt times out.
"""

PEER_PROBE_TIMEOUT_S: Final = 1.0
"""How long to wait for the other members of a broker group whose first contact has failed.

The limit is short because it delays the failover if the whole group is unresponsive.
"""


def is_apache(pool: Pool, group: BrokerGroup) -> bool:
    """Check whether *group* is known to consist of Apache's brokers."""
    software = pool.software(group.addresses) if pool.has_met_apache else None
    return software is not None and software.is_apache


def master_of(group: BrokerGroup) -> str:
    """Return the master's address. **Raises** Unreachable if the route lists none."""
    if group.leader is None:
        raise Unreachable(
            f"broker group {group.name!r}",
            "it has no master, and Apache's slaves serve only reads",
        )
    return group.leader


async def first_exchange(
    pool: Pool,
    group: BrokerGroup,
    connection: Connection,
    request: tuple[int, bytes],
    *,
    timeout_s: float,
    deadline: float,
) -> Frame:
    """Send a request id and its frame to a group of unknown kind, and return the response.

    Only *deadline* applies if the group turns out to be Apache's. The same holds for a group with
    one member in a cluster that has Apache's servers, since no other member could take over.
    """
    opaque, data = request
    apache_timeout_s = deadline - anyio.current_time()
    if len(group.addresses) == 1:
        if pool.has_met_apache:
            timeout_s = apache_timeout_s
        connection.extend_if_apache(opaque, apache_timeout_s)
        return await connection.exchange(opaque, data, timeout_s, deadline)

    async def probe_peers() -> None:
        await anyio.sleep(FIRST_RESPONSE_WAIT_S)
        with suppress(ClientClosed):
            await identify_by_peers(pool, group, connection.address)
        if is_apache(pool, group):
            connection.assume_apache()

    async with open_tasks() as tasks:
        tasks.start_soon(probe_peers, name=f"identify {group.name}")
        connection.extend_if_apache(opaque, apache_timeout_s)
        return await connection.exchange(opaque, data, timeout_s, deadline)


async def identify(connection: Connection, timeout_s: float) -> None:
    """Set `connection.software` by sending a harmless request. Any response will do.

    **Raises** Unreachable if the server does not respond.
    """
    try:
        await connection.call(GetFeatureLevel(), timeout_s=timeout_s)
    except ClientClosed, TlsFailed:
        raise
    except ClientError as error:
        if connection.software is None:
            raise Unreachable(connection.address, str(error)) from error


async def identify_by_peers(pool: Pool, group: BrokerGroup, failed_address: str) -> None:
    """Try to identify an unknown *group* by probing its members other than *failed_address*."""
    if pool.software(group.addresses) is not None:
        return
    with anyio.move_on_after(PEER_PROBE_TIMEOUT_S):
        for address in group.addresses:
            if address != failed_address:
                with suppress(Unreachable):
                    await identify(await pool.get(address), PEER_PROBE_TIMEOUT_S)
                    return
