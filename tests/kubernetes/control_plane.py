"""Runs the real Kubernetes control plane and kube-proxy on this namespace's loopback address.

The nodes and the persistent volumes exist only as API objects. `kubelet.py` runs the pods.
"""

import json
import os
import secrets
import ssl
import subprocess
from contextlib import ExitStack, contextmanager
from http.client import HTTPSConnection

import trustme

from tests.kubernetes.manifest import CHART, with_test_defaults
from tests.kubernetes.sandbox import (
    NODE_ADDRESS,
    NODE_ADDRESS_IPV6,
    POD_NETWORK,
    POD_NETWORK_IPV6,
    SERVICE_NETWORK,
    SERVICE_NETWORK_IPV6,
)
from tests.polling import block_until

API_PORT = 6443  # No other process has a port in this network namespace.
WAIT_S = 300
POLL_S = 0.2
POLLING = {"timeout_s": WAIT_S, "interval_s": POLL_S}
WORKERS = ("worker-1", "worker-2")
VOLUMES = 130  # This is enough for the claims of all checks.
CONTROLLERS = (
    *("statefulset", "deployment", "replicaset", "endpointslice", "serviceaccount", "disruption"),
    *("persistentvolume-binder", "garbagecollector"),
)


def condition_of(pod, kind):
    """Return the pod's status condition of this kind, or an empty dict if there is none."""
    conditions = pod["status"].get("conditions", [])
    return next((condition for condition in conditions if condition["type"] == kind), {})


class ControlPlane:
    """A client that uses the API server directly, with kubectl or with Helm."""

    def __init__(self, folder):
        self.folder = folder
        self.token = secrets.token_hex()
        self.kubeconfig = folder / "kubeconfig"
        authority = trustme.CA()
        authority.cert_pem.write_to_path(folder / "ca.pem")
        certificate = authority.issue_cert("127.0.0.1")
        certificate.private_key_pem.write_to_path(folder / "server.key")
        certificate.cert_chain_pems[0].write_to_path(folder / "server.pem")
        self._tls = ssl.create_default_context(cafile=folder / "ca.pem")
        (folder / "tokens.csv").write_text(f"{self.token},admin,admin,system:masters\n")
        server = {"server": f"https://127.0.0.1:{API_PORT}", "certificate-authority": "ca.pem"}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "admin", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        self.kubeconfig.touch(mode=0o600)
        self.kubeconfig.write_text(json.dumps(config))

    def request(self, method, path, body=None):
        """Send a request under /api/v1. Return None if the object is missing or was replaced."""
        kind = "strategic-merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": f"application/{kind}"}
        connection = HTTPSConnection("127.0.0.1", API_PORT, context=self._tls, timeout=WAIT_S)
        try:
            connection.request(method, f"/api/v1/{path}", body and json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read()
        finally:
            connection.close()
        if response.status in (404, 409):
            return None
        assert response.status < 300, text
        return json.loads(text)

    def items(self, namespace, resource):
        """Return the objects of one kind in a namespace, keyed by name."""
        found = self.request("GET", f"namespaces/{namespace}/{resource}")["items"]
        return {item["metadata"]["name"]: item for item in found}

    def run(self, *command, stdin="", check=True):
        """Run kubectl or helm against this API server."""
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.folder)}
        done = subprocess.run(
            [*command, f"--kubeconfig={self.kubeconfig}"],
            input=stdin,
            env=environment,
            capture_output=True,
            text=True,
            timeout=2 * WAIT_S,
        )
        assert not (check and done.returncode), done.stdout + done.stderr
        return done

    def apply(self, text, *options):
        return self.run("kubectl", "apply", "--filename=-", *options, stdin=text)

    def helm(self, verb, namespace, values, *options, check=True):
        """Install or upgrade the release `dledger`."""
        command = ("helm", verb, "dledger", CHART, f"--namespace={namespace}", "--values=-")
        text = json.dumps(with_test_defaults(values))
        return self.run(*command, *options, stdin=text, check=check)

    def define_kind(self, group, kind, plural):
        """Define a custom kind that accepts any content."""
        schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        version = {"name": "v1", "served": True, "storage": True}
        definition = {
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": f"{plural}.{group}"},
            "spec": {
                "group": group,
                "scope": "Namespaced",
                "names": {"kind": kind, "plural": plural},
                "versions": [version | {"schema": {"openAPIV3Schema": schema}}],
            },
        }
        self.apply(json.dumps(definition))
        self.run("kubectl", "wait", "--for=condition=Established", "crd", "--all")
        block_until(lambda: self._serves(group), f"{group} is served", **POLLING)

    @contextmanager
    def as_openshift(self):
        """Serve the API group by which Helm recognises OpenShift, during the block."""
        group, plural = "security.openshift.io", "securitycontextconstraints"
        self.define_kind(group, "SecurityContextConstraints", plural)
        try:
            yield
        finally:
            self.run("kubectl", "delete", "crd", f"{plural}.{group}")
            block_until(lambda: not self._serves(group), f"{group} is gone", **POLLING)

    def _serves(self, group):
        return f"{group}/v1" in self.run("kubectl", "api-versions").stdout

    def create_secret(self, namespace, name, texts):
        secret = {"metadata": {"name": name}, "stringData": texts}
        self.request("POST", f"namespaces/{namespace}/secrets", secret)

    def create_namespace(self, name, pod_security="restricted"):
        """Create a namespace that enforces a Pod Security Standard."""
        labels = {f"pod-security.kubernetes.io/{use}": pod_security for use in ("enforce", "warn")}
        self.request("POST", "namespaces", {"metadata": {"name": name, "labels": labels}})
        block_until(
            lambda: self.items(name, "serviceaccounts"), f"{name} has a service account", **POLLING
        )

    def _is_ready(self):
        return self.run("kubectl", "get", "--raw=/readyz", check=False).returncode == 0

    def _add_node(self, name, taints):
        resources = {"cpu": "64", "memory": "256Gi", "pods": "110"}
        node = {
            "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
            "spec": {"taints": taints},
            "status": {
                "capacity": resources,
                "addresses": [
                    {"type": "InternalIP", "address": address}
                    for address in (NODE_ADDRESS, NODE_ADDRESS_IPV6)
                ],
                "conditions": [{"type": "Ready", "status": "True"}],
            },
        }
        self.request("POST", "nodes", node)

    def _add_volume(self, name):
        spec = {
            "capacity": {"storage": "20Gi"},
            "accessModes": ["ReadWriteOnce"],
            "hostPath": {"path": str(self.folder / "volumes" / name)},
        }
        self.request("POST", "persistentvolumes", {"metadata": {"name": name}, "spec": spec})


@contextmanager
def open_control_plane(folder):
    """Run a dual-stack cluster of a tainted control plane and two workers, logging to `folder`."""
    cluster = ControlPlane(folder)
    with ExitStack() as stack:

        def start(*command):
            log = stack.enter_context((folder / f"{command[0]}.log").open("w"))
            process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)

        start("etcd", "--data-dir=etcd")
        start(
            "kube-apiserver",
            *("--etcd-servers=http://127.0.0.1:2379", "--token-auth-file=tokens.csv"),
            *("--bind-address=127.0.0.1", f"--secure-port={API_PORT}"),
            *(f"--advertise-address={NODE_ADDRESS}", "--endpoint-reconciler-type=none"),
            *("--tls-cert-file=server.pem", "--tls-private-key-file=server.key"),
            "--service-account-issuer=test",
            "--service-account-key-file=server.key",
            "--service-account-signing-key-file=server.key",
            f"--service-cluster-ip-range={SERVICE_NETWORK},{SERVICE_NETWORK_IPV6}",
            # The controller that would remove these taints needs heartbeats from real nodes.
            "--disable-admission-plugins=TaintNodesByCondition",
        )
        block_until(
            cluster._is_ready, f"the API server is ready; its log is in {folder}", **POLLING
        )
        taint = {"key": "node-role.kubernetes.io/control-plane", "effect": "NoSchedule"}
        cluster._add_node("control-plane", [taint])
        for name in WORKERS:
            cluster._add_node(name, [])
        for number in range(VOLUMES):
            cluster._add_volume(f"volume-{number}")
        alone = ("--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0")
        start("kube-scheduler", *alone)
        start(
            "kube-controller-manager",
            *alone,
            f"--controllers={','.join(CONTROLLERS)}",
            "--flex-volume-plugin-dir=plugins",
        )
        start(
            "kube-proxy",
            *("--kubeconfig=kubeconfig", "--proxy-mode=nftables"),
            f"--cluster-cidr={POD_NETWORK},{POD_NETWORK_IPV6}",
            f"--hostname-override={WORKERS[0]}",
            # The size of the connection table is a setting of the whole machine.
            *("--conntrack-max-per-core=0", "--oom-score-adj=0"),
        )
        yield cluster
