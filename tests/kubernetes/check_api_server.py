"""Checks that the API server, controllers and scheduler accept the chart. No pod runs."""

import json
from collections import Counter

from tests.kubernetes.control_plane import POLLING, WORKERS, condition_of
from tests.kubernetes.manifest import CHART, MANIFEST, PREVIOUS_MANIFEST, helm_template
from tests.polling import block_until

EVERYTHING = {
    "image": {"repository": "registry.example.test/dledger-py", "pullSecrets": ["registry"]},
    "groups": [
        {"name": "broker-a", "external": {"host": "a.example.test"}},
        {"name": "broker-b", "members": 5, "external": {"host": "192.0.2.7", "port": 11011}},
    ],
    "broker": {
        "nodeSelector": {"kubernetes.io/hostname": WORKERS[0]},
        "tolerations": [{"key": "dedicated", "operator": "Exists"}],
        "podAnnotations": {"owner": "shop"},
        "extraEnvFrom": [{"secretRef": {"name": "bucket"}}],
        "serviceAccount": {"create": True, "annotations": {"example.test/role": "archive"}},
    },
    "namesrv": {"replicas": 3, "storage": {"className": "slow"}},
    "access": {"mode": "enforcing"},
    "tls": {"mode": "enforcing", "clientCertificates": "required", "members": {"enabled": True}},
    "external": {
        "type": "LoadBalancer",
        "trafficPolicy": "Local",
        "sourceRanges": ["192.0.2.0/24"],
        "proxyProtocolFrom": ["10.0.8.0/24"],
    },
    "console": {"enabled": True, "hostNames": ["mq.example.test"], "tlsSecretName": "console"},
    "monitoring": {name: {"enabled": True} for name in ("podMonitor", "rules", "dashboard")},
}


def wait_placement(cluster, namespace):
    """Wait for the scheduler, and return the number of brokers per node. None means pending."""

    def is_decided(pod):
        message = condition_of(pod, "PodScheduled").get("message", "")
        return "nodeName" in pod["spec"] or "didn't match pod" in message

    def placement():
        pods = cluster.items(namespace, "pods")
        brokers = [pods.get(f"broker-{number}") for number in range(3)]
        if all(pod and is_decided(pod) for pod in brokers):
            return Counter(pod["spec"].get("nodeName") for pod in brokers)
        return None

    return block_until(placement, "the scheduler has decided on each broker", **POLLING)


def identities(cluster, namespace):
    """Return the objects that would lose data or their address if they were re-created."""
    kinds = "statefulsets,services,persistentvolumeclaims"
    found = cluster.run("kubectl", "get", kinds, f"--namespace={namespace}", "--output=json")
    return {item["metadata"]["uid"] for item in json.loads(found.stdout)["items"]}


def test_every_option_installs_and_upgrades_under_restricted_pod_security(cluster):
    for kind in ("PodMonitor", "PrometheusRule"):
        cluster.define_kind("monitoring.coreos.com", kind, f"{kind.lower()}s")
    cluster.create_namespace("everything")

    installed = cluster.helm("install", "everything", EVERYTHING)
    block_until(
        lambda: 12 == len(cluster.items("everything", "pods")), "all pods are admitted", **POLLING
    )
    upgraded = cluster.helm(
        "upgrade", "everything", {"clusterName": "Shop"} | EVERYTHING, "--no-hooks"
    )

    assert "warning" not in (installed.stderr + upgraded.stderr).lower()
    assert "192.0.2.7:11011" in installed.stdout


def test_the_previous_manifest_upgrades_in_place_and_then_to_a_helm_release(cluster):
    cluster.apply(PREVIOUS_MANIFEST.read_text())
    wait_placement(cluster, "dledger")
    before = identities(cluster, "dledger")

    cluster.apply(MANIFEST.read_text(), "--dry-run=server")
    cluster.apply(helm_template({}, "--no-hooks").stdout)
    cluster.helm("install", "dledger", {}, "--take-ownership", "--force-conflicts")

    assert before == identities(cluster, "dledger")


def test_the_generated_secret_is_never_replaced(cluster):
    def secret_file():
        return cluster.items("generated", "secrets")["dledger-cluster-key"]["data"]["cluster.key"]

    def run(*command):
        cluster.run(*command, "--namespace=generated")

    values = {"secure": True, "groups": [{"name": "broker-a", "members": 1}]}
    cluster.helm("install", "generated", values, "--create-namespace")
    generated = secret_file()
    block_until(lambda: "broker-0" in cluster.items("generated", "pods"), "a pod exists", **POLLING)

    cluster.helm("upgrade", "generated", values, "--no-hooks")
    run("helm", "rollback", "dledger", "1")
    run("helm", "uninstall", "dledger")
    cluster.helm("install", "generated", values)
    assert generated == secret_file()

    run("kubectl", "delete", "secret", "dledger-cluster-key")
    assert "Restore it" in cluster.helm("upgrade", "generated", values, check=False).stderr
    run("helm", "uninstall", "dledger")
    assert "Restore it" in cluster.helm("install", "generated", values, check=False).stderr

    cluster.create_secret("generated", "dledger-cluster-key", {"cluster.key": "k" * 43})
    assert "`authority`" in cluster.helm("install", "generated", values, check=False).stderr


def test_three_brokers_are_scheduled_on_two_workers_and_a_tainted_control_plane(cluster):
    cluster.create_namespace("two-workers")

    cluster.helm("install", "two-workers", {})

    placement = wait_placement(cluster, "two-workers")
    assert (set(WORKERS), [1, 2]) == (set(placement), sorted(placement.values()))


def test_by_default_a_member_stays_pending_rather_than_share_a_node(cluster):
    cluster.create_namespace("one-per-node")

    cluster.run("helm", "install", "dledger", CHART, "-n", "one-per-node", "--set=secure=true")

    assert {None: 1, WORKERS[0]: 1, WORKERS[1]: 1} == wait_placement(cluster, "one-per-node")


def test_the_number_of_members_cannot_change_by_accident(cluster):
    cluster.create_namespace("scaled")
    cluster.helm("install", "scaled", {})

    values = {"groups": [{"name": "broker-a", "members": 1}]}
    refused = cluster.helm("upgrade", "scaled", values, check=False)

    assert "broker-a has 3 members, but the values specify 1" in refused.stderr


def test_the_preferred_leaders_of_all_groups_are_spread_over_the_nodes(cluster):
    cluster.create_namespace("leaders")
    cluster.helm("install", "leaders", {"groupCount": 6, "groups": [{"name": "a", "members": 2}]})

    def leaders():
        pods = cluster.items("leaders", "pods")
        nodes = {name: pod["spec"].get("nodeName") for name, pod in pods.items() if name[0] == "a"}
        if 12 == len(nodes) and all(nodes.values()):
            return Counter(node for name, node in nodes.items() if name.endswith("-0"))
        return None

    assert dict.fromkeys(WORKERS, 3) == block_until(leaders, "all pods are scheduled", **POLLING)


def test_the_count_cannot_be_lowered_while_the_last_group_exists(cluster):
    cluster.create_namespace("lowered")
    values = {"groups": [{"name": "broker-a", "members": 1}]}
    cluster.helm("install", "lowered", values | {"groupCount": 2})

    refused = cluster.helm("upgrade", "lowered", values, "--no-hooks", check=False)
    cluster.run("kubectl", "delete", "statefulset/broker-b", "--namespace=lowered")

    assert "would remove broker-b" in refused.stderr
    cluster.helm("upgrade", "lowered", values, "--no-hooks")


def test_a_namespace_has_only_one_release_so_it_identifies_the_installation(cluster):
    cluster.create_namespace("shared")
    cluster.helm("install", "shared", {"groups": [{"name": "broker-a", "members": 1}]})

    second = ("helm", "install", "second", CHART, "--namespace=shared", "--set=groups[0].name=east")
    second += ("--set=access.mode=disabled",)

    assert "invalid ownership metadata" in cluster.run(*second, check=False).stderr
