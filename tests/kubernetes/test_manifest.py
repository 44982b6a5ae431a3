"""Tests of the plain Kubernetes manifest that need neither Helm nor an API server."""

import yaml

import dledger_py
from tests.kubernetes.manifest import (
    CHART,
    MANIFEST,
    broker_config_of,
    chart_digest,
    objects_of,
    settings_files_of,
)

OBJECTS = objects_of(MANIFEST.read_text())


def test_the_manifest_was_generated_from_the_current_chart():
    assert f"(digest {chart_digest()})" in MANIFEST.read_text(), "Run `make manifest`."


def test_the_chart_version_matches_the_package_version():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())

    assert dledger_py.__version__ == chart["appVersion"]
    assert dledger_py.__version__.replace(".dev", "-dev") == chart["version"]  # Helm needs SemVer.


def test_the_stable_address_is_a_service_for_the_ready_members(tmp_path):
    config = broker_config_of(OBJECTS, "broker", tmp_path)
    service = OBJECTS["Service", "broker-a"]["spec"]

    assert "broker-a.dledger.svc:10911" == config.stable_address
    listening = [(port, port) for _, port in config.listen_addresses()]
    assert listening == [(port["port"], port["targetPort"]) for port in service["ports"]]
    assert (
        OBJECTS["StatefulSet", "broker"]["spec"]["selector"]["matchLabels"] == service["selector"]
    )
    assert "publishNotReadyAddresses" not in service


def test_a_broker_listens_on_both_address_families(tmp_path):
    config = broker_config_of(OBJECTS, "broker", tmp_path)

    ports = (config, config.ledger, config.metrics, config.proxy_config())
    assert {"[::]"} == {port.listen.rpartition(":")[0] for port in ports}


def test_the_manifest_is_closed_and_contains_no_secret():
    for settings in settings_files_of(OBJECTS).values():
        access, tls = settings["access"], settings["tls"]
        assert ("enforcing", "enforcing", True) == (access["mode"], tls["mode"], tls["issue"])
    assert "Secret" not in {kind for kind, _ in OBJECTS}
    affinity = OBJECTS["StatefulSet", "broker"]["spec"]["template"]["spec"]["affinity"]
    assert "requiredDuringSchedulingIgnoredDuringExecution" in affinity["podAntiAffinity"]
