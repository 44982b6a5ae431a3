"""Checks what Helm renders from the chart, and which values it rejects."""

import subprocess

import pytest
import yaml

from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.runtime.group_layout import GROUP_COUNT_MAX, numbered_groups
from dledger_py.runtime.settings import load
from tests.docs.pages import read
from tests.kubernetes.manifest import (
    CHART,
    MANIFEST,
    OWN_SECRET,
    PREVIOUS_MANIFEST,
    ROOT,
    broker_config_of,
    generate,
    helm_template,
    objects_of,
    settings_files_of,
)


def render(values, namespace="dledger"):
    done = helm_template(values, namespace=namespace)
    assert 0 == done.returncode, done.stderr
    return objects_of(done.stdout)


def group(name="broker-a", **external):
    return {"name": name, "external": external}


def broker(**values):
    return {"broker": values}


def test_the_plain_manifest_is_current():
    assert generate() == MANIFEST.read_text(), "Run `make manifest`."


def test_the_chart_passes_the_linter():
    subprocess.run(["helm", "lint", "--strict", CHART, "--set=access.mode=disabled"], check=True)


@pytest.mark.parametrize(
    "example",
    [
        *read("docs/guide/operations/kubernetes.md").blocks("yaml"),
        *read("docs/reference/deployment.md").blocks("yaml"),
    ],
)
def test_the_values_in_the_manual_are_accepted(example):
    values = yaml.safe_load(example)
    if values.get("secure"):  # `helm template` cannot generate the Secret.
        values = OWN_SECRET | values

    assert render({}, "manual") != render(values, "manual")


def test_containers_of_the_previous_release_can_restart_with_the_new_settings_files():
    previous = objects_of(PREVIOUS_MANIFEST.read_text())

    for name, file in settings_files_of(render({})).items():
        pod = previous["StatefulSet", name.removesuffix(".toml")]["spec"]["template"]["spec"]
        expected = settings_files_of(previous)[name] | {"access": {"mode": "disabled"}}
        for argument in pod["containers"][0]["args"][2:]:
            key, value = argument.removeprefix("--set=").split("=")
            table, _, key = key.rpartition(".")
            if key != "node":
                (expected[table] if table else expected)[key] = (
                    int(value) if value.isdigit() else value
                )
        assert expected == file


def test_issued_certificates_cover_the_services_the_pods_and_the_external_hosts():
    values = {
        "groups": [group(host="mq.example.test", port=30911)],
        "external": NODE_PORTS,
        "tls": {"issueNames": ["192.0.2.7"]},
    }

    files = settings_files_of(render(OWN_SECRET | values))

    for file, services in {
        "broker.toml": ("broker-a", "grpc", "*.brokers"),
        "namesrv.toml": ("namesrv", "*.namesrvs"),
    }.items():
        names = {f"{name}.dledger.svc{end}" for name in services for end in ("", ".cluster.local")}
        assert names | {"mq.example.test", "192.0.2.7"} <= set(files[file]["tls"]["issue_names"])


def test_additional_settings_keep_their_types(tmp_path):
    settings = {
        "retention_bytes": 1 << 40,
        "auto_create_topics": False,
        "ledger": {"election_timeout_ms": 2000},
        "metrics.names_max": 10,
    }
    values = {"clusterName": "Shop & more", "broker": {"settings": settings}}

    config = broker_config_of(render(values), "broker", tmp_path)

    assert (1 << 40, False) == (config.retention_bytes, config.auto_create_topics)
    assert "Shop & more" == config.cluster_name
    assert (2000, 10) == (config.ledger.election_timeout_ms, config.metrics.names_max)


def test_adding_a_group_does_not_restart_the_other_servers():
    before, after = render({}), render({"groups": [{"name": "broker-b"}, {"name": "broker-a"}]})

    for name in ("broker", "namesrv"):
        assert before["StatefulSet", name] == after["StatefulSet", name]


@pytest.mark.parametrize("first", ["broker-a", "east"])
def test_the_count_adds_the_groups_that_the_setting_would_run(first, tmp_path):
    names = numbered_groups(first, 3)
    listed = [group(first, host="mq", port=30911) | {"members": 5, "join": True}]
    listed.append(group(names[2], host="other", port=32000))

    objects = render({"groupCount": 3, "groups": listed, "external": NODE_PORTS})

    sets = [name for kind, name in objects if kind == "StatefulSet" and name != "namesrv"]
    configs = [broker_config_of(objects, name, tmp_path) for name in sets]
    assert {
        (names[0], "mq:30911", 5, True, "n0"),
        (names[1], "mq:31011", 5, False, "n0"),
        (names[2], "other:32000", 3, False, "n0"),
    } == {
        (c.broker_name, c.stable_address, len(c.members), c.ledger.join, c.preferred_leader)
        for c in configs
    }


def test_raising_the_count_keeps_the_volumes_and_restarts_only_a_single_group():
    one, two, twelve = (render({"groupCount": count}) for count in (1, 2, 12))

    assert one.keys() < two.keys() < twelve.keys()
    assert all(two[key] == twelve[key] for key in two if key[0] == "StatefulSet")
    before, after = (objects["StatefulSet", "broker"]["spec"] for objects in (one, two))
    assert before | {"template": None} == after | {"template": None}


def test_a_configured_preferred_leader_replaces_that_of_the_chart(tmp_path):
    objects = render({"groupCount": 2} | broker(settings={"preferred_leader": ""}))

    assert "" == broker_config_of(objects, "broker-b", tmp_path).preferred_leader


def test_a_load_balancer_exposes_the_stable_port_and_its_vip_port(tmp_path):
    networks = ["10.0.8.0/24"]
    values = {
        "groups": [group(host="fd00::7", port=7002, annotations={"own": "1"})],
        "external": {
            "type": "LoadBalancer",
            "annotations": {"shared": "1"},
            "sourceRanges": networks,
            "proxyProtocolFrom": networks,
            "grpc": {"enabled": False},
        },
    }

    objects = render(values)

    service = objects["Service", "broker-a"]
    ports = {port["port"]: port["targetPort"] for port in service["spec"]["ports"]}
    assert {7002: 10911, 7000: 10909} == ports
    assert {"own": "1", "shared": "1"} == service["metadata"]["annotations"]
    assert "LoadBalancer" == objects["Service", "namesrv"]["spec"]["type"]
    assert "type" not in objects["Service", "grpc"]["spec"]
    broker = broker_config_of(objects, "broker", tmp_path)
    assert "[fd00::7]:7002" == broker.stable_address
    (tmp_path / "namesrv.toml").write_text(objects["ConfigMap", "settings"]["data"]["namesrv.toml"])
    name_server = load(NamesrvConfig, tmp_path / "namesrv.toml")
    assert networks == list(broker.proxy_protocol_from) == list(name_server.proxy_protocol_from)


def test_a_packaged_chart_contains_the_alerts_and_the_dashboard(tmp_path):
    subprocess.run(["helm", "package", CHART, "--destination", tmp_path], check=True)
    (package,) = tmp_path.glob("*.tgz")
    enabled = "--set=monitoring.rules.enabled=true,monitoring.dashboard.enabled=true"
    enabled += ",access.mode=disabled"

    objects = objects_of(subprocess.check_output(["helm", "template", package, enabled]))

    alerts = yaml.safe_load((ROOT / "deploy/prometheus/alerts.yml").read_text())
    assert alerts == objects["PrometheusRule", "dledger"]["spec"]
    dashboard = (ROOT / "deploy/grafana/dledger.json").read_text()
    assert dashboard == objects["ConfigMap", "dashboard"]["data"]["dledger.json"]


def test_extra_values_reach_only_their_own_servers():
    extras = {
        "extraEnv": [{"name": "TZ", "value": "UTC"}],
        "extraEnvFrom": [{"configMapRef": {"name": "proxy"}}],
        "extraVolumes": [{"name": "cache", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "cache", "mountPath": "/cache"}],
    }
    before = render({})

    for server in ("broker", "namesrv"):
        after = render({server: extras})

        assert [("StatefulSet", server)] == [key for key in after if after[key] != before[key]]
        pod = after["StatefulSet", server]["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        lists = (container["env"], container["envFrom"], pod["volumes"], container["volumeMounts"])
        assert list(extras.values()) == [items[-1:] for items in lists]


def test_a_changed_annotation_of_the_service_account_restarts_the_brokers():
    def pod_template(role):
        objects = render(broker(serviceAccount={"create": True, "annotations": {"role": role}}))
        assert {"role": role} == objects["ServiceAccount", "broker"]["metadata"]["annotations"]
        return objects["StatefulSet", "broker"]["spec"]["template"]

    assert pod_template("reader") != pod_template("writer")


def test_an_existing_service_account_is_used_but_not_created():
    objects = render(broker(serviceAccount={"name": "ours"}))

    pod = objects["StatefulSet", "broker"]["spec"]["template"]["spec"]
    assert ("ours", render({}).keys()) == (pod["serviceAccountName"], objects.keys())


def test_the_optional_values_may_be_missing_as_with_reuse_values():
    names = ("extraEnv", "extraEnvFrom", "extraVolumes", "extraVolumeMounts")
    values = {"broker": dict.fromkeys([*names, "serviceAccount"]), "namesrv": dict.fromkeys(names)}

    assert render({}) == render(values | dict.fromkeys(["site", "userIds", "groupCount"]))
    tls = dict.fromkeys(["issue", "issueNames", "plainTextFrom"])
    assert render({}) == render({"secure": None, "access": {"mode": "disabled"}, "tls": tls})


@pytest.mark.parametrize(
    ("name", "join", "members"),
    [("main", False, "n0 n1"), ("main", True, "n0 n1 n10"), ("west", False, "n10 n11 n0")],
)
def test_only_joining_members_list_a_member_of_the_other_site(name, join, members, tmp_path):
    values = {
        "site": {"name": name, "other": {"namespace": "far", "nameServers": 1}},
        "groups": [{"name": "broker-b", "members": 2, "join": join}],
    }

    config = broker_config_of(render(values), "broker-b", tmp_path)

    node, _, *remote = members.split()
    assert (node, members.split()) == (config.node, list(config.members))
    assert bool(remote) == config.ledger.join
    assert all(config.members[n] == "broker-b-0.broker-b-members.far.svc:10911" for n in remote)
    assert ["dledger", "dledger", "far"] == [address.split(".")[2] for address in config.namesrv]


def test_the_peer_port_is_open_to_either_the_namespace_or_the_networks_of_the_other_site():
    def sources(**other):
        policy = render({"site": {"other": other}})["NetworkPolicy", "broker"]
        return policy["spec"]["ingress"][1]["from"]

    (own,) = sources()
    far = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "far"}}}
    assert [own, own | far] == sources(namespace="far")
    block = {"ipBlock": {"cidr": "10.2.0.0/16"}}
    assert [own, block] == sources(namespace="far", networks=["10.2.0.0/16"])


@pytest.mark.parametrize(
    ("user_ids", "api", "is_fixed"),
    [
        ("auto", "apps/v1", True),
        ("auto", "security.openshift.io/v1", False),
        ("fixed", "security.openshift.io/v1", True),
        ("assigned", "apps/v1", False),
    ],
)
def test_the_ids_of_all_pods_are_fixed_unless_the_platform_assigns_them(user_ids, api, is_fixed):
    values = {"userIds": user_ids, "console": {"enabled": True}}

    text = helm_template(values, f"--api-versions={api}").stdout

    assert 5 == text.count("runAsNonRoot: true")
    assert 5 * is_fixed == text.count("runAsUser:") == text.count("fsGroup:")


NODE_PORTS = {"type": "NodePort"}
BALANCER = {"type": "LoadBalancer", "sourceRanges": ["192.0.2.0/24"]}
BAD_VALUES = [
    ({"secure": False}, "Set secure=true for access control and TLS, or access.mode=disabled"),
    ({"secure": True}, "every run would generate another cluster key"),
    ({"secure": True, "access": {"mode": "disabled"}}, "secure is true, but access.mode"),
    (OWN_SECRET | {"tls": {"mode": "permissive"}}, "secure is true, but tls.mode"),
    ({"access": {"mode": "enforcing"}, "tls": {"issueNames": ["mq"]}}, "tls.issueNames applies"),
    (
        {
            "groups": [group(host="mq")],
            "external": {"type": "LoadBalancer"},
            "access": {"mode": "permissive"},
        },
        "list the trusted networks in external.sourceRanges",
    ),
    ({"brokers": {}}, "'brokers' not allowed"),
    ({"groups": []}, "/groups"),
    ({"groupCount": GROUP_COUNT_MAX + 1}, "/groupCount"),
    (broker(settings={"group_count": 2}), "Use groupCount"),
    (
        {"groupCount": 2, "groups": [group(host="mq")], "external": BALANCER},
        "broker-b needs external.host",
    ),
    ({"groups": [{"name": "Broker_A"}]}, "Broker_A"),
    ({"groups": [{"name": "broker-a", "members": 0}]}, "/groups/0/members"),
    ({"groups": [{"name": "east"}, {"name": "east"}]}, '"east" is already used'),
    ({"groups": [{"name": "east-members"}, {"name": "east"}]}, '"east" is already used'),
    ({"groups": [{"name": "namesrv"}]}, '"namesrv" is already used'),
    ({"site": {"name": "West"}}, "/site/name"),
    ({"site": {"name": "west"}}, "site.other.namespace is missing"),
    ({"site": {"other": {"namespace": "dledger"}}}, "Both sites use the namespace dledger"),
    ({"rollout": {"drainSeconds": 46}}, "/rollout/drainSeconds"),
    ({"access": {"mode": "on"}}, "'disabled', 'permissive', 'enforcing'"),
    ({"broker": {"storage": {"size": "20GB"}}}, "20GB"),
    ({"broker": {"settings": {"ledger": {"listen": ":1"}}}}, "cannot set ledger.listen"),
    ({"broker": {"settings": {"drain_ms": 1}}}, "Use rollout.drainSeconds"),
    ({"namesrv": {"settings": {"tls": {"mode": "x"}}}}, "namesrv.settings cannot set tls.mode"),
    (broker(extraEnv={"TZ": "UTC"}), "/broker/extraEnv"),
    (broker(extraEnv=[{"name": "PORT", "value": 1}]), "/broker/extraEnv/0/value"),
    (broker(extraEnv=[{"name": "INDEX", "value": "1"}]), "cannot set INDEX"),
    (broker(extraEnvFrom=[{"secretRef": "bucket"}]), "/broker/extraEnvFrom/0/secretRef"),
    (broker(extraVolumes=[{"name": "data", "emptyDir": {}}]), '"data" is already used'),
    (broker(extraVolumeMounts=[{"name": "s3", "mountPath": "/s3"}]), 'no volume named "s3"'),
    (
        broker(
            extraVolumes=[{"name": "s3", "emptyDir": {}}],
            extraVolumeMounts=[{"name": "s3", "mountPath": "/etc/dledger/"}],
        ),
        "another volume is mounted at /etc/dledger/",
    ),
    (broker(serviceAccount={"annotations": {"role": "a"}}), "create is false"),
    ({"tls": {"mode": "enforcing", "connect": False}}, "Set tls.connect to true"),
    ({"tls": {"clientCertificates": "required"}}, "tls.mode is disabled"),
    ({"external": BALANCER}, "broker-a needs external.host"),
    ({"external": {"proxyProtocolFrom": ["balancer"]}}, "/external/proxyProtocolFrom/0"),
    ({"groups": [group(host="mq")]}, "external.type is None"),
    ({"groups": [group(host="mq:10911")], "external": NODE_PORTS}, "/groups/0/external/host"),
    ({"groups": [group(host="mq")], "external": NODE_PORTS}, "broker-a needs external.port"),
    (
        {
            "groups": [group(host="mq", port=30911), group("east", host="mq2", port=30913)],
            "external": NODE_PORTS,
        },
        "broker-a and east both use node port 30911",
    ),
    (
        {
            "groups": [group(host="mq"), group("east", host="mq")],
            "external": BALANCER,
        },
        "broker-a and east both use port 10911 of mq",
    ),
]


@pytest.mark.parametrize(("values", "message"), BAD_VALUES, ids=[case[1] for case in BAD_VALUES])
def test_invalid_values_are_rejected_with_an_explanation(values, message):
    done = helm_template(values)

    assert 0 != done.returncode
    assert message in done.stderr
