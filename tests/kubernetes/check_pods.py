"""Runs the chart's pods as processes, while a client uses them through kube-proxy's Services."""

import itertools
import json
import select
import shlex
import signal
import socket
import subprocess
import tomllib
from contextlib import closing, contextmanager
from urllib.parse import urlsplit

import pytest
import trustme
import yaml

from tests.dev.running import DLEDGER
from tests.kubernetes.control_plane import POLLING, WAIT_S
from tests.kubernetes.kubelet import EXTERNAL_HOST, open_kubelet
from tests.kubernetes.manifest import PREVIOUS_MANIFEST, ROOT, helm_template, objects_of
from tests.kubernetes.operations import as_server, certificate_files, health, wait_rolled_out
from tests.kubernetes.sandbox import NODE_ADDRESS, SERVICE_NETWORK, Identity, Sandbox, write_hosts
from tests.polling import block_until

PAUSE_MAX_S = 10
"""A client that had to wait for its next route refresh would pause for up to 30 s."""


class Traffic:
    """The program `traffic.py`, running in a sandbox."""

    def __init__(self, process):
        self.process = process

    def wait_progress(self):
        """Wait until messages that are sent after this call have been consumed."""
        while select.select([self.process.stdout], [], [], 0)[0]:
            assert self.process.stdout.readline(), "the client has exited"
        for _ in range(2):
            assert select.select([self.process.stdout], [], [], WAIT_S)[0], "the client is stuck"
            assert self.process.stdout.readline(), "the client has exited"


@contextmanager
def traffic_without_failures(client, name_server, groups, record):
    """Send and consume during the block, and check that nothing failed, paused or was lost."""
    client.run("dledger", "admin", "updateTopic", "-n", name_server, "-cDefaultCluster", "-tOrders")
    program = client.command("python", ROOT / "tests/kubernetes/traffic.py", name_server, "Orders")
    pipe = subprocess.PIPE
    with subprocess.Popen(program, stdin=pipe, stdout=pipe, bufsize=0) as process:
        try:
            traffic = Traffic(process)
            traffic.wait_progress()
            yield traffic
            traffic.wait_progress()
            report = json.loads(process.communicate(timeout=WAIT_S)[0].splitlines()[-1])
        finally:
            process.kill()
    record(report)
    assert ([], [], groups) == (report["errors"], report["lost"], report["groups"])
    assert max(report["send_pause_s"], report["consumer_pause_s"]) < PAUSE_MAX_S


@pytest.fixture
def record(request, capsys):
    """Return a function that shows a client's report in pytest's output."""

    def show(report):
        with capsys.disabled():
            print(f"\n{request.node.name}: {report}")

    return show


def client_in_cluster(kubelet):
    """Create a client that can reach Services but no pod, so it depends on the stable address."""
    return closing(Sandbox(kubelet.folder / "client", names=kubelet.names, reaches=SERVICE_NETWORK))


def client_outside(kubelet):
    """Create a client that can reach only the node and cannot resolve the cluster's names."""
    names = kubelet.folder / "public-names"
    write_hosts(names, {EXTERNAL_HOST: NODE_ADDRESS})
    folder = kubelet.folder / "outside"
    return closing(Sandbox(folder, names=names, network="192.0.2.0/24", reaches=NODE_ADDRESS))


def kill_leader(kubelet, traffic, group, stateful_set):
    pod = kubelet.pods[f"{stateful_set}-{health(kubelet)[group]['leader'][1:]}"]
    restarts = pod.restarts
    pod.process.kill()
    traffic.wait_progress()
    block_until(lambda: pod.restarts > restarts, f"{pod.name} is restarted", **POLLING)
    health(kubelet)


def assert_replaced_one_at_a_time(history, pods):
    """Assert that each pod stopped only after the previous one was ready, and return the pauses."""
    events = [event for event in history if event[0] in pods]
    expected = [(pod, change) for pod in reversed(pods) for change in ("stopping", "ready")]
    assert expected == [(pod, change) for pod, change, _ in events]
    return [stop[2] - ready[2] for ready, stop in itertools.pairwise(events) if ready[1] == "ready"]


def helm_test(kubelet):
    kubelet.cluster.run("helm", "test", "dledger", f"--namespace={kubelet.namespace}")
    return kubelet.pods["health-test"].log.read_text()


BROKERS = ["broker-0", "broker-1", "broker-2"]


def test_the_default_values_survive_a_killed_leader_and_an_upgrade(cluster, tmp_path, record):
    cluster.create_namespace("defaults")
    with (
        open_kubelet(cluster, "defaults", tmp_path) as kubelet,
        client_in_cluster(kubelet) as client,
    ):
        cluster.helm("install", "defaults", {}, "--wait")
        assert "3 of 3 voters" in helm_test(kubelet)
        name_server = "namesrv.defaults.svc:9876"

        with traffic_without_failures(client, name_server, ["broker-a"], record) as traffic:
            kill_leader(kubelet, traffic, "broker-a", "broker")
            wait_rolled_out(kubelet, "broker")
            kubelet.history.clear()
            values = {
                "broker": {"settings": {"retention_bytes": 10 << 30}},
                "namesrv": {"settings": {"expiry_scan_ms": 4000}},
            }
            cluster.helm("upgrade", "defaults", values, "--wait")

        pauses_s = assert_replaced_one_at_a_time(kubelet.history, BROKERS)
        assert min(pauses_s) > 9, "minReadySeconds is 10, and Kubernetes counts whole seconds"
        assert_replaced_one_at_a_time(kubelet.history, ["namesrv-0", "namesrv-1"])
        get_config = ("admin", "getBrokerConfig", "-n", name_server, "-cDefaultCluster")
        block_until(
            lambda: str(10 << 30) in as_server(kubelet, *get_config),
            "the leader learns that the last member's file has the new limit too",
            **POLLING,
        )
        for port in (10911, 10909):
            status = ("admin", "brokerStatus", "-n", name_server, f"-bbroker-a.defaults.svc:{port}")
            assert "dledgerVersion" in client.run("dledger", *status)


def test_one_value_closes_the_cluster_and_the_notes_give_a_url(cluster, tmp_path):
    values = {"secure": True, "console": {"enabled": True}, "rollout": {"minReadySeconds": 0}}
    cluster.create_namespace("closed")
    with (
        open_kubelet(cluster, "closed", tmp_path) as kubelet,
        closing(Sandbox(tmp_path / "client", names=kubelet.names)) as client,
    ):
        notes = cluster.helm("install", "closed", values, "--wait").stdout
        assert "access control is enforced, and TLS is enforced" in helm_test(kubelet)
        command = notes.partition("broker-0 -- dledger ")[2].splitlines()[0]
        name, _, url = as_server(kubelet, *shlex.split(command)).strip().partition("=")
        with pytest.raises(AssertionError, match="TLS"):
            client.run("dledger", "send", "-n", "namesrv.closed.svc:9876", "shop-orders", "plain")

        client.environment[name] = url
        client.run("dledger", "send", "shop-orders", "sent before the upgrade")
        changed = values | {"broker": {"settings": {"retention_bytes": 10 << 30}}}
        cluster.helm("upgrade", "closed", changed, "--wait")

        consume = ("consume", "shop-orders", "-gshop-billing", "-c1", "--from=first")
        assert "sent before the upgrade" in client.run("dledger", *consume)
        user, secret = urlsplit(url).username, urlsplit(url).password
        console = "http://console.closed.svc:8180"
        assert "Sign out" in client.run("python", "-c", SIGN_IN, console, user, secret)


def test_an_upgrade_needs_a_healthy_group_and_can_add_a_member(cluster, tmp_path):
    quick = {"rollout": {"healthWaitSeconds": 10, "drainSeconds": 1, "minReadySeconds": 0}}
    grown = quick | {"groups": [{"name": "broker-a", "members": 4, "join": True}]}
    cluster.create_namespace("growing")
    with open_kubelet(cluster, "growing", tmp_path) as kubelet:
        cluster.helm("install", "growing", quick, "--wait")
        kubelet.pods["broker-1"].process.send_signal(signal.SIGSTOP)

        refused = cluster.helm("upgrade", "growing", grown, check=False)

        assert "pre-upgrade hooks failed" in refused.stderr
        assert "n1 of broker-a" in kubelet.pods["health-pre-upgrade"].log.read_text()
        assert "broker-3" not in cluster.items("growing", "pods")

        kubelet.pods["broker-1"].process.send_signal(signal.SIGCONT)
        health(kubelet)
        cluster.helm("upgrade", "growing", grown)
        block_until(lambda: "broker-3" in kubelet.pods, "the new member starts", **POLLING)
        new_member = ("-bbroker-a", "-mn3", "-abroker-3.brokers.growing.svc:10912")
        as_server(kubelet, "admin", "addMember", "-n", "namesrv.growing.svc:9876", *new_member)
        wait_rolled_out(kubelet, "broker")

        assert "4 of 4 voters" in helm_test(kubelet)


def test_an_upgrade_from_the_previous_manifest_keeps_the_messages(cluster, tmp_path):
    previous = PREVIOUS_MANIFEST.read_text().replace(".dledger.svc", ".previous.svc")
    previous = previous.replace('namespace: "dledger"', "namespace: previous")
    previous = previous.replace("{name: dledger}", "{name: previous}")
    # These pods run the current code too, which needs this setting.
    previous = previous.replace("    data_dir =", '    access.mode = "disabled"\n    data_dir =')
    name_server = ("-n", "namesrv.previous.svc:9876")
    with (
        open_kubelet(cluster, "previous", tmp_path) as kubelet,
        client_in_cluster(kubelet) as client,
    ):
        cluster.apply(previous)
        wait_rolled_out(kubelet, "broker", "namesrv")
        as_server(kubelet, "send", *name_server, "Orders", "sent before the upgrade")
        kubelet.history.clear()

        cluster.apply(helm_template({}, "--no-hooks", namespace="previous").stdout)
        wait_rolled_out(kubelet, "broker", "namesrv")

        assert_replaced_one_at_a_time(kubelet.history, BROKERS)
        assert ["broker-a"] == list(health(kubelet))
        consume = ("consume", *name_server, "Orders", "-gbilling", "-c1", "--from=first")
        assert "sent before the upgrade" in client.run("dledger", *consume)


@pytest.mark.parametrize("families", [("IPv6",), ("IPv6", "IPv4")], ids="-".join)
def test_pods_serve_each_address_family_of_the_cluster(cluster, tmp_path, record, families):
    namespace = "-".join(families).lower()
    values = {"console": {"enabled": True}, "rollout": {"minReadySeconds": 0}}
    objects = objects_of(helm_template(values, "--no-hooks", namespace=namespace).stdout)
    for (kind, _), item in objects.items():
        if kind == "Service":  # A cluster whose primary family is IPv6 has this default.
            item["spec"].setdefault("ipFamilies", ["IPv6"])
    cluster.create_namespace(namespace)
    with (
        open_kubelet(cluster, namespace, tmp_path, families=families) as kubelet,
        closing(Sandbox(tmp_path / "client", names=kubelet.names, families=families)) as client,
    ):
        cluster.apply(yaml.safe_dump_all(objects.values()))
        wait_rolled_out(kubelet, "broker", "namesrv")
        name_server = f"namesrv.{namespace}.svc:9876"

        with traffic_without_failures(client, name_server, ["broker-a"], record) as traffic:
            kill_leader(kubelet, traffic, "broker-a", "broker")

        page = client.run("python", "-c", HTTP_GET, f"http://console.{namespace}.svc:8180/")
        assert "broker-a" in page
        listeners = {"broker-0": (10909, 10911, 10912, 8081, 5557), "namesrv-0": (9876, 5558)}
        for pod, ports in listeners.items():
            for address in itertools.product(kubelet.pods[pod].sandbox.addresses, ports):
                socket.create_connection(address, WAIT_S).close()


ASSIGNED = Identity(user=1000680000, group=0, fs_group=1000680000)
"""OpenShift's restricted policy assigns such ids, and rejects a pod that specifies other ones."""
SMALL = {
    "groups": [{"name": "broker-a", "members": 1}],
    "namesrv": {"replicas": 1},
    "rollout": {"drainSeconds": 1, "minReadySeconds": 0},
}


def identities(kubelet):
    return {pod.sandbox.identity for pod in kubelet.pods.values()}


def test_on_openshift_all_pods_run_with_the_assigned_ids(cluster, tmp_path):
    values = SMALL | {"access": {"mode": "enforcing"}, "console": {"enabled": True}}
    cluster.create_namespace("openshift")
    create_cluster_key(cluster, "openshift", tmp_path)
    with (
        cluster.as_openshift(),
        open_kubelet(cluster, "openshift", tmp_path, assigned=ASSIGNED) as kubelet,
    ):
        cluster.helm("install", "openshift", values, "--wait")
        cluster.helm("upgrade", "openshift", values, "--wait")

        assert "broker-a" in helm_test(kubelet)
        assert {ASSIGNED} == identities(kubelet)


def test_an_installation_on_openshift_keeps_its_ids_until_it_is_told_otherwise(cluster, tmp_path):
    name_server = ("-n", "namesrv.kept.svc:9876")
    cluster.create_namespace("kept")
    with open_kubelet(cluster, "kept", tmp_path, assigned=ASSIGNED) as kubelet:
        cluster.helm("install", "kept", SMALL, "--wait")  # Earlier charts always fixed the ids.
        as_server(kubelet, "send", *name_server, "Orders", "sent by the first user")

        with cluster.as_openshift():
            cluster.helm("upgrade", "kept", SMALL, "--wait")
            assert {Identity(fs_group=10001)} == identities(kubelet)

            cluster.helm("upgrade", "kept", SMALL | {"userIds": "assigned"}, "--wait")
            assert {ASSIGNED} == identities(kubelet)

        health(kubelet)
        consume = ("consume", *name_server, "Orders", "-gbilling", "-c1", "--from=first")
        assert "sent by the first user" in as_server(kubelet, *consume)


SECURE = {
    "groups": [
        {"name": "broker-a", "external": {"host": EXTERNAL_HOST, "port": 30911}},
        {"name": "broker-b", "external": {"host": EXTERNAL_HOST, "port": 31011}},
    ],
    "access": {"mode": "enforcing"},
    "tls": {"mode": "enforcing", "members": {"enabled": True}},
    "external": {"type": "NodePort", "namesrv": {"port": 30876}, "grpc": {"port": 30081}},
    "console": {"enabled": True},
    "rollout": {"minReadySeconds": 2},
}


def create_cluster_key(cluster, namespace, folder):
    subprocess.run([*DLEDGER, "access", "keygen", folder / "key"], check=True)
    files = {"cluster.key": (folder / "key").read_text()}
    cluster.create_secret(namespace, "dledger-cluster-key", files)


def create_secrets(cluster, namespace, folder):
    """Create the Secrets that `SECURE` needs for the hosts in the chart's notes. Return the CA."""

    def create_certificate(name, hosts):
        authority = trustme.CA()
        cluster.create_secret(namespace, name, certificate_files(authority, hosts))
        return authority.cert_pem.bytes()

    create_cluster_key(cluster, namespace, folder)
    create_certificate("dledger-members-tls", ["n0", "n1", "n2"])
    notes = cluster.helm("install", namespace, SECURE, "--dry-run=client").stdout
    hosts = notes.partition("of gRPC:\n\n")[2].partition("\n\n")[0].split()
    return create_certificate("dledger-tls", hosts)


def test_two_secured_groups_serve_a_client_outside_the_cluster(cluster, tmp_path, record):
    cluster.create_namespace("secure")
    authority = create_secrets(cluster, "secure", tmp_path)
    name_server = f"{EXTERNAL_HOST}:30876"
    with open_kubelet(cluster, "secure", tmp_path) as kubelet, client_outside(kubelet) as client:
        cluster.helm("install", "secure", SECURE, "--wait")
        assert 2 == helm_test(kubelet).count("3 of 3 voters")
        as_server(
            kubelet,
            *(
                "access",
                "init",
                "-n",
                "namesrv-0.namesrvs.secure.svc:9876",
                "--save=/tmp/admin.toml",
            ),
            *("--key-file=/run/dledger/access/cluster.key", "--tls-ca=/run/dledger/tls/ca.crt"),
        )
        keys = tomllib.loads(kubelet.pods["broker-0"].sandbox.run("cat", "/tmp/admin.toml"))
        client.mount_files("/etc/client", {"ca.crt": authority})
        client.environment["DLEDGER_TLS_CA"] = "/etc/client/ca.crt"
        with pytest.raises(AssertionError, match="access key"):
            client.run("dledger", "send", "-n", name_server, "Orders", "unsigned")
        client.environment |= {f"DLEDGER_{name.upper()}": value for name, value in keys.items()}

        groups = ["broker-a", "broker-b"]
        with traffic_without_failures(client, name_server, groups, record) as traffic:
            kill_leader(kubelet, traffic, "broker-b", "broker-b")
            wait_rolled_out(kubelet, "broker-b")
            kubelet.history.clear()
            values = SECURE | {"broker": {"settings": {"retention_hours": 24}}}
            cluster.helm("upgrade", "secure", values, "--wait")

        assert_replaced_one_at_a_time(kubelet.history, BROKERS)
        assert_replaced_one_at_a_time(kubelet.history, [f"broker-b-{n}" for n in range(3)])
        assert "h2" == client.run("python", "-c", GRPC_HANDSHAKE, EXTERNAL_HOST, 30081).strip()
        page = ("python", "-c", HTTP_GET, "http://console.secure.svc:8180/")
        assert "Secret key" in kubelet.pods["broker-0"].sandbox.run(*page)


GRPC_HANDSHAKE = """
import os, socket, ssl, sys
context = ssl.create_default_context(cafile=os.environ["DLEDGER_TLS_CA"])
context.set_alpn_protocols(["h2"])
connection = socket.create_connection(sys.argv[1:])
print(context.wrap_socket(connection, server_hostname=sys.argv[1]).selected_alpn_protocol())
"""
HTTP_GET = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1]).read().decode())"
SIGN_IN = """
import re, sys, urllib.parse, urllib.request
console, user, secret = sys.argv[1:]
browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
form = browser.open(f"{console}/sign-in").read().decode()
token = re.search('name="token" value="(.*?)"', form)[1]
fields = urllib.parse.urlencode({"token": token, "user": user, "secret": secret})
print(browser.open(f"{console}/sign-in", fields.encode()).read().decode())
"""
