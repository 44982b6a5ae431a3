"""Tests of which address a client gets for a broker on the name server's machine."""

import pytest

from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.namesrv.loopback import for_client
from dledger_py.remoting.commands.routes import BrokerData


@pytest.mark.parametrize(
    ("shown_as", "reached", "host"),
    [
        ("", "172.17.0.1", "127.0.0.1"),
        ("auto", "172.17.0.1", "172.17.0.1"),
        ("auto", "fd00::1", "[fd00::1]"),
        ("laptop", "172.17.0.1", "laptop"),
        ("laptop", "127.0.0.1", "127.0.0.1"),
    ],
)
def test_only_loopback_addresses_are_replaced_and_only_for_remote_clients(shown_as, reached, host):
    group = BrokerData(cluster="c", broker_name="a", broker_addrs={0: "127.0.0.1:1", 1: "far:2"})

    assert {0: f"{host}:1", 1: "far:2"} == for_client(group, shown_as, reached).broker_addrs


@pytest.mark.parametrize("shown_as", ["0.0.0.0", "::", "laptop:10911", "a b", "http://laptop"])
def test_an_invalid_host_is_rejected(shown_as):
    with pytest.raises(ValueError, match="without a port"):
        NamesrvConfig(loopback_brokers_as=shown_as)
