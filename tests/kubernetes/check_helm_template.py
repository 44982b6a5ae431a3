"""Checks installations from `helm template`, which cannot look up the installed objects."""

import json
import os
import signal
import subprocess

import yaml

from tests.docs.pages import read
from tests.kubernetes.control_plane import POLLING, WAIT_S
from tests.kubernetes.kubelet import open_kubelet
from tests.kubernetes.manifest import ROOT, helm_template, objects_of, with_test_defaults
from tests.kubernetes.operations import health, wait_rolled_out
from tests.polling import block_until

HOOK = "health-pre-upgrade"
GROUP_B = {"name": "broker-b", "members": 1}


def values_of(*groups, wait_s=100, **rollout):
    return {
        "groups": list(groups),
        "namesrv": {"replicas": 1},
        "broker": {"serviceAccount": {"create": True}},
        "rollout": {"healthWaitSeconds": wait_s, **rollout},
    }


def group_a(members):
    return {"name": "broker-a", "members": members}


def wait_phase(kubelet, pod):
    """Wait until a pod has exited, and return its phase."""

    def final_phase():
        phase = kubelet.cluster.items(kubelet.namespace, "pods")[pod]["status"]["phase"]
        return phase in ("Succeeded", "Failed") and phase

    return block_until(final_phase, f"{pod} exits", **POLLING)


def last_log(kubelet):
    """Return what the hook has printed since the previous call."""
    log = kubelet.pods[HOOK].log
    text = log.read_text()
    log.unlink()
    return text


def sync(kubelet, values):
    """Sync as Argo CD's manual describes it ("Helm Hooks"), and return whether that succeeded.

    Argo CD runs pre-install and pre-upgrade hooks before every sync, and ignores test hooks.
    """
    objects = objects_of(helm_template(values, namespace=kubelet.namespace).stdout)
    ordinary = []
    for (_, name), item in objects.items():
        annotations = item["metadata"].get("annotations", {})
        if "helm.sh/hook" not in annotations:
            ordinary.append(item)
        elif annotations["helm.sh/hook"] in ("pre-install", "pre-upgrade"):
            assert "before-hook-creation" == annotations["helm.sh/hook-delete-policy"]
            delete = ("kubectl", "delete", "--ignore-not-found", "--filename=-")
            kubelet.cluster.run(*delete, stdin=json.dumps(item))
            kubelet.cluster.apply(json.dumps(item))
            if wait_phase(kubelet, name) == "Failed":
                return False
    kubelet.cluster.apply(yaml.safe_dump_all(ordinary))
    return True


def test_argo_cd_installs_and_adds_a_group_but_refuses_unsafe_changes(cluster, tmp_path):
    cluster.create_namespace("argo")
    with open_kubelet(cluster, "argo", tmp_path) as kubelet:
        assert sync(kubelet, values_of(group_a(3)))
        assert "No broker group is installed yet" in last_log(kubelet)
        wait_rolled_out(kubelet, "broker", "namesrv")

        for members, require_healthy in ((1, True), (5, False)):
            assert not sync(kubelet, values_of(group_a(members), requireHealthy=require_healthy))
            assert f"broker-a has 3 members, but the values specify {members}" in last_log(kubelet)

        assert sync(kubelet, values_of(GROUP_B, group_a(3)))
        assert "3 of 3 voters" in last_log(kubelet)
        wait_rolled_out(kubelet, "broker-b")
        assert {"broker-a", "broker-b"} == health(kubelet).keys()

        kubelet.pods["broker-1"].process.send_signal(signal.SIGSTOP)
        assert not sync(kubelet, values_of(GROUP_B, group_a(3), wait_s=0))
        assert "n1 of broker-a" in last_log(kubelet)
        assert sync(kubelet, values_of(GROUP_B, group_a(3), requireHealthy=False))


def test_the_whole_output_can_be_applied_to_install_and_to_add_a_group(cluster, tmp_path):
    cluster.create_namespace("piped")
    with open_kubelet(cluster, "piped", tmp_path) as kubelet:
        for values in (values_of(group_a(1)), values_of(group_a(1), GROUP_B)):
            cluster.apply(helm_template(values, namespace="piped").stdout)
            wait_rolled_out(kubelet, "broker", "namesrv")

        wait_rolled_out(kubelet, "broker-b")
        assert {"broker-a", "broker-b"} == health(kubelet).keys()


def test_the_script_in_the_manual_applies_only_safe_changes(cluster, tmp_path):
    (script,) = read("docs/reference/deployment.md").blocks("sh")
    script = script.replace("--namespace dledger", "--namespace script")
    script = script.replace("my-values.yaml", str(tmp_path / "values.yaml"))
    environment = {"PATH": os.environ["PATH"], "HOME": tmp_path, "KUBECONFIG": cluster.kubeconfig}

    def succeeds(*groups):
        (tmp_path / "values.yaml").write_text(json.dumps(with_test_defaults(values_of(*groups))))
        done = subprocess.run(["sh", "-c", script], cwd=ROOT, env=environment, timeout=WAIT_S)
        return done.returncode == 0

    cluster.create_namespace("script")
    with open_kubelet(cluster, "script", tmp_path) as kubelet:
        assert succeeds(group_a(1))
        wait_rolled_out(kubelet, "broker", "namesrv")

        assert not succeeds(group_a(3))
        assert "broker-a has 1 members, but the values specify 3" in last_log(kubelet)
        assert "broker-1" not in cluster.items("script", "pods")

        assert succeeds(group_a(1), GROUP_B)
        wait_rolled_out(kubelet, "broker-b")
