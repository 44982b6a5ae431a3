"""The configuration files and services of the manual work as they stand there."""

import re
from pathlib import Path

import yaml

from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.runtime.settings import load
from tests.docs.pages import ROOT, read

INSTALL = read("docs/operations/install.md")
BROKER, NAME_SERVER = INSTALL.blocks("toml")
JOINING, ALONE = read("docs/operations/members.md").blocks("toml")


def settings_of(cls, text: str, folder: Path):
    path = folder / "server.toml"
    path.write_text(text)
    return load(cls, path)


def broker_on(number: int, folder: Path) -> BrokerConfig:
    """The broker of the page on one of its machines."""
    text = BROKER.replace('node = "n0"', f'node = "n{number - 1}"')
    return settings_of(BrokerConfig, text, folder)


def test_the_three_brokers_of_the_page_are_one_group(tmp_path: Path) -> None:
    brokers = [broker_on(number, tmp_path) for number in (1, 2, 3)]

    assert ["n0", "n1", "n2"] == [broker.node for broker in brokers]
    assert [f"10.0.0.{number}:10911" for number in (1, 2, 3)] == [each.listen for each in brokers]
    for broker in brokers:
        assert {f"n{n}": f"10.0.0.{n + 1}:10912" for n in range(3)} == broker.ledger.peers


def test_the_name_server_of_the_page_listens_where_its_brokers_look_for_it(tmp_path: Path) -> None:
    name_server = settings_of(NamesrvConfig, NAME_SERVER, tmp_path)

    assert ("0.0.0.0", 9876) == name_server.listen_address
    assert {"9876"} == {a.rpartition(":")[2] for a in broker_on(1, tmp_path).namesrv}


def test_a_member_that_was_alone_can_be_joined_as_the_page_says(tmp_path: Path) -> None:
    first = settings_of(BrokerConfig, ALONE, tmp_path)
    text = BROKER.replace('node = "n0"', 'node = "n1"') + JOINING
    second = settings_of(BrokerConfig, text, tmp_path)

    assert first.ledger.peers == {"n0": second.ledger.peers["n0"]}
    assert second.ledger.join


def test_the_services_of_the_page_start_the_files_of_the_page() -> None:
    starts = r"^ExecStart=\S+/dledger (\w+) --config (\S+)$"
    units = "".join(each.read_text() for each in sorted((ROOT / "deploy/systemd").iterdir()))
    started = re.findall(starts, units, re.MULTILINE)

    assert ["broker", "namesrv"] == [server for server, _ in started]
    assert all(f"`{path}`" in INSTALL.text for _, path in started)


def test_the_pods_of_the_kubernetes_example_are_probed_where_they_listen(tmp_path: Path) -> None:
    parts = yaml.safe_load_all((ROOT / "deploy/kubernetes/dledger.yaml").read_text())
    named = {(each["kind"], each["metadata"]["name"]): each for each in parts}
    files = named["ConfigMap", "settings"]["data"]

    for server, cls in (("broker", BrokerConfig), ("namesrv", NamesrvConfig)):
        config = settings_of(cls, files[f"{server}.toml"], tmp_path)
        spec = named["StatefulSet", server]["spec"]
        (port,) = spec["template"]["spec"]["containers"][0]["ports"]
        assert f"0.0.0.0:{port['containerPort']}" == config.metrics.listen
        assert spec["replicas"] == files["broker.toml"].count(f".{spec['serviceName']}.dledger.svc")
