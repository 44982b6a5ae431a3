"""Tests of `dledger machine files`. `make chaos SCENARIO=machines` runs the generated files."""

import json
import re

import pytest
import yaml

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
def generate(dledger, tmp_path):
    def run(settings, *options):
        config, out = tmp_path / "broker.toml", tmp_path / "out"
        lines = [f"{key} = {json.dumps(value)}\n" for key, value in (SETTINGS | settings).items()]
        config.write_text("".join(lines))
        ended = dledger("machine", "files", f"--config={config}", f"--out={out}", *options)
        return ended, {path.name: path.read_text() for path in out.glob("*")}

    return run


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
