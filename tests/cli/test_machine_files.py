"""Tests of `dledger machine files`. `make chaos SCENARIO=machines` runs the generated files."""

import json
import re
import socket

import pytest
import yaml
from attrs import evolve

from dledger_py.admin import Admin
from dledger_py.client.errors import Unreachable
from tests.admin.machines.model import Model

SETTINGS = {
    "namesrv": ["10.0.0.1:9876", "10.1.0.1:9876"],
    "stable_address": "10.0.0.10:10901",
    "proxy_protocol_from": ["10.0.0.1", "10.0.0.2"],
    "metrics.listen": "0.0.0.0:5557",
    "members.n0": "10.0.0.1:10911",
    "members.n1": "10.0.0.2:10911",
    "members.n2": "10.0.0.3:10911",
}
GROWN = "--machines=n0=10.0.0.1,n1=10.0.0.2,n3=10.0.0.4"


@pytest.fixture
def generate(dledger, tmp_path, monkeypatch):
    def run(settings, *options, cluster=None):
        async def cluster_list(_admin, **_options):
            if cluster is None:
                raise Unreachable("10.0.0.1:9876", "Connection refused")
            return cluster

        monkeypatch.setattr(Admin, "cluster_list", cluster_list)
        config, out = tmp_path / "broker.toml", tmp_path / "out"
        lines = [f"{key} = {json.dumps(value)}\n" for key, value in (SETTINGS | settings).items()]
        config.write_text("".join(lines))
        ended = dledger("machine", "files", f"--config={config}", f"--out={out}", *options)
        return ended, {path.name: path.read_text() for path in out.glob("*")}

    return run


def members_on(nodes, hosts=None, **fields):
    """Return what a cluster reports about a group on these machines, of which the first leads."""
    hosts = {node: f"10.0.0.{int(node[1:]) + 1}" for node in nodes.split()} | (hosts or {})
    layout = Model({"broker-a": nodes.split()}, nodes.split(), hosts=hosts, **fields).layout()
    return [member for machine in layout.machines for member in machine.members]


def section(text, title):
    return re.search(rf"^{title}\n((?:    .*\n)+)", text, re.MULTILINE)[1]


def addresses(text, title):
    return sorted(set(re.findall(r"(?:server|peer) \S+ (\S+)", section(text, title))))


def test_every_group_is_served_on_a_new_machine_and_not_on_one_that_has_gone(generate):
    ended, files = generate({"group_count": 3}, GROWN, "--interface=ens3")

    haproxy, hosts = files["haproxy.cfg"], ("10.0.0.1", "10.0.0.2", "10.0.0.4")
    assert 0 == ended.code
    assert not any("10.0.0.3" in text for text in files.values())
    assert ["11101", "11099"] == re.findall(
        r":(\d+)", section(haproxy, "frontend broker-c.clients")
    )
    assert [f"{host}:11111" for host in hosts] == addresses(haproxy, "backend broker-c.members")
    for check, path in (("leader", "leader"), ("ready", "readyz"), ("live", "readyz")):
        title = f"backend broker-c.{check}"
        assert [f"{host}:5757" for host in hosts] == addresses(haproxy, title)
        assert f"GET /{path}/broker-c\n" in section(haproxy, title)
    assert ["10.0.0.1:10902", "10.0.0.2:10902"] == addresses(haproxy, "peers balancers")
    assert ["10.1.0.1"] == re.findall(r"(\S+):9876 .* backup", haproxy)
    assert "{ 10901, 10899, 11001, 10999, 11101, 11099 }" in files["clients.nft"]
    assert "interface ens3\n" in files["keepalived.conf"]
    (scraped,) = yaml.safe_load(files["prometheus.yml"])["scrape_configs"][0]["static_configs"]
    brokers = [f"{host}:{port}" for host in hosts for port in (5557, 5657, 5757)]
    assert [*brokers, "10.0.0.1:5558", "10.1.0.1:5558"] == scraped["targets"]


@pytest.mark.parametrize("settings", [{"node": "n2"}, {"stable_address": ""}])
def test_a_machine_without_a_load_balancer_gets_only_the_targets(generate, settings):
    ended, files = generate(settings)

    assert (0, ["prometheus.yml"]) == (ended.code, list(files))
    assert "gets no files for a load balancer" in ended.err


@pytest.mark.parametrize(
    ("settings", "options", "message"),
    [
        ({"ledger.join": True}, [], "name them all with --machines"),
        ({"node": "n2"}, [GROWN], "include this one, n2"),
        ({}, ["--machines=n0=10.0.0.1,n1=10.0.0.1"], "must have different addresses"),
        ({}, ["--machines=n0=10.0.0.1:10911"], "no port"),
        ({"members.n1": "10.0.0.2:10921"}, [], "must use the same port"),
        ({"metrics.listen": "127.0.0.1:5557"}, [], "set metrics.listen"),
        ({"stable_address": "10.0.0.10:10911"}, [], "HAProxy needs port 10911"),
    ],
)
def test_settings_that_would_break_the_files_are_refused(generate, settings, options, message):
    ended, files = generate(settings, *options)

    assert (2, {}) == (ended.code, files)
    assert message in ended.err


@pytest.mark.parametrize(
    ("cluster", "options", "expected"),
    [
        (members_on("n0 n1 n3"), [], "n0=1 n1=2 n3=4"),
        (members_on("n0 n1 n3", down={"n3"}), ["--add=n4=10.0.0.5"], "n0=1 n1=2 n3=4 n4=5"),
        (members_on("n0 n1 n3", down={"n3"}), ["--add=n4=10.0.0.4"], "n0=1 n1=2 n4=4"),
        (members_on("n0 n1 n3 n4", {"n4": "10.0.0.4"}, down={"n3"}), [], "n0=1 n1=2 n4=4"),
        (members_on("n3 n0 n1", standby={"n0", "n1"}), [], "n0=1 n1=2"),
        (members_on("n0 n4 n5"), [GROWN], "n0=1 n1=2 n3=4"),
    ],
)
def test_the_files_list_the_machines_that_the_cluster_has_at_this_site(
    generate, cluster, options, expected
):
    _, files = generate({}, *options, cluster=cluster)

    listed = re.findall(r"server (\w+) 10.0.0.(\d+)", section(files["haproxy.cfg"], "backend live"))
    assert expected == " ".join(map("=".join, listed))


@pytest.mark.parametrize(
    ("node", "address", "options", "message"),
    [
        ("n2", "10.0.0.4:1", [], "n2 has no members"),
        ("n0", "10.0.0.4:1", ["--add=n3=10.0.0.5"], "n3 is already running at 10.0.0.4"),
        ("n0", "", [], "give it with --add n3=HOST"),
        ("n0", "10.0.0.4:2", [], "must use the same port"),
        ("n0", "10.0.0.4:1", ["--add=n4=10.0.0.4"], "must have different addresses"),
    ],
)
def test_a_cluster_that_the_files_cannot_describe_is_refused(
    generate, node, address, options, message
):
    *others, last = members_on("n0 n1 n3")
    cluster = [*others, evolve(last, address=address)]
    ended, files = generate({"node": node}, *options, cluster=cluster)

    assert (2, {}) == (ended.code, files)
    assert message in ended.err


def test_the_members_setting_is_used_with_a_warning_before_the_cluster_runs(generate):
    ended, _ = generate({})

    assert "using the members setting" in ended.err
    assert "the files list n0=10.0.0.1, n1=10.0.0.2, n2=10.0.0.3" in ended.err


def test_the_load_balancer_uses_every_address_of_a_name_servers_name(generate, monkeypatch):
    def resolve(host, *_arguments, **_options):
        ips = ["10.0.0.1", "10.0.0.2"] if host == "ns.test" else [host]
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, 0)) for ip in ips]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    _, files = generate({"namesrv": ["ns.test:9876"]})

    assert ["10.0.0.1:9876", "10.0.0.2:9876"] == addresses(files["haproxy.cfg"], "backend namesrv")
