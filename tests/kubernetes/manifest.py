"""`make manifest`: generates the plain Kubernetes manifest from the Helm chart."""

import hashlib
import json
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import yaml

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.runtime.settings import load

ROOT = Path(__file__).parents[2]
CHART = ROOT / "deploy/helm/dledger"
MANIFEST = ROOT / "deploy/kubernetes/dledger.yaml"
PREVIOUS_MANIFEST = Path(__file__).with_name("manifest-0.11.yaml")

OWN_SECRET = {"secure": True, "access": {"secretName": "dledger-cluster-key"}}
"""The values of the plain manifest."""

HEADER = """\
# One group of three brokers, and two name servers: see docs/guide/operations/kubernetes.md.
# Access control and TLS are enforced. The pods start once you have created the namespace's Secret:
#   dledger access keygen cluster.key
#   echo machines namesrv-0.namesrvs.dledger.svc namesrv-1.namesrvs.dledger.svc >> cluster.key
#   kubectl create secret generic dledger-cluster-key --namespace dledger --from-file=cluster.key
# `make manifest` generates this file from deploy/helm/dledger (digest {digest}).
apiVersion: v1
kind: Namespace
metadata: {{name: dledger}}
"""


def chart_digest():
    """Return a digest of the chart's sources, which reveals a stale manifest without Helm."""
    paths = [*CHART.glob("*.yaml"), *CHART.glob("templates/*.yaml"), *CHART.glob("templates/*.tpl")]
    text = "".join(path.read_text() for path in sorted(paths))
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def with_test_defaults(values):
    """Return values for an open cluster that fits on two workers, unless they specify otherwise."""
    access = {} if "secure" in values else {"access": {"mode": "disabled"}}
    return access | values | {"broker": {"onePerNode": False} | values.get("broker", {})}


def helm_template(values, *options, namespace="dledger"):
    """Run `helm template` with these values, and return the result even if it failed."""
    return helm_template_exactly(with_test_defaults(values), *options, namespace=namespace)


def helm_template_exactly(values, *options, namespace="dledger"):
    command = ["helm", "template", "dledger", CHART, "-n", namespace, "--values=-", *options]
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True)


def generate():
    """Return the text of the manifest."""
    rendered = helm_template_exactly(OWN_SECRET, "--no-hooks")
    if rendered.returncode:
        raise RuntimeError(rendered.stderr)
    lines = [line.rstrip() for line in rendered.stdout.splitlines()]
    kept = [line + "\n" for line in lines if line and not line.startswith("# Source:")]
    return HEADER.format(digest=chart_digest()) + "".join(kept)


def objects_of(text):
    """Return the objects in a manifest, keyed by kind and name."""
    documents = filter(None, yaml.safe_load_all(text))
    return {(document["kind"], document["metadata"]["name"]): document for document in documents}


def settings_files_of(objects):
    """Return the parsed settings files in a manifest, keyed by name."""
    files = objects["ConfigMap", "settings"]["data"]
    return {name: tomllib.loads(text) for name, text in files.items()}


def broker_config_of(objects, stateful_set, folder):
    """Return the configuration that a StatefulSet's first pod gets from its file and arguments."""
    (container,) = objects["StatefulSet", stateful_set]["spec"]["template"]["spec"]["containers"]
    _, config, *overrides = [argument.replace("$(INDEX)", "0") for argument in container["args"]]
    path = folder / config.removeprefix("--config=/etc/dledger/")
    key_file = folder / "cluster.key"
    if not key_file.exists():
        ClusterKeys.create(key_file)
    text = objects["ConfigMap", "settings"]["data"][path.name]
    path.write_text(text.replace("/run/dledger/access", str(folder)))
    return load(BrokerConfig, path, overrides=[text.removeprefix("--set=") for text in overrides])


if __name__ == "__main__":
    if not shutil.which("helm"):
        sys.exit("helm is not on the PATH. conda-forge has it as kubernetes-helm.")
    MANIFEST.write_text(generate())
