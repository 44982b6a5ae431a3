from functools import partial

import pytest

from dledger_py.remoting.inbound import ServerLimits
from tests.teams.cluster import LIMIT, open_cluster


@pytest.fixture
async def cluster(tmp_path, monkeypatch, instant_syncs):
    """Run a cluster with two teams. The limits that servers read only at startup are `LIMIT`."""
    limits = partial(ServerLimits, connections_max=LIMIT)
    monkeypatch.setattr("dledger_py.remoting.server.ServerLimits", limits)
    monkeypatch.setattr("dledger_py.broker.state.transactions.HALF_MESSAGES_MAX", LIMIT)
    monkeypatch.setattr("dledger_py.broker.monitoring.checks.CHECK_INTERVAL_S", 0.05)
    async with open_cluster(tmp_path) as opened:
        yield opened


@pytest.fixture(params=["remoting", "grpc"])
def protocol(request):
    return request.param


@pytest.fixture
async def a(cluster, protocol):
    """Return a connection of team A."""
    return await cluster.dial("a", protocol)
