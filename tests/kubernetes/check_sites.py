"""Runs two releases of the chart as the two sites of a broker group."""

import json
import signal
import subprocess
from contextlib import contextmanager

import trustme

from dledger_py.access.cluster_keys import SERVER_USER, ClusterKeys
from tests.kubernetes.control_plane import POLLING, WAIT_S
from tests.kubernetes.kubelet import open_kubelet
from tests.kubernetes.operations import certificate_files, health, wait_rolled_out
from tests.polling import block_until

OTHER = {"main": "west", "west": "main"}
NODES = {"main": ["n0", "n1"], "west": ["n10", "n11"]}
CONNECT = "import socket, sys; socket.create_connection(sys.argv[1:], timeout=5)"


class Site:
    """A release whose namespace has the name of its site."""

    def __init__(self, kubelet, secret):
        self.kubelet, self.name, self.secret = kubelet, kubelet.namespace, secret

    def helm(self, verb, *options, check=True):
        values = {
            "site": {"name": self.name, "other": {"namespace": OTHER[self.name], "nameServers": 1}},
            "groups": [{"name": "broker-a", "members": 2}],
            "namesrv": {"replicas": 1},
            "access": {"mode": "enforcing"},
            "tls": {"mode": "enforcing", "members": {"enabled": True}},
            "rollout": {"drainSeconds": 1, "minReadySeconds": 0},
        }
        return self.kubelet.cluster.helm(verb, self.name, values, *options, check=check)

    def refused_upgrade(self, setting):
        assert "hooks failed" in self.helm("upgrade", f"--set={setting}", check=False).stderr
        return self.kubelet.pods["health-pre-upgrade"].log.read_text()

    def scale(self, *, broker, namesrv):
        cluster = self.kubelet.cluster
        for name, replicas in (("broker", broker), ("namesrv", namesrv)):
            options = (f"--replicas={replicas}", f"--namespace={self.name}")
            cluster.run("kubectl", "scale", f"statefulset/{name}", *options)

        def servers():
            return [name for name in cluster.items(self.name, "pods") if "health" not in name]

        block_until(lambda: len(servers()) == broker + namesrv, timeout_s=WAIT_S, interval_s=1)

    def wait_for_service(self, name, port):
        """Wait for kube-proxy, which adds a pod to a Service some time after the pod is ready."""
        host = f"{name}.{self.name}.svc"
        block_until(lambda: "broker-0" in self.kubelet.pods, "the first broker starts", **POLLING)
        command = self.kubelet.pods["broker-0"].sandbox.command("python", "-c", CONNECT, host, port)
        block_until(
            lambda: subprocess.run(command, capture_output=True).returncode == 0,
            f"{host} accepts connections",
            **POLLING,
        )

    def run(self, line):
        self.wait_for_service("namesrv", 9876)
        return self.kubelet.pods["broker-0"].sandbox.run(
            "env",
            f"DLEDGER_NAMESRV=namesrv.{self.name}.svc:9876",
            f"DLEDGER_ACCESS_KEY={SERVER_USER}",
            f"DLEDGER_SECRET_KEY={self.secret}",
            "DLEDGER_TLS_CA=/run/dledger/tls/ca.crt",
            *line.split(),
        )

    def states(self):
        return [row["state"] for row in json.loads(self.run("dledger site status --json"))]


@contextmanager
def open_sites(cluster, folder):
    """Create both namespaces, with one cluster key and certificates from the same authorities."""
    secret = ClusterKeys.create(folder / "key").server_secrets[0]
    servers, members = trustme.CA(), trustme.CA()
    for site, nodes in NODES.items():
        (folder / site).mkdir()
        cluster.create_namespace(site)
        key = {"cluster.key": (folder / "key").read_text()}
        cluster.create_secret(site, "dledger-cluster-key", key)
        hosts = [f"{n}.{site}.svc" for n in ("namesrv", "broker-a", "*.namesrvs", "*.brokers")]
        cluster.create_secret(site, "dledger-tls", certificate_files(servers, hosts))
        cluster.create_secret(site, "dledger-members-tls", certificate_files(members, nodes))
    with (
        open_kubelet(cluster, "main", folder / "main", also_resolves=["west"]) as main,
        open_kubelet(cluster, "west", folder / "west", also_resolves=["main"]) as west,
    ):
        yield Site(main, secret), Site(west, secret)


def test_two_releases_switch_and_promote_and_neither_blocks_the_others_upgrade(cluster, tmp_path):
    with open_sites(cluster, tmp_path) as (main, west):
        main.helm("install", "--wait")
        main.wait_for_service("broker-a", 10911)
        main.run("dledger admin transferLeader -t n1")  # The settings of west list only n0.
        main.run("dledger send Orders first")
        notes = west.helm("install").stdout
        west.helm("upgrade")  # Its members have not been added.
        for line in notes.splitlines():
            if "addMember" in line:
                west.run(line)
        wait_rolled_out(west.kubelet, "broker", "namesrv")
        cluster.run("helm", "test", "dledger", "--namespace=west")

        west.run("dledger site switch west")
        assert "broker-a.west.svc:10911" == health(main.kubelet)["broker-a"]["stableAddress"]
        main.run("dledger send Orders second")
        assert "site.name has changed" in west.refused_upgrade("site.name=main")
        west.kubelet.pods["broker-1"].process.send_signal(signal.SIGSTOP)
        assert "n11 of broker-a is down" in west.refused_upgrade("rollout.healthWaitSeconds=1")
        west.kubelet.pods["broker-1"].process.send_signal(signal.SIGCONT)

        west.scale(broker=0, namesrv=0)
        main.helm("upgrade")  # It is a standby without a leader.
        main.run("dledger site promote main --accept-data-loss --force")
        main.helm("upgrade", "--wait")  # It is active, and the other site is down.
        consumed = main.run("dledger consume Orders --from=first --stored")
        assert ["first", "second"] == sorted(consumed.split())

        west.scale(broker=2, namesrv=1)
        block_until(lambda: main.states()[2:] == ["superseded"] * 2, timeout_s=WAIT_S, interval_s=2)
        west.helm("upgrade")
        main.run("dledger site rejoin west --accept-data-loss")
        wait_rolled_out(west.kubelet, "broker")
