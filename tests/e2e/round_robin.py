"""A local cluster behind HAProxy, which picks ready members in turn and never cuts a connection.

This is the simplest load balancer that a stable address supports.
"""

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest
import trio

from dledger_py.cluster.local import LocalCluster
from dledger_py.cluster.ports import PortReservations
from tests.polling import wait_next_poll

CONFIG = """\
defaults
    mode tcp
    timeout client 5m
    timeout server 5m
    timeout connect 400ms
    timeout check 1s
    retries 3
    option redispatch 1

listen brokers
    bind {address}
    balance roundrobin
    option httpchk GET /readyz
    default-server inter 500ms fastinter 100ms rise 1 fall 2
"""


@asynccontextmanager
async def open_round_robin_cluster(folder: Path) -> AsyncIterator[LocalCluster]:
    """Yield the cluster once `dledger health` reports no findings."""
    haproxy = shutil.which("haproxy") or shutil.which("haproxy", path="/usr/sbin")
    if haproxy is None:
        pytest.fail("haproxy is needed: apt-get install haproxy")
    with closing(PortReservations()) as ports:
        address = f"127.0.0.1:{ports.reserve_any()}"
        cluster = LocalCluster(folder, metrics=True, settings={"stable_address": address})
        async with cluster.running(), trio.open_nursery() as nursery:
            config = folder / "haproxy.cfg"
            config.write_text(CONFIG.format(address=address) + _servers(cluster))
            nursery.start_soon(trio.run_process, [haproxy, "-q", "-db", "-f", config])
            await wait_healthy(cluster)
            yield cluster
            nursery.cancel_scope.cancel()


async def wait_healthy(cluster: LocalCluster) -> None:
    with trio.fail_after(60):
        while (await cluster.admin().health()).findings:
            await wait_next_poll()


def _servers(cluster: LocalCluster) -> str:
    probe_ports = {node: at.rpartition(":")[2] for node, at in cluster.layout.metrics.items()}
    return "".join(
        f"    server {node} {member.address} check port {probe_ports[node]}\n"
        for node, member in cluster.members.items()
    )
