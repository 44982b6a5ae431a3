"""Tests that the HAProxy and keepalived files agree with the installation guide.

`make chaos SCENARIO=machines` runs HAProxy and keepalived with these files.
"""

import ast
import re
import runpy
import struct
from pathlib import Path

import pytest

from chaos.machines import guide
from dledger_py.broker.pop.invisible_time import INVISIBLE_MS_MAX
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.monitoring.endpoint import Endpoint
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.remoting.proxy_protocol import TrustedBalancers
from dledger_py.runtime.settings import load
from tests.docs.pages import ROOT, read

INSTALL = read("docs/guide/operations/load-balancer.md")
DEPLOYMENT = read("docs/reference/deployment.md")
HAPROXY = (ROOT / "deploy/haproxy/haproxy.cfg").read_text()
KEEPALIVED = (ROOT / "deploy/keepalived/keepalived.conf").read_text()
SCRIPT_FILE = ROOT / "deploy/keepalived/reset-connections.py"
SCRIPT = runpy.run_path(str(SCRIPT_FILE))


def section(title: str) -> str:
    return re.search(rf"^{title}\n((?:    .*\n)+)", HAPROXY, re.MULTILINE)[1]


def ports_of(text: str) -> list[int]:
    return [int(port) for port in re.findall(r"bind :(\d+)", text)]


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


def configured(node: str, folder: Path) -> tuple[BrokerConfig, NamesrvConfig]:
    guide.write_configuration(node, folder)
    return (
        load(BrokerConfig, folder / "dledger/broker.toml"),
        load(NamesrvConfig, folder / "dledger/namesrv.toml"),
    )


def test_the_files_in_deploy_are_those_generated_for_the_first_machine(tmp_path: Path) -> None:
    guide.write_configuration("n0", tmp_path)

    for name, folder in guide.FOLDERS.items():
        shipped = (ROOT / "deploy" / folder / name).read_text()
        assert (tmp_path / folder / name).read_text() == shipped, "Run `make deploy-files`."


@pytest.mark.parametrize(("node", "host"), guide.ADDRESSES.items())
def test_haproxy_connects_to_the_addresses_that_the_servers_listen_on(
    node: str, host: str, tmp_path: Path
) -> None:
    broker, namesrv = configured(node, tmp_path)
    probes = f"{host}:{port_of(broker.metrics.listen)}"
    expected = {
        "broker-a.members": broker.listen,
        "grpc": broker.proxy_config().listen,
        **dict.fromkeys(("ready", "live"), probes),
        **dict.fromkeys(("broker-a.leader", "broker-a.ready", "broker-a.live"), probes),
    }

    for backend, address in expected.items():
        found = re.findall(rf"server {node}\S* (\S+)", section(f"backend {backend}"))
        assert {address} == set(found), backend
    assert {node} == set(re.findall(rf"server {node}\S* \S+ track \S+/(\w+)", HAPROXY))
    assert (
        f"{host}:{port_of(namesrv.listen)} check port {port_of(namesrv.metrics.listen)} " in HAPROXY
    )
    assert f"peer {node} {host}:" in HAPROXY


def test_haproxy_keeps_a_frozen_worker_connected_and_probes_its_machine() -> None:
    (hours,) = re.findall(r"timeout tunnel (\d+)h", section("backend broker-a.members"))

    assert int(hours) * 3_600_000 > INVISIBLE_MS_MAX
    assert "option clitcpka" in section("frontend broker-a.clients")


def test_the_servers_trust_the_proxy_header_and_always_receive_it(tmp_path: Path) -> None:
    for server in configured("n0", tmp_path):
        trusted = TrustedBalancers(server.proxy_protocol_from)
        assert all(host in trusted for host in guide.ADDRESSES.values())
    for backend in re.findall(r"default_backend (\S+)", HAPROXY):
        text = section(f"backend {backend}")
        assert text.count("    server ") == text.count(" send-proxy-v2")


def test_the_documented_settings_need_no_change_for_a_new_machine(tmp_path: Path) -> None:
    broker, namesrv = configured("n1", tmp_path)

    assert "10.0.0.4" in TrustedBalancers(broker.proxy_protocol_from)
    assert "10.0.0.4" in TrustedBalancers(namesrv.proxy_protocol_from)
    assert tuple(f"{name}:9876" for name in guide.NAMES) == broker.namesrv


def test_a_replacement_stops_the_old_load_balancer_instead_of_distrusting_it() -> None:
    page = read("docs/guide/operations/load-balancer.md").text
    runbooks = page[page.index("## Replace a machine") :].partition("When you remove a machine")[0]

    assert "proxy_protocol_from" not in runbooks.partition("2. Move")[2]
    assert "systemctl disable --now haproxy keepalived" in runbooks


def test_the_stable_address_is_haproxy_at_the_virtual_address(tmp_path: Path) -> None:
    broker, _ = configured("n0", tmp_path)
    host, port = broker.stable_address.split(":")

    assert [int(port), int(port) - 2] == ports_of(section("frontend broker-a.clients"))
    assert (guide.VIRTUAL_ADDRESS, guide.STABLE_PORT) == (host, int(port))
    assert f"{host}/32" in KEEPALIVED
    assert f'reset-connections.py {host}"' in KEEPALIVED
    assert f"{host}:{ports_of(section('frontend namesrv'))[0]}" == guide.NAMESRV
    assert f"`{guide.NAMESRV}`" in INSTALL.text


def test_each_haproxy_port_is_documented_and_never_refuses_connections() -> None:
    rules = (ROOT / "deploy/keepalived/clients.nft").read_text()
    (address, ports), (same, broker_ports) = re.findall(r"saddr (\S+) tcp sport \{(.*?)\}", rules)
    rows = re.findall(r"^\| (\d+) \| HAProxy:", DEPLOYMENT.text, re.MULTILINE)

    assert guide.VIRTUAL_ADDRESS == address == same
    assert ports_of(section("frontend broker-a.clients")) == list(map(int, broker_ports.split(",")))
    assert set(ports_of(HAPROXY)) == set(map(int, ports.split(","))) == set(map(int, rows))


async def test_the_probes_that_haproxy_checks_exist() -> None:
    paths = set(re.findall(r"httpchk GET (\S+)", HAPROXY))
    statuses = {path: (await Endpoint().respond(path))[0] for path in paths}

    assert {
        "/leader/broker-a": 503,
        "/readyz/broker-a": 503,
        "/readyz": 503,
        "/livez": 200,
    } == statuses


def test_the_script_reads_the_table_that_haproxy_writes() -> None:
    listing = (
        "# table: balancers/connections, type: string, size:204800, used:2\n"
        "0x5581d3a0c2b0: key=10.0.0.100/51234/10901 use=0 exp=178211 bytes_in_cnt=5120\n"
        "0x5581d3a0c4f0: key=192.168.100.200/40000/9866 use=1 exp=90000 bytes_in_cnt=0\n"
    )

    assert [("10.0.0.100", 51234, 10901), ("192.168.100.200", 40000, 9866)] == SCRIPT[
        "parse_connections"
    ](listing)
    assert {"%ci/%cp/%fp"} == set(re.findall(r"set-var-fmt\S+ (\S+)", HAPROXY))
    assert {SCRIPT["TABLE"]} == set(re.findall(r"track-sc0 \S+ table (\S+)", HAPROXY))
    assert f"stats socket {SCRIPT['HAPROXY_SOCKET']} " in HAPROXY


@pytest.mark.parametrize("client_port", [1, 40000, 65535])
def test_the_script_builds_an_acknowledgement_with_a_valid_checksum(client_port: int) -> None:
    segment = SCRIPT["segment"](("10.0.0.10", 10901), ("192.168.100.200", client_port))
    pseudo_header = bytes([10, 0, 0, 10, 192, 168, 100, 200, 0, 6, 0, len(segment)])
    total = sum(struct.unpack("!16H", pseudo_header + segment))

    assert (10901, client_port, 0, 0, 0x50, 0x10) == struct.unpack_from("!HHIIBB", segment)
    assert 0xFFFF == (total & 0xFFFF) + (total >> 16)


def test_the_script_for_keepalived_has_the_syntax_of_the_distributions_python() -> None:
    assert ast.parse(SCRIPT_FILE.read_text(), feature_version=(3, 11)).body
