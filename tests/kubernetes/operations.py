"""What an operator does with the pods of a namespace."""

import json

from tests.kubernetes.control_plane import WAIT_S


def wait_rolled_out(kubelet, *stateful_sets):
    """Wait until every pod is up to date and ready."""
    namespace = f"--namespace={kubelet.namespace}"
    for name in stateful_sets:
        command = ("kubectl", "rollout", "status", f"statefulset/{name}", f"--timeout={WAIT_S}s")
        kubelet.cluster.run(*command, namespace)


def as_server(kubelet, *arguments):
    """Run `dledger` in the first broker's container, as `kubectl exec` would."""
    return kubelet.pods["broker-0"].sandbox.run("dledger", *arguments)


def health(kubelet):
    """Wait until the cluster is healthy, and return its groups by name."""
    options = ("--broker-config=/etc/dledger/broker.toml", "--wait=100", "--json")
    groups = json.loads(as_server(kubelet, "health", *options))["groups"]
    return {group["brokerName"]: group for group in groups}


def certificate_files(authority, hosts):
    """Issue a certificate, and return the contents of its Secret."""
    issued = authority.issue_cert(*hosts)
    files = {
        "tls.crt": issued.cert_chain_pems[0],
        "tls.key": issued.private_key_pem,
        "ca.crt": authority.cert_pem,
    }
    return {name: blob.bytes().decode() for name, blob in files.items()}
