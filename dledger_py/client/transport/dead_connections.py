"""Finds the connections that have died silently, for example because a NAT has forgotten them.

Silence proves nothing while a long poll is waiting, so a silent connection is probed with a small
request if anything is expected on it. The probe's timeout aborts the connection, within four
seconds of its last response. Connections usually die together, so while one of them stays silent,
the idle ones are probed too. The next attempt then does not have to wait for each of them in turn.

Apache's servers are probed only after `APACHE_SILENCE_TIMEOUT_S`; see `connection`.
"""

from collections.abc import Awaitable, Callable, Collection
from typing import Final

import anyio

from dledger_py.client.transport.connection import APACHE_SILENCE_TIMEOUT_S, Connection

CHECK_INTERVAL_S: Final = 1.0
"""A connection is silent if it has received nothing since the previous check."""


async def probe_silent(
    connections: Collection[Connection],
    may_be_apache: Callable[[Connection], bool],
    sleep: Callable[[float], Awaitable[None]] = anyio.sleep,
) -> None:
    """Probe *connections*, which is a live view, until it is empty."""
    awaited: set[Connection] = set()
    while connections:
        await sleep(CHECK_INTERVAL_S)
        silent = [
            connection
            for connection in connections
            if connection.silent_s()
            > (APACHE_SILENCE_TIMEOUT_S if may_be_apache(connection) else CHECK_INTERVAL_S)
        ]
        is_suspicious = not awaited.isdisjoint(silent)
        awaited = {connection for connection in silent if connection.is_awaited}
        for connection in silent:
            if is_suspicious or connection in awaited:
                connection.probe()
