"""Tests that the configuration files and services in the manual work as written."""

import re
from pathlib import Path

import yaml

from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.runtime.settings import load
from tests.docs.pages import ROOT, read

INSTALL = read("docs/guide/operations/install.md")
BROKER, NAME_SERVER = read("docs/guide/operations/load-balancer.md").blocks("toml")
JOINING, ALONE = read("docs/guide/operations/members.md").blocks("toml")


def settings_of(cls, text: str, folder: Path):
    path = folder / "server.toml"
    path.write_text(text)
    return load(cls, path)


def broker_on(number: int, folder: Path) -> BrokerConfig:
    """Return the documented broker configuration for one of the machines."""
    text = BROKER.replace('node = "n0"', f'node = "n{number - 1}"')
    return settings_of(BrokerConfig, text, folder)


def test_the_three_documented_brokers_form_one_group(tmp_path: Path) -> None:
    brokers = [broker_on(number, tmp_path) for number in (1, 2, 3)]

    assert ["n0", "n1", "n2"] == [broker.node for broker in brokers]
    assert [f"10.0.0.{number}:10911" for number in (1, 2, 3)] == [
        broker.listen for broker in brokers
    ]
    for broker in brokers:
        assert {f"n{n}": f"10.0.0.{n + 1}:10912" for n in range(3)} == broker.ledger.peers


def test_the_documented_name_server_listens_where_the_brokers_expect_it(tmp_path: Path) -> None:
    name_server = settings_of(NamesrvConfig, NAME_SERVER, tmp_path)

    assert ("0.0.0.0", 9876) == name_server.listen_address
    assert {"9876"} == {a.rpartition(":")[2] for a in broker_on(1, tmp_path).namesrv}


def test_a_new_member_can_join_a_single_broker_as_documented(tmp_path: Path) -> None:
    first = settings_of(BrokerConfig, ALONE, tmp_path)
    text = BROKER.replace('node = "n0"', 'node = "n1"') + JOINING
    second = settings_of(BrokerConfig, text, tmp_path)

    assert first.ledger.peers == {"n0": second.ledger.peers["n0"]}
    assert second.ledger.join


def test_the_first_secure_send_takes_at_most_500_words() -> None:
    before, send, _ = INSTALL.text.partition("dledger send")

    assert send
    assert len(before.split()) <= 500


def test_the_documented_services_use_the_documented_files() -> None:
    starts = r"^ExecStart=\S+/dledger (\w+) --config (\S+)$"
    units = "".join(
        unit_file.read_text() for unit_file in sorted((ROOT / "deploy/systemd").iterdir())
    )
    started = re.findall(starts, units, re.MULTILINE)

    assert ["broker", "namesrv"] == [server for server, _ in started]
    assert all(f"`{path}`" in INSTALL.text for _, path in started)


def test_the_kubernetes_probes_use_the_ports_that_the_pods_listen_on(tmp_path: Path) -> None:
    parts = yaml.safe_load_all((ROOT / "deploy/kubernetes/dledger.yaml").read_text())
    named = {(part["kind"], part["metadata"]["name"]): part for part in parts}
    files = named["ConfigMap", "settings"]["data"]

    for server, cls in (("broker", BrokerConfig), ("namesrv", NamesrvConfig)):
        config = settings_of(cls, files[f"{server}.toml"], tmp_path)
        spec = named["StatefulSet", server]["spec"]
        (port,) = spec["template"]["spec"]["containers"][0]["ports"]
        assert f"[::]:{port['containerPort']}" == config.metrics.listen
        assert spec["replicas"] == files["broker.toml"].count(f"{spec['serviceName']}.dledger.svc:")
